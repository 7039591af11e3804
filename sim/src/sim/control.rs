//! Methods that let a test control the network directly.

use super::Sim;
use crate::app::App;
use crate::network::{Captured, Link, head};
use crate::observe::{Datagram, Fate, Provenance, SimEvent};
use crate::schedule::Crypto;
use crate::world::NodeIndex;
use quorate_core::TransmitError;
use std::collections::VecDeque;
use std::net::SocketAddr;

impl<A: App> Sim<A> {
    /// Reports to a node that the operating system refused to send a datagram.
    pub fn fail_send(&mut self, index: NodeIndex, to: SocketAddr, failure: TransmitError) {
        self.with(index, |cx| {
            cx.node_mut(|node, now| node.handle_transmit_error(now, to, failure));
        });
    }

    /// Returns the baseline network conditions, which apply unless a fault overrides them.
    pub const fn link(&self) -> Link {
        self.network.link
    }

    /// Changes the baseline network conditions, which apply unless a fault overrides them.
    pub fn set_link(&mut self, link: Link) {
        self.network.link = link;
    }

    /// Makes a name resolve to these addresses. If `addrs` is empty, lookups fail.
    ///
    /// The simulator itself sets two kinds of names: `cluster.sim` resolves to all running processes on hosts
    /// of the schedule, and `host-3.sim` to the fourth host.
    pub fn set_dns(&mut self, name: &str, addrs: &[SocketAddr]) {
        self.dns.set(name, addrs);
    }

    /// Sets the cryptography of nodes that start from now on.
    pub fn set_crypto(&mut self, crypto: Crypto) {
        self.crypto = crypto;
    }

    /// Cuts the link between the current addresses of two processes, in both directions. [`Sim::heal`]
    /// restores it.
    pub fn cut(&mut self, a: NodeIndex, b: NodeIndex) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Cuts the link from the current address of one process to that of another. The opposite direction stays
    /// open.
    pub fn cut_one_way(&mut self, from: NodeIndex, to: NodeIndex) {
        self.network.cut(self.addr(from), self.addr(to));
    }

    /// Cuts all links between the processes of one set and those of the other.
    pub fn partition(&mut self, left: &[NodeIndex], right: &[NodeIndex]) {
        for &a in left {
            for &b in right {
                self.cut(a, b);
            }
        }
    }

    /// Records datagrams from now on, and keeps the last `count`.
    pub fn capture(&mut self, count: usize) {
        self.network.capture(count);
    }

    /// Returns the recorded datagrams, oldest first.
    pub const fn captured(&self) -> &VecDeque<Captured> {
        self.network.captured()
    }

    /// Delivers a forged datagram to a process immediately, with `from` as its source address.
    pub fn inject_datagram(&mut self, index: NodeIndex, from: SocketAddr, payload: &[u8]) {
        let datagram = Datagram {
            number: self.network.next_number(),
            sender: None,
            recipient: None,
            from,
            to: self.addr(index),
            len: payload.len(),
            head: head(payload),
            provenance: Provenance::Foreign,
        };
        self.hand_over(datagram, payload);
    }

    /// Delivers a recorded datagram to a process immediately, with `from` as its source address.
    pub fn replay(&mut self, index: NodeIndex, from: SocketAddr, recorded: &Captured) {
        let datagram = Datagram {
            from,
            to: self.addr(index),
            provenance: Provenance::Replayed,
            ..recorded.datagram
        };
        self.hand_over(datagram, &recorded.payload);
    }

    /// Delivers a datagram immediately, bypassing the network's delays and faults.
    fn hand_over(&mut self, datagram: Datagram, payload: &[u8]) {
        let in_flight = self.network.make(self.world.now, datagram, payload);
        let fate = Fate::Arrives(self.world.now);
        self.notify(&SimEvent::Sent {
            datagram: &datagram,
            fate,
        });
        self.arrive(in_flight);
    }
}
