//! The sender of a request, for the log.

use std::sync::Arc;

/// The sender of a request, such as `uid 1000, pid 4711` or a TCP address.
///
/// Only the server knows it, and can insert it into the extensions of each request. Revocations are logged with it,
/// or else with `unknown`. It grants no rights.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(Arc<str>);

impl Caller {
    /// Returns a caller that the log shows with this text.
    pub fn new(description: &str) -> Self {
        Self(description.into())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}
