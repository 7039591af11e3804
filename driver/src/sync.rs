//! The synchronization primitives that the driver and its handles share.
//!
//! All code imports them from here, so that tests can replace them with instrumented ones.

pub(crate) use core::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
pub(crate) use event_listener::{Event, EventListener};
pub(crate) use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
