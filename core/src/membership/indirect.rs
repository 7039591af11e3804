//! Indirect probes (SWIM, section 3.1): a helper probes a target on behalf of another member. The helper's
//! nack comes from Lifeguard, section IV-A.

use super::contact::ProbeNumber;
use super::peers::Peers;
use super::scope::{Scope, Timer};
use crate::base::{Instant, NodeId};
use crate::wire::{Wire as _, kind};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Maximum number of members that receive a request for an indirect probe.
const HELPERS: usize = 3;
/// Maximum number of indirect probes that a helper has in flight, across all targets.
pub(super) const MAX_INDIRECT: usize = 256;
/// PROBE_RESULT flag: the target answered. Without it, the frame is a nack.
pub(super) const FLAG_ALIVE: u8 = 1;

/// A request for indirect probes that this node has sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct HelpRequest {
    number: ProbeNumber,
    /// Helpers that have not answered.
    silent: [Option<NodeId>; HELPERS],
}

impl HelpRequest {
    /// Sends the request to random helpers. Returns `None` if there is no helper.
    pub(super) fn send(
        cx: &mut Scope<'_>,
        peers: &mut Peers,
        number: ProbeNumber,
        target: NodeId,
    ) -> Option<Self> {
        // All peers are candidates, because after a mass failure most sessions lead to former members.
        let candidates = peers.draw(cx.rng);
        let helpers = candidates.filter(|&id| id != target && cx.table.alive(id).is_some());
        let mut silent = [None; HELPERS];
        for (slot, helper) in silent.iter_mut().zip(helpers) {
            *slot = Some(helper);
        }

        for helper in silent.into_iter().flatten() {
            cx.send(helper, kind::PROBE_REQUEST, |buf| (number, target).put(buf));
        }

        let request = Self { number, silent };
        request.has_silent_helper().then_some(request)
    }

    /// Records a PROBE_RESULT. Returns whether it counts: it must answer this request and be its helper's
    /// first.
    pub(super) fn accept(&mut self, from: NodeId, number: ProbeNumber) -> bool {
        if number != self.number {
            return false;
        }
        let Some(slot) = self.silent.iter_mut().find(|slot| **slot == Some(from)) else {
            return false;
        };

        *slot = None;
        true
    }

    pub(super) fn has_silent_helper(&self) -> bool {
        self.silent.iter().any(Option::is_some)
    }
}

/// The sender of a PROBE_REQUEST.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) id: NodeId,
    /// The number that the sender chose for its request.
    pub(super) number: ProbeNumber,
}

impl Requester {
    /// Sends PROBE_RESULT.
    pub(super) fn answer(self, cx: &mut Scope<'_>, target: NodeId, flags: u8) {
        cx.send(self.id, kind::PROBE_RESULT, |buf| {
            (self.number, target, flags).put(buf)
        });
    }
}

#[derive(Debug)]
struct IndirectProbe {
    requester: Requester,
    /// Number of the probe that this node sent to the target.
    number: ProbeNumber,
    deadline: Instant,
}

/// The probes that this node has sent as a helper.
#[derive(Debug, Default)]
pub(super) struct IndirectProbes {
    /// Each target's probes, oldest first.
    by_target: BTreeMap<NodeId, Vec<IndirectProbe>>,
    count: usize,
}

impl IndirectProbes {
    pub(super) fn len(&self) -> usize {
        debug_assert_eq!(self.count, self.by_target.values().map(Vec::len).sum::<usize>());
        self.count
    }

    /// Starts waiting for the echo of probe `number`.
    pub(super) fn add(
        &mut self,
        cx: &mut Scope<'_>,
        requester: Requester,
        target: NodeId,
        number: ProbeNumber,
    ) {
        debug_assert!(self.count < MAX_INDIRECT);

        // The nack must arrive before the requester stops waiting.
        let deadline = cx.now + cx.config.tuning.probe_timeout * 4 / 5;
        self.count += 1;
        self.by_target.entry(target).or_default().push(IndirectProbe {
            requester,
            number,
            deadline,
        });
        cx.timers.set_if_unset(Timer::Indirect(target), deadline);
    }

    /// Reports a target's echo to the members that requested a probe.
    pub(super) fn handle_echo(&mut self, cx: &mut Scope<'_>, target: NodeId, echo: ProbeNumber) {
        if !self.by_target.contains_key(&target) {
            return;
        }

        let next_deadline = self.finish(cx, target, FLAG_ALIVE, |probe| !probe.number.is_after(echo));
        if next_deadline.is_none() {
            cx.timers.clear(Timer::Indirect(target));
        }
    }

    /// Sends nacks for a target that did not answer in time.
    pub(super) fn handle_timeout(&mut self, cx: &mut Scope<'_>, target: NodeId) {
        let now = cx.now;
        if let Some(next) = self.finish(cx, target, 0, |probe| probe.deadline <= now) {
            cx.timers.set(Timer::Indirect(target), next);
        }
    }

    /// Answers and removes the target's probes that have `ended`. Returns the earliest deadline of those that
    /// remain.
    fn finish(
        &mut self,
        cx: &mut Scope<'_>,
        target: NodeId,
        flags: u8,
        ended: impl Fn(&IndirectProbe) -> bool,
    ) -> Option<Instant> {
        let probes = self.by_target.get_mut(&target)?;
        for probe in probes.extract_if(.., |probe| ended(probe)) {
            probe.requester.answer(cx, target, flags);
            self.count -= 1;
        }

        let next = probes.first().map(|probe| probe.deadline);
        if next.is_none() {
            self.by_target.remove(&target);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::contact::Prober;
    use crate::membership::tests::{Bench, id, secs};

    #[test]
    fn requester_gets_nack_when_only_an_older_probe_is_echoed() {
        let mut bench = Bench::with_members(3);
        let (mut probes, mut prober) = (IndirectProbes::default(), Prober::default());
        let numbers = [prober.next_number(), prober.next_number()];
        let requester = |n| Requester {
            id: id(n),
            number: numbers[0],
        };

        bench.call(|cx| {
            probes.add(cx, requester(1), id(3), numbers[0]);
            probes.add(cx, requester(2), id(3), numbers[1]);
            probes.handle_echo(cx, id(3), numbers[0]);
        });
        bench.advance(secs(1));
        bench.call(|cx| probes.handle_timeout(cx, id(3)));

        let result = |flags: u8| (numbers[0], id(3), flags).encode();
        let expected = [(id(1), result(FLAG_ALIVE)), (id(2), result(0))];
        assert_eq!(bench.take_frames(kind::PROBE_RESULT), expected);
        assert_eq!(probes.len(), 0);
    }
}
