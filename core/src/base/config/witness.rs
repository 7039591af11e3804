//! The setting that names a witness.

use alloc::format;
use alloc::string::String;
use core::fmt;
use zeroize::Zeroizing;

/// The location of a cluster's witness. It may contain a password, which `Debug` and `Display` omit.
///
/// | form | witness |
/// |---|---|
/// | `kubernetes:NAME`, `kubernetes:NAMESPACE/NAME` | a Lease, by default in the pod's namespace |
/// | `postgres://USER:PASSWORD@HOST/DATABASE?row=NAME` | a row in the `quorate_witness` table. Add `&schema=NAME` to use a schema other than `quorate` |
/// | `file:PATH` | a file, for replicas on one machine |
///
/// The first two need the Cargo feature of the same name. The core accepts any `KIND:PLACE`, because it only
/// compares the [`name`](Self::name) with that of other nodes.
///
/// [`Config::validate`](super::Config::validate) refuses white space, except for spaces inside a file's path.
/// In a Postgres URL, write a space as `%20`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct WitnessUrl {
    url: Zeroizing<String>,
    /// Whether the URL is known to have no credentials.
    is_name: bool,
}

impl WitnessUrl {
    /// Creates a URL that has no credentials, and is therefore its own [`name`](Self::name).
    ///
    /// A runtime uses this to replace the setting with its normalized form, so that nodes compare exactly the
    /// parts that select the record.
    #[doc(hidden)]
    pub fn from_name(name: &str) -> Self {
        Self {
            is_name: true,
            ..name.into()
        }
    }

    /// Returns the whole URL. Do not log it.
    pub fn expose(&self) -> &str {
        &self.url
    }

    /// Returns the part before the first colon, or `None` if that is not a URL scheme.
    #[doc(hidden)]
    pub fn kind(&self) -> Option<&str> {
        let (kind, _) = self.url.split_once(':')?;
        let is_scheme = !kind.is_empty()
            && kind
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        is_scheme.then_some(kind)
    }

    /// Returns the URL without its user, its password and any parameters other than `schema` and `row`.
    ///
    /// Nodes quarantine each other if this name differs between them, so a rolling update can change the
    /// password but not the host.
    pub fn name(&self) -> String {
        let Some(kind) = self.kind() else {
            return String::from(if self.url.is_empty() { "" } else { "(hidden)" });
        };
        if self.is_name {
            return String::clone(&self.url);
        }

        // Strip the credentials.
        let rest = &self.url[kind.len() + 1..];
        let (slashes, rest) = rest.split_at(if rest.starts_with("//") { 2 } else { 0 });
        let place = match rest.rsplit_once('@') {
            // The `@` may belong to a password in the parameters, or the `?` to a password before the host.
            Some((user, _)) if user.contains('?') => "",
            Some((_, place)) => place,
            None => rest,
        };
        let (place, parameters) = place.split_once('?').unwrap_or((place, ""));
        let place = place.split(' ').next().unwrap_or_default();

        // In a mistyped URL, a password can look like part of the path, or like a port.
        let mut name = format!("{kind}:{slashes}");
        if place.contains('=') || place.contains("%40") {
            return name;
        }
        let hosts = place.split('/').next().unwrap_or_default();
        if !slashes.is_empty() && hosts.split(',').any(has_invalid_port) {
            return name;
        }
        name.push_str(place);

        // Anything that follows a password may be part of it.
        let parameters = parameters.split("password=").next().unwrap_or_default();
        let mut separator = '?';
        for parameter in parameters.split('&') {
            if selects_record(parameter) {
                name.push(separator);
                name.push_str(parameter);
                separator = '&';
            }
        }
        name
    }
}

/// Returns whether a host is followed by a colon and something other than a port number.
fn has_invalid_port(host: &str) -> bool {
    // Skip the colons inside a bracketed IPv6 address.
    let after_brackets = host.strip_prefix('[').and_then(|rest| rest.rsplit(']').next());
    match after_brackets.unwrap_or(host).split_once(':') {
        Some((_, port)) => port.parse::<u16>().is_err(),
        None => false,
    }
}

/// Returns whether a `key=value` parameter selects the record, and so belongs in the name.
fn selects_record(parameter: &str) -> bool {
    match parameter.split_once('=') {
        Some(("schema" | "row", value)) => !value.contains('='),
        _ => false,
    }
}

impl From<String> for WitnessUrl {
    fn from(url: String) -> Self {
        Self {
            url: Zeroizing::new(url),
            is_name: false,
        }
    }
}

impl From<&str> for WitnessUrl {
    fn from(url: &str) -> Self {
        String::from(url).into()
    }
}

impl fmt::Display for WitnessUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl fmt::Debug for WitnessUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normal_form_is_not_shortened() {
        let name = "file:/my app/user@1/record";
        assert_eq!(WitnessUrl::from_name(name).name(), name);
    }

    #[test]
    fn name_has_no_credentials() {
        for (url, name) in [
            ("", ""),
            ("kubernetes:shop/orders", "kubernetes:shop/orders"),
            ("file:///run/orders", "file:///run/orders"),
            ("postgres://me:secret@db:5432/shop", "postgres://db:5432/shop"),
            (
                "postgres://me:s@c/ret@db/shop?sslmode=require",
                "postgres://db/shop",
            ),
            ("postgres://db/shop?password=secret", "postgres://db/shop"),
            ("postgres://db/shop?password=s@ecret", "postgres://"),
            ("postgres://db/shop;Pwd=secret", "postgres://"),
            ("postgres://me:[secret]/shop", "postgres://"),
            ("postgres://me%3Asecret%40db/shop", "postgres://"),
            ("postgres://db/shop?row=a;Password=secret", "postgres://db/shop"),
            ("postgres://db/shop?password=s&row=ecret", "postgres://db/shop"),
            ("postgres://db/shop?password=s?row=ecret", "postgres://db/shop"),
            (
                "postgres://db/shop?schema=a&sslmode=require&row=b",
                "postgres://db/shop?schema=a&row=b",
            ),
            ("postgres://db/shop&password=secret", "postgres://"),
            ("postgres://me:secret%40db/shop", "postgres://"),
            ("postgres:password=secret host=db", "postgres:"),
            ("postgres://[::1]:5432,db/shop", "postgres://[::1]:5432,db/shop"),
            ("postgres://me:sec?ret@db/shop", "postgres://"),
            ("host=db password=sec:ret", "(hidden)"),
        ] {
            let url = WitnessUrl::from(url);
            assert_eq!(
                (url.name().as_str(), format!("{url:?}")),
                (name, format!("{name:?}"))
            );
        }
    }
}
