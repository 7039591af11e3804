//! Shared parts of the witnesses with a network client.

use crate::Error;

/// Returns an error that says what the URL of a witness must be, if the caller does not run on tokio.
pub(crate) fn require_tokio() -> Result<(), Error> {
    let runtime = tokio::runtime::Handle::try_current();
    runtime
        .map(drop)
        .map_err(|_| Error::new("a URL that begins with file:, because the others need tokio"))
}

/// Returns the text of an error and of its causes. The outermost text alone is often as vague as "db error".
pub(crate) fn with_causes(error: &dyn std::error::Error) -> Error {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    Error::new(text)
}
