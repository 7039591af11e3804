//! Carries news from the driver to the application's tasks.
//!
//! A [`slot`] carries the result of one command, and an [`event_queue`] the cluster's events. [`wakeups`] wakes
//! the tasks in batches.

pub(crate) mod event_queue;
pub(crate) mod slot;
pub(crate) mod wakeups;
