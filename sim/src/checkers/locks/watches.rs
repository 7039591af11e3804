//! Rule for watches: each change of a watched lock is reported.

use super::{Judge, Locks, is_barred, serving};
use crate::checkers::{ago, describe, ensure};
use crate::world::{NodeIndex, World};
use quorate_core::{Duration, Instant, LockId};

/// Maximum time until a change is reported.
const REPORT_TIME: Duration = Duration::from_millis(1_500);
/// How long the watcher must have been in contact with the leader before a change. It repeats its call each second.
const CONTACT: Duration = Duration::from_millis(2_500);

/// A watched lock.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) key: String,
    /// When a change was last reported. `None` until the watch has begun.
    pub(super) reported_at: Option<Instant>,
    /// When the lock changed without a report since then.
    changed_at: Option<Instant>,
}

impl Watch {
    pub(super) const fn new(key: String) -> Self {
        Self {
            key,
            reported_at: None,
            changed_at: None,
        }
    }

    pub(super) const fn report(&mut self, now: Instant) {
        (self.reported_at, self.changed_at) = (Some(now), None);
    }
}

impl Locks {
    /// **Watches** A change of a watched lock is reported in time, unless the watcher had no contact with the leader.
    pub(super) fn check_watches(&mut self, world: &World) -> Result<(), String> {
        let (now, truth, consensus) = (world.now(), self.truth.borrow(), self.consensus.borrow());
        let judge = Judge::new(world, &consensus);
        let Some(ledger) = judge.current_group() else {
            return Ok(());
        };
        let leader = world.processes().find_map(|(index, process)| {
            let locks = serving(process).filter(|locks| locks.raft().group() == Some(ledger.group))?;
            Some((index, ledger.serves_since(locks.raft().id())?))
        });
        for (&node, client) in &mut self.clients {
            for (id, watch) in &mut client.watches {
                let changed_at = ledger.changed_at(&watch.key);
                let (Some(changed_at), Some(reported_at)) = (changed_at, watch.reported_at) else {
                    continue;
                };
                if changed_at <= reported_at {
                    continue;
                }
                let changed_at = *watch.changed_at.get_or_insert(changed_at);
                if changed_at + REPORT_TIME > now {
                    continue;
                }
                let since = changed_at - CONTACT;
                let had_contact = leader.is_some_and(|(leader, elected)| {
                    elected < since
                        && reported_at < since
                        && truth.in_contact_since(world, leader, node, since)
                });
                let process = world.process(node);
                let is_excused = process.leaving.is_some() || is_barred(world, process);
                ensure(!had_contact || is_excused, || {
                    missed(world, node, *id, &watch.key, changed_at)
                })?;
                // The report may have been lost. A later one is sent only if the lock has changed again.
                watch.report(now);
            }
        }
        Ok(())
    }
}

fn missed(world: &World, node: NodeIndex, id: LockId, key: &str, changed_at: Instant) -> String {
    format!(
        "{} watches {key} with {id:?}, and receives no report of its change {}",
        describe(world, node),
        ago(world.now(), changed_at)
    )
}
