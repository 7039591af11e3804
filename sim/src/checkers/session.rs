//! Rules of sessions: which datagrams a process may accept as authentic, from which sender, and how old a session may
//! get.

mod challenges;
#[cfg(test)]
mod tests;

use super::truth::{M2, SEALED, Shared};
use super::{Interval, slot};
use crate::observe::{Datagram, Observer, Provenance, SimEvent};
use crate::world::{NodeIndex, Process, World};
use challenges::Openings;
use quorate_core::{ClusterEvent, DropReason, Duration, Event, Instant};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Number of counters that a session tells apart, including the newest one: `WINDOW` of the core's replay window.
const WINDOW: u64 = 2048;
/// Returns whether a datagram is too old for a replay window that ends at the newest one.
const fn is_behind(number: u64, newest: u64) -> bool {
    number + WINDOW <= newest
}

/// Number of newest datagrams for which it is stored whether they were opened.
const REMEMBERED: u64 = 1 << 16;
const WORDS: u64 = REMEMBERED / 64;
/// Interval over which handshakes are counted.
const HANDSHAKE_WINDOW: Duration = Duration::from_secs(10);
/// Maximum handshakes that a node completes in that interval, and the additional number for each process that ran in
/// it.
const HANDSHAKES: u64 = 60;
const HANDSHAKES_EACH: u64 = 40;
/// Minimum time for which a process may answer a datagram from an address that is not proved.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// Time within which a session in use is re-keyed: 150 s until the responder begins, and three attempts of 7 s.
const MAX_SESSION_AGE: Duration = Duration::from_secs(171);
/// Minimum time between two events about an unknown key at the same address, as in `docs/design/wire.md`.
const UNKNOWN_KEY_INTERVAL: Duration = Duration::from_secs(10);

/// A set of the newest datagrams, by number.
#[derive(Debug, Default)]
struct Recent {
    words: Vec<u64>,
    newest: u64,
}

impl Recent {
    /// Adds a number. Returns whether it was in the set before. Returns `false` if it is too old to know.
    fn mark(&mut self, number: u64) -> bool {
        if self.words.is_empty() {
            self.words.resize(WORDS as usize, 0);
        }
        let (word, newest_word) = (number / 64, self.newest / 64);
        if word + WORDS <= newest_word {
            return false;
        }
        for passed in newest_word + 1..=word.min(newest_word + WORDS) {
            self.words[(passed % WORDS) as usize] = 0;
        }
        if word > newest_word + WORDS {
            self.words.fill(0);
        }
        self.newest = self.newest.max(number);
        let bits = &mut self.words[(word % WORDS) as usize];
        let before = *bits;
        *bits |= 1 << (number % 64);
        before == *bits
    }
}

/// Number of datagrams that a process may still send to an address, although its peer has another one. Each authentic
/// datagram from that address permits one.
#[derive(Debug, Default)]
struct Credit {
    datagrams: u32,
    raised_at: Instant,
}

#[derive(Debug, Default)]
struct NodeState {
    opened: Recent,
    /// Drop counters of the node at the last check.
    replayed: u64,
    bad_seals: u64,
    /// Processes with which it has or had a session, one bit for each.
    session_peers: Vec<u64>,
    challenges: BTreeMap<SocketAddr, Credit>,
    /// For each process: the addresses that it had when this node sent sealed datagrams there.
    destinations: Vec<BTreeSet<SocketAddr>>,
    handshakes: u64,
    /// Number of handshakes and re-keys at the last check, and when that number last rose.
    renewals: u64,
    renewed: Instant,
    /// When it last reported an unknown key at an address, on its own clock.
    unknown_keys: BTreeMap<SocketAddr, Instant>,
}

impl NodeState {
    fn allow(&mut self, peer: NodeIndex) {
        *slot(&mut self.session_peers, peer.0 / 64) |= 1 << (peer.0 % 64);
    }

    fn is_allowed(&self, peer: NodeIndex) -> bool {
        self.session_peers
            .get(peer.0 / 64)
            .is_some_and(|bits| bits >> (peer.0 % 64) & 1 == 1)
    }
}

/// Checks the sessions of all processes.
#[derive(Debug)]
pub(super) struct Session {
    truth: Shared,
    states: Vec<NodeState>,
    handshake_interval: Interval,
    rekey_interval: Interval,
    openings: Openings,
}

