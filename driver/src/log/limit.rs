//! Limits the warnings that one fault can cause by the thousand.

use super::{CLUSTER, ENTITIES, LOCKS, MESSAGES, SHARDS};
use crate::shared::slot::lock;
use crate::sync::Mutex;
use quorate_core::{Duration, Instant, NodeId};
use std::collections::BTreeMap;

/// The log gets this many warnings with the same message and topic in each window.
const LINES: u64 = 5;
const WINDOW: Duration = Duration::from_secs(10);

/// Logs a warning unless there are too many of its kind: `warn_limited!(shared, target, topic, message, fields..)`.
macro_rules! warn_limited {
    ($shared:expr, $target:expr, $topic:expr, $message:literal, $($field:tt)+) => {
        if $shared.warnings.admit($shared.now(), $target, $message, $topic) {
            tracing::warn!(target: $target, $($field)+, $message);
        }
    };
}
pub(crate) use warn_limited;

/// The target, the message and the topic of a warning. The topic is empty if it has none.
type Kind = (&'static str, &'static str, String);

/// For each kind of warning, the start of its window and its number since then.
#[derive(Debug, Default)]
pub(crate) struct Limiter(Mutex<BTreeMap<Kind, (Instant, u64)>>);

impl Limiter {
    /// Counts a warning, and returns whether to log it.
    pub(crate) fn admit(
        &self,
        now: Instant,
        target: &'static str,
        message: &'static str,
        topic: &str,
    ) -> bool {
        let mut windows = lock(&self.0);
        let (_, count) = windows.entry((target, message, topic.into())).or_insert((now, 0));
        *count += 1;
        *count <= LINES
    }

    /// Ends the windows that are over at `now`, and logs how many warnings they have left out.
    pub(crate) fn sum_up(&self, now: Instant, node: NodeId) {
        let mut ended = Vec::new();
        lock(&self.0).retain(|kind, &mut (since, count)| {
            ended.extend((since + WINDOW <= now).then(|| (kind.clone(), count)));
            now < since + WINDOW
        });
        for ((target, warning, topic), count) in ended {
            let (count, topic) = (
                count.saturating_sub(LINES),
                Some(&*topic).filter(|it| !it.is_empty()),
            );
            // A target has to be a constant.
            macro_rules! log {
                ($target:ident) => {
                    tracing::warn!(target: $target, %node, warning, topic, count, "further warnings of one kind were left out")
                };
            }
            match target {
                _ if count == 0 => {}
                ENTITIES => log!(ENTITIES),
                LOCKS => log!(LOCKS),
                MESSAGES => log!(MESSAGES),
                SHARDS => log!(SHARDS),
                _ => log!(CLUSTER),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_five_lines_in_ten_seconds() {
        let (limiter, node) = (Limiter::default(), NodeId::from_bytes([1; 16]));
        let admitted = |millis, topic| {
            let now = Instant::from_millis(millis);
            limiter.sum_up(now, node);
            (0..100)
                .filter(|_| limiter.admit(now, LOCKS, "a warning", topic))
                .count()
        };
        assert_eq!(
            [admitted(0, "a"), admitted(9999, "a"), admitted(9999, "b")],
            [5, 0, 5]
        );
        assert_eq!([admitted(10_000, "a"), admitted(10_000, "b")], [5, 0]);
    }
}
