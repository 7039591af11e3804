//! ICMP errors, which report to a node that one of its datagrams was not delivered.

use super::Sim;
use crate::app::App;
use crate::observe::Datagram;
use crate::random::Random;
use crate::schedule::Schedule;
use crate::world::{NodeIndex, START};
use quorate_core::{Duration, Instant, TransmitError};
use std::net::SocketAddr;

/// Whether a process is running at a datagram's destination address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Alive,
    Dead,
}

/// Decides which datagrams cause a hint.
#[derive(Debug)]
pub(super) struct Hints {
    random: Random,
    chaos_ends: Instant,
}

impl Hints {
    pub(super) fn of(schedule: &Schedule) -> Option<Self> {
        if !schedule.hints {
            return None;
        }
        Some(Self {
            random: Random::new(schedule.seed, "hints", 1),
            chaos_ends: START + schedule.chaos,
        })
    }

    /// Returns the delay of the hint that a datagram causes, or `None` if it causes none.
    fn draw(&mut self, now: Instant, destination: Destination) -> Option<Duration> {
        if now >= self.chaos_ends {
            // The hint takes the same route back as the dead process's last datagrams, and arrives after
            // them.
            return match destination {
                Destination::Alive => None,
                Destination::Dead => Some(Duration::from_millis(1)),
            };
        }

        // During the chaos, some hints are false, some are missing and some are late.
        let has_hint = match destination {
            Destination::Alive => self.random.one_in(32),
            Destination::Dead => !self.random.one_in(4),
        };
        if !has_hint {
            return None;
        }

        if self.random.one_in(4) {
            Some(self.random.scaled_millis(1, 3_000))
        } else {
            Some(Duration::ZERO)
        }
    }
}

impl<A: App> Sim<A> {
    /// Schedules the hint for a datagram that has reached its destination, if the datagram causes one.
    pub(super) fn draw_hint(&mut self, datagram: &Datagram, destination: Destination) {
        if let Some(hints) = &mut self.hints
            && let Some(sender) = datagram.sender
            && let Some(after) = hints.draw(self.world.now, destination)
        {
            self.agenda.hint(self.world.now + after, sender, datagram.to);
        }
    }

    /// Delivers a hint about the address `to`. A paused process misses it.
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