impl Observer for Session {
    fn name(&self) -> &'static str {
        "session"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        self.openings.observe(world, sim_event)?;
        match *sim_event {
            SimEvent::Sent { datagram, .. }
                if datagram.head[1] == SEALED && datagram.provenance == Provenance::Original =>
            {
                self.on_sealed(datagram)
            }
            SimEvent::Arrived {
                node,
                datagram,
                opened: true,
                ..
            } => self.on_opened(world, node, datagram),
            SimEvent::Arrived {
                node,
                datagram,
                received_before,
                opened: false,
            } => self.on_refused(world, node, datagram, received_before),
            SimEvent::Event {
                node,
                event: &Event::Cluster(ClusterEvent::UnknownKey { addr, .. }),
            } => self.on_unknown_key(world, node, addr),
            SimEvent::Settled { .. } if self.handshake_interval.is_due(world.now()) => {
                self.check_handshakes(world)
            }
            SimEvent::Settled { .. } if self.rekey_interval.is_due(world.now()) => {
                self.check_session_ages(world)
            }
            _ => Ok(()),
        }
    }
}

impl Session {
    pub(super) fn new(truth: Shared) -> Self {
        Self {
            truth,
            states: Vec::new(),
            handshake_interval: Interval::new(HANDSHAKE_WINDOW),
            rekey_interval: Interval::new(Duration::from_secs(1)),
            openings: Openings::default(),
        }
    }

    fn on_opened(&mut self, world: &World, node: NodeIndex, datagram: &Datagram) -> Result<(), String> {
        let violation = |detail: String| {
            format!(
                "{node} accepted datagram {} from {} as authentic and new, {detail}",
                datagram.number, datagram.from
            )
        };
        check!(
            OnlyAuthenticDatagramsOpen,
            datagram.head[1] == SEALED,
            "{}",
            violation("which is not sealed".to_owned())
        )?;
        check!(
            OnlyAuthenticDatagramsOpen,
            datagram.provenance != Provenance::Altered,
            "{}",
            violation("which was altered on its way".to_owned())
        )?;
        let sender = require!(
            OnlyAuthenticDatagramsOpen,
            datagram.sender,
            "{}",
            violation("which no process sent".to_owned())
        )?;
        let other = datagram.recipient.filter(|&recipient| recipient != node);
        let is_misdirected = other.is_some_and(|other| self.may_confuse(sender, node, other));
        check!(
            DatagramOpensOnlyAtRecipient.unless(is_misdirected),
            other.is_none(),
            "{}",
            violation(format!("which {sender} sent to {}", other.unwrap_or(node)))
        )?;
        let (process, peer) = (world.process(node), world.process(sender));
        check!(
            OnlyAuthenticDatagramsOpen,
            !have_different_keys(process, peer),
            "{}",
            violation(format!("which {sender} sealed with another key"))
        )?;
        let state = slot(&mut self.states, node.0);
        check!(
            DatagramOpensOnce,
            !state.opened.mark(datagram.number),
            "{}",
            violation(format!("as it did before; {sender} sent it once"))
        )?;
        state.allow(sender);
        if datagram.from != self.truth.borrow().node(sender).addr && state.challenges.len() < 1_024 {
            let credit = state.challenges.entry(datagram.from).or_default();
            credit.datagrams += 1;
            credit.raised_at = world.now();
        }
        Ok(())
    }

    /// Returns whether `sender` may have sent a datagram for `peer` to an address of `other`. A replay does not show that
    /// address, because it has a destination of its own.
    fn may_confuse(&self, sender: NodeIndex, peer: NodeIndex, other: NodeIndex) -> bool {
        let Some(state) = self.states.get(sender.0) else {
            return false;
        };
        state.destinations.get(other.0).into_iter().flatten().any(|addr| {
            // The sender may not know yet that its peer has moved. A replayed datagram of the peer can also make the
            // sender challenge the address of another process.
            self.truth.borrow().owners(*addr).contains(&peer) || state.challenges.contains_key(addr)
        })
    }

    fn on_refused(
        &mut self,
        world: &World,
        node: NodeIndex,
        datagram: &Datagram,
        received_before: bool,
    ) -> Result<(), String> {
        let state = slot(&mut self.states, node.0);
        match (datagram.head[1], datagram.sender) {
            (M2, Some(sender)) => {
                state.allow(sender);
                return Ok(());
            }
            (SEALED, _) => {}
            _ => return Ok(()),
        }
        let Some(stats) = world.process(node).node().map(quorate_core::Node::stats) else {
            return Ok(());
        };
        let (replayed, bad_seals) = (
            stats.dropped(DropReason::Replayed),
            stats.dropped(DropReason::BadSeal),
        );
        let was_replayed = std::mem::replace(&mut state.replayed, replayed) < replayed;
        let was_bad = std::mem::replace(&mut state.bad_seals, bad_seals) < bad_seals;
        let (Some(sender), false) = (datagram.sender, datagram.provenance == Provenance::Altered) else {
            return Ok(());
        };
        check!(
            AuthenticDatagramIsNotForged,
            !was_bad,
            "{node} dropped datagram {} of {sender} as forged, which arrived as it was sent",
            datagram.number
        )?;
        if !was_replayed || received_before {
            return Ok(());
        }
        let newest = self.truth.borrow().path(sender, node).newest;
        check!(
            NewDatagramIsNotReplayed,
            is_behind(datagram.number, newest),
            "{node} dropped datagram {} of {sender} as replayed, which it had not seen; the newest one it had opened was {newest}",
            datagram.number
        )
    }

