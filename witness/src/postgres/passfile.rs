//! The password file of `psql` (PostgreSQL manual, "The Password File").

use super::url::{Host, Url};
use crate::Error;
use std::{fs, io};

/// Returns the password for a host: that of the URL or of `PGPASSWORD`, or else that in the password file. It blocks.
pub(super) fn password(url: &Url, host: &Host) -> Result<Option<String>, Error> {
    let (None, Some(path)) = (&url.password, &url.passfile) else {
        return Ok(url.password.clone());
    };
    let text = match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        // A service often has a home folder that it may not read.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        Err(_) if !url.has_named_passfile => return Ok(None),
        Err(error) => return Err(Error::new(format_args!("passfile {}: {error}", path.display()))),
    };
    let (port, user) = (host.port.to_string(), url.login.get_user().unwrap_or_default());
    let find_for = |name: &str| find(&text, [name, &port, &url.database, user]);
    Ok(find_for(&host.name).or_else(|| host.is_socket().then(|| find_for("localhost"))?))
}

/// Returns the password in the first line that matches host, port, database and user.
fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.map(fields).find_map(|mut fields| {
        // The name of the host is in lower case, unless it is a folder.
        if let Some(host) = fields.first_mut().filter(|host| !host.starts_with('/')) {
            host.make_ascii_lowercase();
        }
        let matches = fields
            .iter()
            .zip(wanted)
            .all(|(field, wanted)| field == "*" || field == wanted);
        fields.into_iter().nth(4).filter(|_| matches)
    })
}

/// Splits a line at its colons. A backslash protects the next character.
fn fields(line: &str) -> Vec<String> {
    let (mut fields, mut field) = (Vec::new(), String::new());
    let mut chars = line.chars();
    while let Some(char) = chars.next() {
        match char {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(chars.next().unwrap_or('\\')),
            char => field.push(char),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_line_has_password() {
        let text = "#db:*:*:*:comment\ndb:5432\nDB:5432:*:upper:case\ndb:5433:*:*:port\n\\:\\:1:*:shop:app:a\\:b\\\\c\r\n*:*:*:app:any\n";
        for (host, user, expected) in [
            ("::1", "app", Some("a:b\\c")),
            ("db", "app", Some("any")),
            ("db", "upper", Some("case")),
            ("#db", "other", None),
        ] {
            assert_eq!(find(text, [host, "5432", "shop", user]).as_deref(), expected);
        }
    }
}
