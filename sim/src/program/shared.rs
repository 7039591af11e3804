//! The values that all processes of a run share.

use super::hub::lock;
use std::any::Any;
use std::sync::{Arc, Mutex};

/// At most one value of each type, in the order of their creation.
#[derive(Debug, Default)]
pub(crate) struct SharedValues {
    values: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl SharedValues {
    /// Returns the value of this type, creating it on the first call.
    pub(super) fn get<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        if let Some(value) = self.find() {
            return value;
        }

        // Don't hold the mutex here, because `default` may need another shared value.
        let value = Arc::new(T::default());
        lock(&self.values).push(Arc::clone(&value) as _);
        value
    }

    fn find<T: Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        let values = lock(&self.values);
        values.iter().find_map(|value| Arc::clone(value).downcast().ok())
    }
}
