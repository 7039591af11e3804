//! ICMP errors, which report to a node that one of its datagrams was not delivered.

use super::Sim;
use crate::app::App;
use crate::observe::Datagram;
use crate::random::Random;
use crate::schedule::Schedule;
use crate::world::{NodeIndex, START};
use quorate_core::{Duration, Instant, TransmitError};
use std::net::SocketAddr;

/// Decides which datagrams cause a hint.
#[derive(Debug)]
pub(super) struct Hints {
    random: Random,
    chaos_ends: Instant,
}

impl Hints {
    pub(super) fn of(schedule: &Schedule) -> Option<Self> {
        schedule.hints.then(|| Self {
            random: Random::new(schedule.seed, "hints", 1),
            chaos_ends: START + schedule.chaos,
        })
    }

    /// Returns the delay of the hint that a datagram causes, or `None` if it causes none.
    fn draw(&mut self, now: Instant, is_dead: bool) -> Option<Duration> {
        if now >= self.chaos_ends {
            // The hint takes the same way back as the last datagrams of the dead process, and arrives after them.
            return is_dead.then_some(Duration::from_millis(1));
        }
        let is_wrong = self.random.one_in(if is_dead { 4 } else { 32 });
        (is_dead != is_wrong).then(|| match self.random.one_in(4) {
            true => self.random.scaled_millis(1, 3_000),
            false => Duration::ZERO,
        })
    }
}

impl<A: App> Sim<A> {
    /// Schedules the hint for a datagram that has reached its destination, if the datagram causes one.
    pub(super) fn draw_hint(&mut self, datagram: &Datagram, is_dead: bool) {
        if let (Some(hints), Some(sender)) = (&mut self.hints, datagram.sender)
            && let Some(after) = hints.draw(self.world.now, is_dead)
        {
            self.agenda.hint(self.world.now + after, sender, datagram.to);
        }
    }

    pub(super) fn on_hint(&mut self, index: NodeIndex, to: SocketAddr) {
        let _span = self.enter_span(index);
        let process = &mut self.world.processes[index.0];
        let local = self.world.hosts[process.host.0].clock.read(self.world.now);
        if process.paused.is_none()
            && process.ended.is_none()
            && let Some(node) = process.node_mut()
        {
            node.handle_transmit_error(local, to, TransmitError::Undelivered);
            self.flush(index);
        }
    }
}
