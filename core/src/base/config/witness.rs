//! The setting that names a witness.

use alloc::format;
use alloc::string::String;
use core::fmt;
use zeroize::Zeroizing;

/// Where the witness of a cluster is. It may contain a password, which `Debug` and `Display` leave out.
///
/// | form | witness |
/// |---|---|
/// | `kubernetes:NAME`, `kubernetes:NAMESPACE/NAME` | a Lease, by default in the namespace of the pod |
/// | `postgres://USER:PASSWORD@HOST/DATABASE?row=NAME` | a row of the table `quorate_witness`. Add `&schema=NAME` for another schema than `quorate` |
/// | `file:PATH` | a file, for replicas on one machine |
///
/// The first two need the feature of their name. The core accepts any `KIND:PLACE`, because it only compares
/// the [`name`](Self::name) with that of other nodes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct WitnessUrl {
    url: Zeroizing<String>,
    /// Whether the URL is known to have no credentials.
    is_name: bool,
}

impl WitnessUrl {
    /// Creates a URL that has no credentials, and so is its own [`name`](Self::name). A runtime replaces the setting by
    /// its normal form in this way, so that nodes compare exactly the parts that choose the record.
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

    /// Returns the part before the first colon; `None` if that part is not the scheme of a URL.
    pub fn kind(&self) -> Option<&str> {
        let (kind, _) = self.url.split_once(':')?;
        let is_scheme = !kind.is_empty()
            && kind
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        is_scheme.then_some(kind)
    }

    /// Returns the URL without user and password, and without parameters except `schema` and `row`. Nodes with
    /// different names quarantine each other, so a password can change in a rolling update, but the host cannot.
    pub fn name(&self) -> String {
        let Some(kind) = self.kind() else {
            return String::from(if self.url.is_empty() { "" } else { "(hidden)" });
        };
        if self.is_name {
            return String::clone(&self.url);
        }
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
        // In a mistyped URL, a password can look like a part of the path, or like a port.
        let hosts = place.split('/').next().filter(|_| !slashes.is_empty());
        let has_wrong_port = |host: &str| {
            let port = host.strip_prefix('[').and_then(|rest| rest.rsplit(']').next());
            let port = port.unwrap_or(host).split_once(':');
            port.is_some_and(|(_, port)| port.parse::<u16>().is_err())
        };
        let is_suspect = place.contains('=')
            || place.contains("%40")
            || hosts.is_some_and(|hosts| hosts.split(',').any(has_wrong_port));
        let mut name = format!("{kind}:{slashes}");
        if !is_suspect {
            name.push_str(place);
            // Text after a password may be a part of that password.
            let parameters = parameters.split("password=").next().unwrap_or_default();
            let chooses_record = |it: &&str| matches!(it.split_once('='), Some(("schema" | "row", value)) if !value.contains('='));
            for (index, parameter) in parameters.split('&').filter(chooses_record).enumerate() {
                name.push(if index == 0 { '?' } else { '&' });
                name.push_str(parameter);
            }
        }
        name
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
