//! Indirect probes on behalf of other members (SWIM, section 3.1). The nack of a helper comes from Lifeguard, section
//! IV-A.

use super::Membership;
use super::contact::is_newer;
use super::detector::FLAG_ECHO;
use super::timers::Timer;
#[cfg(feature = "simulation")]
use crate::base::Usage;
use crate::base::{Instant, NodeId};
use crate::outbox::{BadFrame, Context};
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Maximum number of indirect probes in progress, for all targets together.
const MAX_RELAYS: usize = 256;
/// PROBE_RESULT flag: the target answered. Without it, the frame is a nack.
const FLAG_ALIVE: u8 = 1;

/// An indirect probe on behalf of another member.
#[derive(Debug)]
struct Relay {
    requester: NodeId,
    /// Number of the request, chosen by the requester.
    request: u32,
    /// Number of the probe that this node sent to the target.
    probe: u32,
    deadline: Instant,
}

/// Indirect probes by target.
#[derive(Debug, Default)]
pub(super) struct Relays {
    by_target: BTreeMap<NodeId, Vec<Relay>>,
    count: usize,
}

impl Relays {
    #[cfg(feature = "simulation")]
    pub(super) fn usage(&self, usage: &mut Usage) {
        let relays = self.by_target.values().map(Vec::len).sum();
        usage.row("relayed probes", relays, MAX_RELAYS);
    }
}

impl Membership {
    /// Reports the echo of a target to the members that requested the probe.
    pub(super) fn report_echo(&mut self, cx: &mut Context<'_>, id: NodeId, number: u32) {
        if self.detector.relays.by_target.is_empty() {
            return;
        }
        if let Some(relays) = self.detector.relays.by_target.get_mut(&id) {
            let before = relays.len();
            relays.retain(|relay| {
                let answered = !is_newer(relay.probe, number);
                if answered {
                    put_result(cx, relay.requester, relay.request, id, FLAG_ALIVE);
                }
                !answered
            });
            self.detector.relays.count -= before - relays.len();
            if relays.is_empty() {
                self.detector.relays.by_target.remove(&id);
                self.timers.clear(Timer::Relay(id));
            }
        }
    }

    pub(super) fn handle_probe_request(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (request, target) = <(u32, NodeId)>::decode(body).ok_or(BadFrame)?;
        let has_room = self.detector.relays.count < MAX_RELAYS;
        let Some(entry) = self.table.get_mut(target).filter(|_| has_room) else {
            put_result(cx, from, request, target, 0);
            return Ok(());
        };
        let probe = self.detector.next_number();
        entry.contact.record_probe(cx.now, probe);
        self.detector
            .send_heartbeat(cx, target, probe, entry.contact.received_number, FLAG_ECHO);
        // The nack must arrive before the requester stops waiting.
        let deadline = cx.now + cx.config.tuning.probe_timeout * 4 / 5;
        self.detector.relays.count += 1;
        self.detector
            .relays
            .by_target
            .entry(target)
            .or_default()
            .push(Relay {
                requester: from,
                request,
                probe,
                deadline,
            });
        self.timers.set_if_unset(Timer::Relay(target), deadline);
        Ok(())
    }

    /// Sends nacks for a target that did not answer in time.
    pub(super) fn relay_due(&mut self, cx: &mut Context<'_>, target: NodeId) {
        let Some(relays) = self.detector.relays.by_target.get_mut(&target) else {
            return;
        };
        let before = relays.len();
        relays.retain(|relay| {
            let expired = relay.deadline <= cx.now;
            if expired {
                put_result(cx, relay.requester, relay.request, target, 0);
            }
            !expired
        });
        self.detector.relays.count -= before - relays.len();
        match relays.first() {
            Some(relay) => self.timers.set(Timer::Relay(target), relay.deadline),
            None => {
                self.detector.relays.by_target.remove(&target);
            }
        }
    }

    pub(super) fn handle_probe_result(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (number, target, flags) = <(u32, NodeId, u8)>::decode(body).ok_or(BadFrame)?;
        let Some(entry) = self.table.get_mut(target) else {
            return Ok(());
        };
        // Only answers to the newest request count, and only one from each helper.
        let Some(request) = entry
            .contact
            .probe_request
            .as_mut()
            .filter(|request| request.number == number)
        else {
            return Ok(());
        };
        let Some(slot) = request.silent.iter_mut().find(|slot| **slot == Some(from)) else {
            return Ok(());
        };
        *slot = None;
        if flags & FLAG_ALIVE != 0 {
            entry.contact.record_indirect_answer(cx.now);
            if entry.contact.probe.take().is_some() {
                self.timers.clear(Timer::Probe(target));
            }
        }
        Ok(())
    }
}

fn put_result(cx: &mut Context<'_>, to: NodeId, request: u32, target: NodeId, flags: u8) {
    cx.send(to, kind::PROBE_RESULT, |buf| (request, target, flags).put(buf));
}
