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
/// A file's path and a Postgres `row` or `schema` also follow [the rules for names](super::Config::name). These apply to
/// the URL as it is written, so percent-encoding can express any row: a space is `%20`, and a quote `%22`.
///
/// # Connections
/// The built-in witnesses run on their own thread, so they work with any runtime.
///
/// A replica opens at most two connections, or three while a commit hangs, and closes them after 3 idle
/// seconds. Only the coordinator keeps its connection, as does the other replica in a cluster of two. A
/// connection that stays open is replaced every 5 s (every 5 minutes with Kubernetes), in case the host name
/// now points to another server. The old connection is kept until the new one has answered.
///
/// # TLS providers
/// A rustls provider that the application has installed wins over both features, and `tls-aws-lc-rs` wins
/// over `tls-ring`. The witnesses never install a provider themselves, and the `quorate` command always uses
/// ring.
///
/// Without a provider, the node fails to start. Enabling a provider's feature on rustls itself is not enough.
/// Only Postgres with `sslmode=disable` or over a Unix socket needs none: the default `prefer` doesn't fall
/// back to plaintext for lack of a provider.
///
/// # Kubernetes
/// With a kubeconfig, `HTTPS_PROXY` applies unless `NO_PROXY` lists the server's domain, address or subnet,
/// without a port.
///
/// If the kubeconfig names a proxy, or a credential plugin that returns a client certificate instead of a
/// token, the application has to install a TLS provider. A proxy also needs the `http-proxy` feature of
/// `kube`. Without an installed provider, the witness picks up a rotated cluster CA within five minutes
/// instead of one.
///
/// # Files
/// The replicas create the file, along with `PATH.lock` and `PATH.new`. The directory may be a symbolic link,
/// but the file may not. A process that is paused in the middle of a write blocks everyone else's writes, and
/// locks can then be lost in less than `max_ttl`.
///
/// # Postgres
/// Apart from `row` and `schema`, parameters mean the same as in `psql`:
///
/// | topic | parameters | defaults come from |
/// |---|---|---|
/// | Server | `host`, `hostaddr`, `port`, `dbname`, `target_session_attrs` | no variables |
/// | User | `user`, `password`, `passfile` | `PGUSER`, `PGPASSWORD`, `PGPASSFILE`, then `~/.pgpass` |
/// | TLS | `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, `sslnegotiation`, `channel_binding`, `gssencmode` (not `require`) | `PGSSLMODE` and so on, then the files in `~/.postgresql` |
/// | Session | `application_name`, `fallback_application_name`, `options`, `connect_timeout`, `keepalives`, `keepalives_idle`, `keepalives_interval`, `keepalives_count`, `tcp_user_timeout` | `PGAPPNAME`, `PGCONNECT_TIMEOUT` |
///
/// The witness also understands sqlx's `ssl-mode`, `ssl-ca`, `ssl-root-cert`, `ssl-cert`, `ssl-key` and
/// `options[NAME]`. It ignores `client_encoding`, `sslcompression` and `statement-cache-capacity`. Any other
/// parameter is an error.
///
/// If the URL has several hosts, they must all belong to one database: a primary and its standbys. The
/// witness uses the first host that allows writes. It starts with the one that worked last, and moves on
/// after 6 s of silence.
///
/// ## Certificates and passwords
/// The witness refuses to send its password in clear text without TLS, unless the server is on loopback or a
/// Unix socket, or the URL has `sslmode=disable`. Logins by `scram-sha-256` and `md5` send only a salted
/// hash, so they work without TLS. Prefer the first, because an `md5` hash of a short password is quick to
/// crack.
///
/// The password file and the certificates are read again for each connection, so you can rotate them without
/// a restart. Their parameters and variables take the path of a file, never its content.
///
/// Without `sslrootcert`, `verify-full` trusts the system's certificate authorities. As in `psql`, a root
/// certificate must be a certificate authority and must not have expired. Its key usage, extended key usage,
/// path length and name constraints apply, and it must not have an unknown critical extension.
///
/// The witness differs from `psql` in a few ways:
///
/// - It trusts every certificate in `sslrootcert` by itself, even an intermediate whose root is missing or
///   has expired. List only the root if you rely on the root's restrictions.
/// - Certificate revocation lists aren't supported, and neither are P-521 keys with ring.
/// - An X.509 version 1 certificate must be signed directly by a certificate in `sslrootcert`.
/// - Serial numbers must be within the 20 bytes that RFC 5280 allows.
/// - It finds a certificate's issuer by name and signature, and ignores key identifiers and constraints on
///   email addresses.
/// - Name constraints are stricter. A wildcard or a common name can't get around them, and a constraint on
///   directory names rules out all version 3 certificates.
///
/// ## Sessions
/// - Every write waits for the disk and for synchronous standbys, even with `synchronous_commit = off`. While
///   such a standby is down, the witness is unavailable.
/// - Sessions don't pile up. The server cancels any wait for a database lock after 6 s, and only one session
///   at a time waits for a standby. The server also closes a partitioned replica's session within 25 s.
/// - Every transaction starts with a short `do` block, so the user needs the `usage` privilege on PL/pgSQL,
///   which all roles have by default. The block calls `pg_control_system()`, `pg_current_wal_lsn()` and
///   `pg_walfile_name()` to find the timeline, and carries on if they are refused.
/// - Your `search_path` is ignored. Each transaction pins it to `pg_catalog`, so that other roles can't plant
///   functions for the witness to call. Any trigger that the witness fires, including an event trigger, needs
///   schema-qualified names or its own `search_path`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct WitnessUrl {
    pub(crate) url: Zeroizing<String>,
    /// Whether the URL is known to have no credentials.
    pub(crate) is_name: bool,
}

impl WitnessUrl {
    /// Returns the whole URL. Do not log it.
    pub fn expose(&self) -> &str {
        &self.url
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

    /// Returns the `row` and `schema` parameters of a Postgres URL, with their values still percent-encoded.
    pub(super) fn record_parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        let rest = match self.url.split_once("://") {
            Some(("postgres" | "postgresql", rest)) => rest,
            _ => "",
        };

        // The password may contain a `?`. It ends at the last `@` before the path.
        let login_end = rest.split('/').next().and_then(|start| start.rfind('@'));
        let (_, query) = rest[login_end.unwrap_or(0)..].split_once('?').unwrap_or_default();

        query
            .split('&')
            .filter_map(|parameter| parameter.split_once('='))
            .filter(|(name, _)| matches!(*name, "row" | "schema"))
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
