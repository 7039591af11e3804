//! A witness in memory.

use crate::{Error, RELEASED, Witness};
use std::sync::{Arc, Mutex, PoisonError};

/// An in-memory witness, for nodes in one process. Clones share the record.
///
/// The default is empty, so its first group waits for `max_ttl`.
#[derive(Clone, Debug, Default)]
pub struct Memory(Arc<Mutex<Option<String>>>);

impl Memory {
    /// Creates a witness with the record [`RELEASED`], so that its first group grants locks at once.
    pub fn released() -> Self {
        Self(Arc::new(Mutex::new(Some(RELEASED.into()))))
    }
}

impl Witness for Memory {
    async fn read(&self) -> Result<Option<String>, Error> {
        Ok(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, Error> {
        let mut record = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current = record.as_deref() == old;
        if is_current {
            *record = Some(new.into());
        }
        Ok(is_current)
    }
}
