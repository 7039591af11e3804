//! Logging macros, which expand to nothing without the `tracing` feature.
//!
//! The first argument names the target under `quorate::core`. The others are evaluated only if a subscriber
//! wants the event, so they must have no side effects. Never log a key, a payload or a witness URL.

/// Logs a protocol decision. Not for anything that happens per lock, message or heartbeat.
macro_rules! debug {
    ($target:literal, $($field:tt)+) => {{
        #[cfg(feature = "tracing")]
        tracing::debug!(target: concat!("quorate::core::", $target), $($field)+);
    }};
}

/// Logs a frequent event, or one that an unauthenticated sender can cause.
macro_rules! trace {
    ($target:literal, $($field:tt)+) => {{
        #[cfg(feature = "tracing")]
        tracing::trace!(target: concat!("quorate::core::", $target), $($field)+);
    }};
}

pub(crate) use {debug, trace};
