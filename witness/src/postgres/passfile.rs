//! Reads `psql`'s password file (PostgreSQL manual, "The Password File").

use super::describe_file;
use super::url::{Host, Url};
use crate::Error;
use std::{fs, io};

/// Returns the password for a host, from the URL or `PGPASSWORD`, or else from the password file. This
/// blocks.
pub(super) fn password(url: &Url, host: &Host) -> Result<Option<String>, Error> {
    if url.password.is_some() {
        return Ok(url.password.clone());
    }
    let Some(path) = &url.passfile else {
        return Ok(None);
    };

    let text = match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        // A service often has a home directory that it may not read.
        Err(_) if !url.has_named_passfile => return Ok(None),
        Err(error) => {
            let file = describe_file("passfile", path);
            return Err(Error::new(format_args!("failed to read {file}: {error}")));
        }
    };

    let port = host.port.to_string();
    let user = url.login.get_user().unwrap_or_default();
    let find_for = |name: &str| find_password(&text, [name, &port, &url.database, user]);

    // An entry for `localhost` also covers Unix sockets.
    let password = find_for(&host.name);
    if password.is_none() && host.is_socket() {
        return Ok(find_for("localhost"));
    }
    Ok(password)
}

/// Returns the password in the first line that matches host, port, database and user.
fn find_password(text: &str, wanted: [&str; 4]) -> Option<String> {
    for line in text.lines() {
        if line.starts_with('#') {
            continue;
        }

        // Host names are compared in lower case, but socket directories are not.
        let mut fields = fields(line);
        if let Some(host) = fields.first_mut()
            && !host.starts_with('/')
        {
            host.make_ascii_lowercase();
        }

        let matches = fields
            .iter()
            .zip(wanted)
            .all(|(field, wanted)| field == "*" || field == wanted);
        if matches && let Some(password) = fields.into_iter().nth(4) {
            return Some(password);
        }
    }
    None
}

/// Splits a line at its colons. A backslash escapes the next character.
fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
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
            assert_eq!(
                find_password(text, [host, "5432", "shop", user]).as_deref(),
                expected
            );
        }
    }
}
