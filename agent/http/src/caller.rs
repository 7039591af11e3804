//! The sender of a request, as its server knows it.

use std::sync::Arc;

/// The sender of a request, such as `uid 1000, pid 4711` or a TCP address.
///
/// Only the server knows it, and can insert it into the extensions of each request. Revocations are logged with it,
/// or else with `unknown`. It grants no rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    description: Arc<str>,
    socket_name: Option<Arc<[u8]>>,
}

impl Caller {
    /// Returns a caller that the log shows with this text.
    pub fn new(description: &str) -> Self {
        Self {
            description: description.into(),
            socket_name: None,
        }
    }

    /// Adds the abstract name of the Unix socket at the other end of the connection, without the first zero byte.
    ///
    /// A client that names this socket in its request has no forwarder in between. Without the name, `quorate lock` and the
    /// client for Python keep their locks after a crash until the leases end.
    #[must_use]
    pub fn with_socket_name(mut self, name: &[u8]) -> Self {
        self.socket_name = Some(name.into());
        self
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.description
    }

    pub(crate) fn has_socket_name(&self, name: &str) -> bool {
        self.socket_name.as_deref() == Some(name.as_bytes())
    }
}
