//! A witness in memory.

use crate::{Error, RELEASED, Witness};
use std::sync::{Arc, Mutex, PoisonError};

/// An in-memory witness, for nodes in one process. Clones share the record.
///
/// The default has no record, so a new cluster waits for `max_ttl` before it grants locks.
#[derive(Clone, Debug, Default)]
pub struct Memory(Arc<Mutex<Option<String>>>);

impl Memory {
    /// Creates a witness that holds the [`RELEASED`] record, so that a new cluster grants locks immediately.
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
