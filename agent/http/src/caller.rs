//! The sender of a request, as its server knows it.

use std::sync::Arc;

/// The sender of a request, such as `uid 1000, pid 4711` or a TCP address.
///
/// Only the server knows the sender, and it can insert a `Caller` into each request's extensions. Revocations
/// are logged with the caller, or with `unknown` if there is none. A `Caller` grants no rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    description: Arc<str>,
    socket_name: Option<Arc<[u8]>>,
}

impl Caller {
    /// Creates a caller that appears in the log as `description`.
    pub fn new(description: &str) -> Self {
        Self {
            description: description.into(),
            socket_name: None,
        }
    }

    /// Adds the abstract name of the peer's Unix socket, without the leading zero byte.
    ///
    /// If the client's request names this same socket, the server knows that there is no forwarder in
    /// between. Without the name, the locks of a crashed `quorate lock` or Python client stay held until
    /// their leases expire.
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
