//! Helpers for the tests of a group.

use super::{ClusterView, Group};
use crate::base::{Config, Instant, Stats};
use crate::outbox::{Context, Outbox};
use alloc::collections::VecDeque;

/// Calls a function with a context at this time. Messages and events are dropped.
pub(super) fn with_context<T>(config: &Config, now: Instant, run: impl FnOnce(&mut Context<'_>) -> T) -> T {
    let (mut outbox, mut events, mut stats) = (Outbox::default(), VecDeque::new(), Stats::default());
    run(&mut Context {
        now,
        config,
        outbox: &mut outbox,
        events: &mut events,
        stats: &mut stats,
    })
}

/// Runs all due timers of a node, in a cluster that is ready and has a leader.
pub(super) fn run_timers(member: &mut Group, cx: &mut Context<'_>) {
    let cluster = ClusterView {
        ready: true,
        voters: 1,
        quarantined: None,
        leader_present: true,
    };
    for _ in 0..8 {
        member.set_view(cx, cluster);
        member.handle_timeout(cx);
    }
}
