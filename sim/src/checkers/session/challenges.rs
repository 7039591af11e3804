//! Rules for M1: a process may answer it only if its challenge went to the same address, and not too long ago.

use crate::checkers::truth::{M1, M2};
use crate::observe::{Datagram, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::{Duration, Instant};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Maximum age of a challenge: two rotations of its secret, of 5 s each (`ROTATION` in the core).
const MAX_CHALLENGE_AGE: Duration = Duration::from_secs(10);
/// Number of newest M1 that are stored.
const MAX_STORED: usize = 4_096;

/// Stores each M1 and checks the answers.
#[derive(Debug, Default)]
pub(super) struct Openings {
    /// By number of the datagram: the source address of each M1, and the clock of the receiver when it was sent.
    sent: BTreeMap<u64, (SocketAddr, Option<Instant>)>,
    /// The process that must not answer the M1 that it just received, the source address of that M1, and the reason.
    must_not_answer: Option<(NodeIndex, SocketAddr, String)>,
    has_answered: bool,
}

impl Openings {
    pub(super) fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        match *sim_event {
            SimEvent::Sent { datagram, .. } if datagram.head[1] == M1 => self.store(world, datagram),
            SimEvent::Sent { datagram, .. } if datagram.head[1] == M2 => {
                self.has_answered |= self
                    .must_not_answer
                    .as_ref()
                    .is_some_and(|&(node, to, _)| (Some(node), to) == (datagram.sender, datagram.to));
            }
            SimEvent::Arrived { node, datagram, .. } if datagram.head[1] == M1 => {
                self.must_not_answer = self
                    .refusal_reason(world, node, datagram)
                    .map(|reason| (node, datagram.from, reason));
            }
            SimEvent::Settled { .. } => {
                if let Some((node, _, reason)) = self.must_not_answer.take() {
                    return check!(
                        StaleChallengeIsRefused,
                        !std::mem::take(&mut self.has_answered),
                        "{node} answers an M1 {reason}"
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn store(&mut self, world: &World, datagram: &Datagram) {
        let receiver = datagram.recipient.map(|node| world.process(node).host);
        let sent_at = receiver.map(|host| world.clock(host));
        self.sent
            .entry(datagram.number)
            .or_insert((datagram.from, sent_at));
        if self.sent.len() > MAX_STORED {
            self.sent.pop_first();
        }
    }

    /// Returns the reason why a process must not answer an M1, if there is one.
    fn refusal_reason(&self, world: &World, node: NodeIndex, datagram: &Datagram) -> Option<String> {
        let &(from, sent_at) = self.sent.get(&datagram.number)?;
        if from != datagram.from {
            return Some(format!("from {}, whose challenge went to {from}", datagram.from));
        }
        let sent_at = sent_at.filter(|_| datagram.recipient == Some(node))?;
        let age = world.clock(world.process(node).host).saturating_since(sent_at);
        (age > MAX_CHALLENGE_AGE).then(|| format!("that was sent {age:.3?} ago"))
    }
}
