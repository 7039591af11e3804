//! Access control: which requests a service accepts.

use crate::problem::Problem;
use bytes::Bytes;
use core::fmt;
use core::net::IpAddr;
use http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use http::{Method, StatusCode, Uri};
use subtle::ConstantTimeEq as _;

/// Determines which requests a service accepts. There is no default, because a lock protects nothing if every
/// program can take it.
///
/// To keep web pages from taking locks, every request with an `Origin` header is refused. Over TCP, the
/// `Host` header, or HTTP/2's `:authority`, must also be an IP address, `localhost` or
/// [one of this server's names](Access::host), so that a page cannot reach the service through a DNS name of
/// its own (DNS rebinding).
///
/// These rules also apply to the probes and metrics. The page at `/` needs no token, because it contains no
/// data.
#[derive(Clone)]
pub struct Access {
    scope: Scope,
    hosts: Vec<String>,
    has_public_metrics: bool,
}

#[derive(Clone, PartialEq, Eq)]
enum Scope {
    Probes,
    Socket,
    Reading,
    Token(String),
}

/// Whether a client may read the application's text that can contain a secret: the errors of its work, and the
/// members' metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrivateText {
    Shown,
    Hidden,
}

impl PrivateText {
    /// Replaces a hidden error with the way to read it. `command` is the subcommand of `quorate` that shows it.
    pub(crate) fn redact(self, error: &mut String, command: &str) {
        if self == Self::Hidden {
            *error =
                format!("(hidden without a token; run `quorate {command}` on this host to see the error)");
        }
    }

    /// Does the same for a member's metadata.
    pub(crate) fn redact_metadata(self, metadata: &mut Bytes) {
        if self == Self::Hidden && !metadata.is_empty() {
            *metadata = Bytes::from_static(b"(hidden without a token; run `quorate members` on this host)");
        }
    }
}

impl Access {
    /// Grants full access to every process that can open the Unix socket, so the file's permissions decide.
    ///
    /// When the connection that holds a lock closes, the lease is no longer renewed. A client may ask for the
    /// lock to be released at that point instead, because a closed Unix socket proves that no process still
    /// has the connection open.
    ///
    /// **The server must keep a response open until its client has closed both directions**, as
    /// `quorate agent` does. By default, hyper and axum drop the response when the client closes its sending
    /// side, which releases that client's lock.
    pub fn unix_socket() -> Self {
        Self::new(Scope::Socket)
    }

    /// Grants full access over TCP to requests that carry this token in an `Authorization: Bearer` header.
    /// Without the token, `/livez` and `/readyz` return only a status.
    ///
    /// The traffic is not encrypted. When the connection that holds a lock breaks, the lease is no longer
    /// renewed.
    pub fn token(token: impl Into<String>) -> Self {
        Self::new(Scope::Token(token.into()))
    }

    /// Grants read-only access, for TCP on a loopback address.
    ///
    /// Every user of the machine can connect there. So a client sees which work is failing, but not the text
    /// of its error or the members' metadata, which can contain a secret.
    pub fn read_only() -> Self {
        Self::new(Scope::Reading)
    }

    /// Grants every client access to `/livez`, `/readyz` and `/metrics`, and to nothing else.
    pub(crate) fn probes() -> Self {
        Self::new(Scope::Probes)
    }

    fn new(scope: Scope) -> Self {
        Self {
            scope,
            hosts: Vec::new(),
            has_public_metrics: false,
        }
    }

    /// Adds a name under which clients reach this server.
    #[must_use]
    pub fn host(mut self, name: impl Into<String>) -> Self {
        self.hosts.push(name.into());
        self
    }

    /// Serves `/metrics` without the [token](Access::token), so that a monitoring system does not need full
    /// access.
    ///
    /// A client without the token does not get the gauge of each job's last success, because its label is the
    /// job's key. The other metrics name no locks and no members.
    #[must_use]
    pub const fn public_metrics(mut self) -> Self {
        self.has_public_metrics = true;
        self
    }

    pub(crate) const fn has_public_metrics(&self) -> bool {
        self.has_public_metrics
    }

    pub(crate) fn has_only_probes(&self) -> bool {
        self.scope == Scope::Probes
    }

    /// Returns what a client that has passed [`check_rights`](Self::check_rights) may read.
    pub(crate) const fn private_text(&self) -> PrivateText {
        match self.scope {
            Scope::Socket | Scope::Token(_) => PrivateText::Shown,
            Scope::Probes | Scope::Reading => PrivateText::Hidden,
        }
    }

    /// Returns whether a closed connection proves that the peer closed it, rather than the network.
    pub(crate) fn ends_are_reliable(&self) -> bool {
        self.scope == Scope::Socket
    }

