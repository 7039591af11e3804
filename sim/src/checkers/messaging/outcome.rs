//! Rules for outcomes: each command has one outcome for each target, in time and with a correct reason.

use super::super::{describe_id, slot};
use super::{Messaging, Op};
use crate::checkers::Rule;
use crate::world::{NodeIndex, World};
use bytes::Bytes;
use quorate_core::{DeliveryError, Duration, Instant, NodeId};

/// Maximum delay of an outcome. Timers fire on time in the simulator.
const SLACK: Duration = Duration::from_millis(50);
/// Time without a loss after which all datagrams that were lost before have been retransmitted and received.
/// Retransmissions are at most 2 s apart.
pub(super) const CLEAR: Duration = Duration::from_millis(4_500);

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
        let process = world.process(node);
        let local = world.clock(process.host);
        let Some(target) = to else {
            state.held.retain(|&held| held != op);
            pending.open_targets = Some(Vec::new());
            return match error {
                Some(DeliveryError::NoQuorum) if pending.to.is_none() => {
                    check!(
                        DeliveryFailsForReason,
                        local >= pending.deadline,
                        "{}",
                        violation("no quorum, before its deadline")
                    )?;
                    check!(
                        DeliveryFailsForReason,
                        !pending.had_quorum,
                        "{}",
                        violation("no quorum, though there was one since the command")
                    )
                }
                Some(DeliveryError::Leaving) if process.leaving.is_some() => Ok(()),
                _ => check!(
                    DeliveryFailsForReason,
                    false,
                    "{}",
                    violation("an outcome without a target")
                ),
            };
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
        let (sent_at, deadline, size) = (pending.sent_at, pending.deadline, pending.payload.len());
        if error.is_some() && matches!(op, Op::Send(_)) {
            state.channels.entry(peer).or_default().unreported_loss = Some(world.now());
        }
        match error {
            None => {
                if let Some(reply) = reply {
                    let matches = pending
                        .replies
                        .iter()
                        .any(|(replier, sent_at)| *replier == peer && sent_at == reply);
                    // If several requests have the same payload, it is unknown which one this reply answers.
                    let channel = state.channels.get(&peer);
                    let order_unknown =
                        channel.is_some_and(|channel| channel.same_payloads || channel.order_unknown);
                    return check!(
                        ReplyFitsRequest.unless(order_unknown),
                        matches,
                        "{}",
                        violation("a reply that the peer's application did not send to this request")
                    );
                }
                let skipped = pending.skipped.contains(&peer);
                check!(
                    AcknowledgedMessageIsNotSkipped,
                    !skipped,
                    "{}",
                    violation(
                        "the receiver acknowledged it, but its application received a later message and never this one",
                    )
                )?;
                let channel = state.channel(peer);
                let found = channel.items.iter_mut().flatten().find(|item| item.op == op);
                if let Some(item) = found {
                    item.acknowledged = Some(world.now());
                }
                Ok(())
            }
            Some(DeliveryError::Timeout) => {
                check!(
                    DeliveryFailsForReason,
                    local >= deadline,
                    "{}",
                    violation("timed out before its deadline")
                )?;
                self.check_timeout(world, node, peer, op, sent_at)
            }
            Some(DeliveryError::PeerDisconnected) => {
                let was_removed = state
                    .channel(peer)
                    .removed_receiver
                    .is_some_and(|was_removed| was_removed >= sent_at);
                check!(
                    DeliveryFailsForReason,
                    was_removed,
                    "{}",
                    violation("its target has departed, but its departure was not reported")
                )
            }
            Some(DeliveryError::OutcomeUnknown) => check!(
                DeliveryFailsForReason,
                state.channel(peer).removed_by_receiver,
                "{}",
                violation("the outcome is unknown, but its target always listed this process")
            ),
            Some(DeliveryError::TooLarge) => {
                let max = world.process(peer).config.max_message_size;
                check!(
                    DeliveryFailsForReason,
                    size > max,
                    "{}",
                    violation(&format!(
                        "too large; it has {size} bytes, and {max} are allowed there"
                    ))
                )
            }
            Some(DeliveryError::Leaving) => check!(
                DeliveryFailsForReason,
                process.leaving.is_some(),
                "{}",
                violation("this node is leaving, but it was not asked to leave")
            ),
            Some(DeliveryError::NoQuorum) => check!(
                DeliveryFailsForReason,
                false,
                "{}",
                violation("no quorum, but it has a target")
            ),
            Some(_) => Ok(()),
        }
    }

    /// A message must not time out if no datagram was lost for [`CLEAR`] and the receiver takes its messages.
    fn check_timeout(
        &self,
        world: &World,
        node: NodeIndex,
        peer: NodeIndex,
        op: Op,
        sent_at: Instant,
    ) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        let since = now - CLEAR;
        let is_connected = sent_at <= since
            && truth.connected_since(world, node, peer, since)
            && truth.lists_since(node, peer, since)
            && truth.lists_since(peer, node, since);
        if Rule::MessageArrivesOnGoodPath.is_excused(!is_connected) {
            return Ok(());
        }
        let host = world.process(peer).host;
        let is_reading = !self.unread.values().any(|&unread| unread == host)
            && self.read_since.get(&host).is_none_or(|&at| at + CLEAR <= now);
        let Some(channel) = self
            .states
            .get(node.0)
            .and_then(|state| state.channels.get(&peer))
        else {
            return Ok(());
        };
        // The application may have read the request only after its deadline on the receiver's clock. The sender's
        // clock may reach the deadline later.
        let may_have_expired =
            matches!(op, Op::Request(_)) && self.read_since.get(&host).is_some_and(|&at| at > sent_at);
        let items = || channel.items.iter().flatten();
        // A receiver has no room for more if its application does not take its messages.
        let has_acknowledged = items().any(|item| item.acknowledged.is_some_and(|at| at > since));
        let id = world.process(peer).id;
        let is_open = |op| {
            let pending = self.states[node.0].ops.get(op);
            let targets = pending.and_then(|pending| pending.open_targets.as_ref());
            targets.is_some_and(|targets| targets.contains(&id))
        };
        let is_full = items().filter(|item| is_open(&item.op)).count() > 8;
        let is_undelivered = items().any(|item| item.op == op);
        check!(
            MessageArrivesOnGoodPath.unless(
                !is_reading
                    || may_have_expired
                    || has_acknowledged
                    || is_full
                    || channel.order_unknown
                    || channel.same_payloads
            ),
            !is_undelivered,
            "{op:?} of {node} to {peer} timed out and was never delivered, although all datagrams between them arrived for {CLEAR:?}"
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
            .undisturbed_since(node, world.now() - late - SLACK);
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
            let is_disturbed = !truth.undisturbed_since(node, world.now() - late - SLACK);
            check!(
                OutcomeIsInTime.unless(is_disturbed),
                late <= SLACK,
                "{node} has not reported an outcome of {op:?}, {late:.3?} after its deadline"
            )?;
        }
        Ok(())
    }
}
