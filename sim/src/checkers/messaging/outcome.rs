//! Rules for outcomes: each command has one outcome for each target, in time.

use super::super::{describe_id, slot};
use super::{Messaging, Op};
use crate::world::{NodeIndex, World};
use bytes::Bytes;
use quorate_core::{DeliveryError, Duration, NodeId};

/// Maximum delay of an outcome. Timers fire on time in the simulator.
const SLACK: Duration = Duration::from_millis(50);

impl Messaging {
    pub(super) fn on_outcome(
        &mut self,
        world: &World,
        node: NodeIndex,
        op: Op,
        to: Option<NodeId>,
        error: Option<DeliveryError>,
        reply: Option<&Bytes>,
    ) -> Result<(), String> {
        let state = slot(&mut self.states, node.0);
        let pending = require!(
            OneOutcomePerTarget,
            state.ops.get_mut(&op),
            "{node} reports an outcome of {op:?}, which has ended, was cancelled, or never existed"
        )?;
        let violation = |detail: &str| {
            let target = to.map_or_else(|| "no single target".to_owned(), |id| describe_id(world, id));
            format!("{node} reports {op:?} to {target}: {detail}")
        };
        // A broadcast that has waited for a quorum fails without a target.
        let Some(target) = to else {
            state.held.retain(|&held| held != op);
            pending.open_targets = Some(Vec::new());
            return check!(
                OneOutcomePerTarget,
                matches!(error, Some(DeliveryError::NoQuorum | DeliveryError::Leaving)),
                "{}",
                violation("an outcome without a target")
            );
        };
        let position = pending
            .open_targets
            .as_ref()
            .and_then(|targets| targets.iter().position(|&targets| targets == target));
        let position = require!(
            OneOutcomePerTarget,
            position,
            "{}",
            violation("a second outcome, or one of a node that it was not sent to")
        )?;
        if let Some(targets) = &mut pending.open_targets {
            targets.swap_remove(position);
        }
        let peer = require!(
            OneOutcomePerTarget,
            world.find(target),
            "{}",
            violation("an outcome of a process that never ran")
        )?;
        let channel = state.channels.entry(peer).or_default();
        if error.is_some() {
            if matches!(op, Op::Send(_)) {
                channel.unreported_loss = Some(world.now());
            }
            return Ok(());
        }
        if let Some(reply) = reply {
            let was_sent = pending
                .replies
                .iter()
                .any(|(replier, sent)| *replier == peer && sent == reply);
            // If several requests have the same payload, it is unknown which request this reply answers.
            return check!(
                ReplyFitsRequest.unless(channel.same_payloads || channel.order_unknown),
                was_sent,
                "{}",
                violation("a reply that the peer's application did not send to this request")
            );
        }
        if let Some(item) = channel.items.iter_mut().flatten().find(|item| item.op == op) {
            item.is_acknowledged = true;
        }
        check!(
            AcknowledgedMessageArrives,
            !pending.skipped.contains(&peer),
            "{}",
            violation(
                "the receiver acknowledged it, but its application received a later message and never this one"
            )
        )
    }

    pub(super) fn on_finished(&mut self, world: &World, node: NodeIndex, op: Op) -> Result<(), String> {
        let state = slot(&mut self.states, node.0);
        let pending = require!(
            OneOutcomePerTarget,
            state.forget(op),
            "{node} reports the end of {op:?}, which has ended before, was cancelled, or never existed"
        )?;
        state.held.retain(|&held| held != op);
        let open_targets = pending.open_targets.unwrap_or_default();
        check!(
            OneOutcomePerTarget,
            open_targets.is_empty() || pending.cancelled,
            "{node} reports the end of {op:?} without an outcome for {}",
            open_targets
                .first()
                .map_or_else(String::new, |&id| describe_id(world, id))
        )?;
        let process = world.process(node);
        let late = world.clock(process.host).saturating_since(pending.deadline);
        let undisturbed = self
            .truth
            .borrow()
            .undisturbed_since(world, node, world.now() - late - SLACK);
        check!(
            OutcomeIsInTime.unless(!undisturbed),
            late <= SLACK,
            "{node} reports {late:.3?} too late the end of {op:?}"
        )
    }

    /// Each command must have its outcomes by its deadline.
    pub(super) fn check_overdue(&self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        for (index, state) in self.states.iter().enumerate() {
            let Some(&(deadline, op)) = state.deadlines.first() else {
                continue;
            };
            let node = NodeIndex(index);
            let process = world.process(node);
            if process.ended.is_some() {
                continue;
            }
            let late = world.clock(process.host).saturating_since(deadline);
            let is_disturbed = !truth.undisturbed_since(world, node, world.now() - late - SLACK);
            check!(
                OutcomeIsInTime.unless(is_disturbed),
                late <= SLACK,
                "{node} has not reported an outcome of {op:?}, {late:.3?} after its deadline"
            )?;
        }
        Ok(())
    }
}