    /// Refuses a request that may come from another site's web page.
    pub(crate) fn check_site(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
        match self.scope {
            Scope::Probes => Ok(()),
            _ if headers.contains_key(ORIGIN) => Err(forbidden(
                "requests from web pages (with an Origin header) are not allowed",
            )),
            Scope::Socket => Ok(()),
            _ => self.check_host(uri, headers),
        }
    }

    fn check_host(&self, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
        // HTTP/2's `:authority` arrives as part of the URI. If there is one, it overrides the header, as does
        // an absolute target in HTTP/1.1 (RFC 9113, section 8.3.1, and RFC 9112, section 3.2.2).
        let host = match uri.authority() {
            Some(authority) => authority.as_str(),
            None => headers
                .get(HOST)
                .and_then(|host| host.to_str().ok())
                .unwrap_or(""),
        };

        if self.is_own_host(host) {
            return Ok(());
        }
        Err(forbidden(format!(
            "the Host header or :authority must be an IP address or one of this server's names, got {host:?}"
        )))
    }

    /// Refuses a request that lacks the token, or that would change something at a read-only address.
    pub(crate) fn check_rights(&self, method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
        match &self.scope {
            Scope::Probes | Scope::Socket => Ok(()),
            Scope::Token(token) if has_token(headers, token) => Ok(()),
            Scope::Token(_) => Err(Problem::new(
                StatusCode::UNAUTHORIZED,
                "unauthorized",
                "missing or invalid token; send this server's token in an `Authorization: Bearer` header",
            )
            .with_header(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            Scope::Reading if matches!(*method, Method::GET | Method::HEAD) => Ok(()),
            Scope::Reading => Err(forbidden(
                "this address is read-only; use the Unix socket, or configure the server with a token",
            )),
        }
    }

    fn is_own_host(&self, host: &str) -> bool {
        // Strip the port. An IPv6 address contains colons too, but they are inside its brackets.
        let name = match host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
            _ => host,
        };

        let ip = name.trim_start_matches('[').trim_end_matches(']');
        ip.parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || self.hosts.iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

fn forbidden(detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, "forbidden", detail)
}

fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let value = headers
        .get(AUTHORIZATION)
        .map_or(&b""[..], |value| value.as_bytes());

    // The scheme is case-insensitive (RFC 9110, section 11.1).
    let given = match value.split_first_chunk::<7>() {
        Some((scheme, given)) if scheme.eq_ignore_ascii_case(b"Bearer ") => given,
        _ => b"",
    };

    !token.is_empty() && given.ct_eq(token.as_bytes()).into()
}

/// Omits the token.
impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = match self.scope {
            Scope::Probes => "probes",
            Scope::Socket => "unix socket",
            Scope::Reading => "read only",
            Scope::Token(_) => "token",
        };

        f.debug_struct("Access")
            .field("scope", &scope)
            .field("hosts", &self.hosts)
            .field("has_public_metrics", &self.has_public_metrics)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(access: &Access, method: Method, headers: &[(&'static str, &'static str)]) -> u16 {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, HeaderValue::from_static(value));
        }
        match access
            .check_site(&Uri::from_static("/"), &map)
            .and_then(|()| access.check_rights(&method, &map))
        {
            Ok(()) => 200,
            Err(problem) => problem.status.as_u16(),
        }
    }

    #[test]
    fn unix_socket_accepts_all_but_pages() {
        let access = Access::unix_socket();
        assert_eq!(check(&access, Method::POST, &[]), 200);
        assert_eq!(
            check(&access, Method::GET, &[("origin", "http://localhost")]),
            403
        );
    }

    #[test]
    fn host_must_be_address_or_own_name() {
        let access = Access::read_only().host("agent.example");
        for (host, status) in [
            ("127.0.0.1:8080", 200),
            ("[::1]:8080", 200),
            ("localhost", 200),
            ("Agent.example:80", 200),
            ("evil.example:8080", 403),
            ("", 403),
        ] {
            assert_eq!(check(&access, Method::GET, &[("host", host)]), status, "{host}");
        }
    }

    #[test]
    fn changes_need_token() {
        let host = ("host", "127.0.0.1");
        assert_eq!(check(&Access::read_only(), Method::POST, &[host]), 403);

        let access = Access::token("secret");
        for (authorization, status) in [
            ("Bearer secret", 200),
            ("bearer secret", 200),
            ("Bearer secre", 401),
            ("secret", 401),
            ("Bearer ", 401),
        ] {
            let headers = [host, ("authorization", authorization)];
            assert_eq!(check(&access, Method::POST, &headers), status, "{authorization}");
        }

        // An empty token file must not open the server to all clients.
        assert_eq!(
            check(
                &Access::token(""),
                Method::GET,
                &[host, ("authorization", "Bearer ")]
            ),
            401
        );
        assert!(!format!("{access:?}").contains("secret"));
    }
}
