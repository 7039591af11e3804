//! Rules for `Ready`: a process reports it in time, and lists all members then.

use super::super::truth::Truth;
use super::{Membership, compatible};
use crate::checkers::Rule;
use crate::world::{NodeIndex, World};
use quorate_core::Duration;

/// Time in which a process becomes ready if nothing disturbs it. An address that does not answer takes up to 3 s.
const READY_WITHIN: Duration = Duration::from_secs(4);
/// Time after which a process becomes ready without the member lists of its seeds.
const READY_LIMIT: Duration = Duration::from_secs(10);
/// Time for which others have listed a member that a new process must know.
const KNOWN: Duration = Duration::from_secs(2);

impl Membership {
    /// A process must become ready soon after its start, or after the last disturbance.
    pub(super) fn check_ready_in_time(
        &self,
        world: &World,
        truth: &Truth,
        index: NodeIndex,
    ) -> Result<(), String> {
        let process = world.process(index);
        let Some(state) = self.states.get(index.0).filter(|state| !state.ready) else {
            return Ok(());
        };
        let since = truth.node(index).started.max(truth.last_disturbance);
        let since = since.max(state.undelivered_at).max(self.answers_until);
        let waiting = world.now().saturating_since(since);
        let undisturbed = truth.faults == 0 && truth.disturbed_until(index) <= since;
        check!(
            ReadyIsInTime.unless(!undisturbed || !process.member || !process.is_live()),
            waiting <= READY_WITHIN,
            "{index} is not ready, {waiting:.3?} after its start or the last disturbance"
        )
    }

    /// A process that becomes ready must list every member that all its other members have listed for some time,
    /// and since before its start.
    pub(super) fn check_ready_list(
        &self,
        world: &World,
        truth: &Truth,
        index: NodeIndex,
    ) -> Result<(), String> {
        let (process, own, now) = (world.process(index), truth.node(index), world.now());
        let listed = || own.members.iter().filter(|(_, entry)| entry.present);
        let received_all = |other: NodeIndex| {
            world.process(other).is_live()
                && truth.path(index, other).disturbed_until < own.started
                && truth.path(other, index).disturbed_until < own.started
        };
        let is_excused = own.member_count == 0
            || now.saturating_since(own.started) >= READY_LIMIT
            || !truth.undisturbed_since(index, own.started)
            || !listed().all(|(&other, _)| received_all(other));
        if Rule::ReadyNodeListsAll.is_excused(is_excused) {
            return Ok(());
        }
        // A member that joined after the start can be missing from the lists that the process has received.
        let known_since = own.started.min(now - KNOWN);
        let missing = world.processes().find(|&(subject, peer)| {
            // A fault can remove a member again before the process is ready.
            subject != index
                && !own.members.contains_key(&subject)
                && peer.is_live()
                && peer.member
                && compatible(&process.config, &peer.config)
                && listed().all(|(&other, _)| truth.lists_since(other, subject, known_since))
        });
        check!(
            ReadyNodeListsAll,
            missing.is_none(),
            "{index} is ready and does not list {}, which all its members have listed for {KNOWN:?}",
            missing.map_or_else(String::new, |(subject, _)| subject.to_string())
        )
    }
}