    /// Checks that a process sends on a session only after the peer has proved that it has the session keys.
    fn on_sealed(&mut self, datagram: &Datagram) -> Result<(), String> {
        let Some(sender) = datagram.sender else {
            return Ok(());
        };
        let state = slot(&mut self.states, sender.0);
        if let Some(recipient) = datagram.recipient {
            slot(&mut state.destinations, recipient.0).insert(datagram.to);
        }
        let is_allowed = |&to: &NodeIndex| state.is_allowed(to);
        let is_proved = datagram.recipient.as_ref().is_some_and(is_allowed)
            || self.truth.borrow().owners(datagram.to).iter().any(is_allowed);
        let credit = state
            .challenges
            .get_mut(&datagram.to)
            .filter(|credit| !is_proved && credit.datagrams > 0);
        let is_challenge = credit.map(|credit| credit.datagrams -= 1).is_some();
        check!(
            AddressIsProvedFirst.unless(is_challenge),
            is_proved,
            "{sender} sent a sealed datagram to {}, which never proved its address",
            datagram.to
        )
    }

    fn on_unknown_key(&mut self, world: &World, node: NodeIndex, addr: SocketAddr) -> Result<(), String> {
        let now = world.clock(world.process(node).host);
        let reported = &mut slot(&mut self.states, node.0).unknown_keys;
        let last = reported.insert(addr, now);
        check!(
            UnknownKeyIsReportedRarely,
            last.is_none_or(|last| now.saturating_since(last) >= UNKNOWN_KEY_INTERVAL),
            "{node} reports an unknown key again at {addr}, within {UNKNOWN_KEY_INTERVAL:?}"
        )
    }

    /// Checks that two processes which exchange datagrams for [`MAX_SESSION_AGE`] have made a new session in this time.
    fn check_session_ages(&mut self, world: &World) -> Result<(), String> {
        let truth = self.truth.borrow();
        let now = world.now();
        let since = now - MAX_SESSION_AGE;
        for (index, process) in world.processes() {
            let Some(node) = process.node().filter(|_| process.is_live()) else {
                continue;
            };
            let state = slot(&mut self.states, index.0);
            let renewals = node.stats().handshakes + node.stats().rekeys;
            if renewals > state.renewals || state.renewed == Instant::ZERO {
                (state.renewals, state.renewed) = (renewals, now);
            }
            let is_renewed = state.renewed > since;
            let lists = &truth.node(index).members;
            let has_old_peer = lists.keys().any(|&other| {
                truth.lists_since(index, other, since)
                    && truth.lists_since(other, index, since)
                    && truth.connected_since(world, index, other, since)
            });
            check!(
                SessionIsRekeyed.unless(!has_old_peer),
                is_renewed,
                "{index} has sent datagrams for {MAX_SESSION_AGE:?} and completed no handshake"
            )?;
        }
        Ok(())
    }

    fn check_handshakes(&mut self, world: &World) -> Result<(), String> {
        let now = world.now();
        let recent = |process: &Process| {
            process
                .ended
                .is_none_or(|at| now.saturating_since(at) < HANDSHAKE_WINDOW)
        };
        let count = world.processes().filter(|(_, process)| recent(process)).count() as u64;
        for (index, process) in world.processes() {
            let Some(node) = process.node().filter(|_| process.ended.is_none()) else {
                continue;
            };
            let state = slot(&mut self.states, index.0);
            let handshakes = node.stats().handshakes;
            let made = handshakes - std::mem::replace(&mut state.handshakes, handshakes);
            check!(
                HandshakesAreBounded,
                made <= HANDSHAKES + HANDSHAKES_EACH * count,
                "{index} completed {made} handshakes within {HANDSHAKE_WINDOW:?}, among {count} processes"
            )?;
            // A driver answers a datagram in a later step, and this check can come between the two steps.
            state
                .challenges
                .retain(|_, credit| now < credit.raised_at + ANSWER_TIME);
        }
        Ok(())
    }
}

/// Returns whether two processes have no key in common. A stranger differs from members in a setting or in its key.
/// So it has another key if the settings are equal.
fn have_different_keys(a: &Process, b: &Process) -> bool {
    a.member != b.member && super::membership::compatible(&a.config, &b.config)
}
