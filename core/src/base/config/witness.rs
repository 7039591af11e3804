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
/// | `postgres://USER:PASSWORD@HOST/DATABASE` | a row of the table `quorate_witness`. Add `?schema=NAME&row=NAME` for others than `public` and `quorate` |
/// | `file:PATH` | a file, for replicas on one machine |
///
/// The first two need the feature of their name. The core accepts any `KIND:PLACE`, because it only compares
/// the [`name`](Self::name) with that of other nodes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct WitnessUrl(Zeroizing<String>);

impl WitnessUrl {
    /// Returns whether the URL is not empty.
    pub fn is_set(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the whole URL. Do not log it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the part before the first colon; `None` if that part is not the scheme of a URL.
    pub fn kind(&self) -> Option<&str> {
        let (kind, _) = self.0.split_once(':')?;
        let is_scheme = !kind.is_empty()
            && kind
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        is_scheme.then_some(kind)
    }

    /// Returns the URL without user and password, and without parameters except `schema` and `row`. Nodes with
    /// different names quarantine each other, so a password can change in a rolling update, but the host cannot.
    ///
    /// A runtime first replaces the URL by its normal form, so that two spellings of one record have the same name.
    pub fn name(&self) -> String {
        let Some(kind) = self.kind() else {
            return String::from(if self.is_set() { "(hidden)" } else { "" });
        };
        let rest = &self.0[kind.len() + 1..];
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
            let port = host.rsplit(']').next().and_then(|rest| rest.split_once(':'));
            port.is_some_and(|(_, port)| port.parse::<u16>().is_err())
        };
        let is_suspect =
            place.contains("password=") || hosts.is_some_and(|hosts| hosts.split(',').any(has_wrong_port));
        let mut name = format!("{kind}:{slashes}");
        if !is_suspect {
            name.push_str(place);
            // Text after a password may be a part of that password.
            let parameters = parameters.split("password=").next().unwrap_or_default();
            let chooses_record = |it: &&str| it.starts_with("schema=") || it.starts_with("row=");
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
        Self(Zeroizing::new(url))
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
