//! Relays lock calls and replies through another member, if a client and its leader cannot reach each other.
//!
//! A relayed message is never relayed again, so there are no loops. For the client and the leader, it is only a
//! datagram that took longer.

use super::Group;
use crate::base::{Duration, GroupId, Instant, NodeId, SMALL_CLUSTER};
use crate::locks::LockMessage;
use crate::outbox::{BadFrame, Context};
use crate::raft::{Envelope, codec};
use crate::wire::{Reader, Tagged as _, kind};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// How long a leader sends its replies also through the member that relayed a client's last call.
const ROUTE_TTL: Duration = Duration::from_secs(2);
/// Maximum number of clients with a recorded relay.
const MAX_ROUTES: usize = 256;

/// The last relay of each client.
#[derive(Debug, Default)]
pub(super) struct Routes {
    relays: BTreeMap<NodeId, (NodeId, Instant)>,
}

impl Routes {
    fn learn(&mut self, now: Instant, client: NodeId, relay: NodeId) {
        if !self.relays.contains_key(&client) && self.relays.len() >= MAX_ROUTES {
            self.relays.retain(|_, (_, at)| now - *at < ROUTE_TTL);
        }
        if self.relays.contains_key(&client) || self.relays.len() < MAX_ROUTES {
            self.relays.insert(client, (relay, now));
        }
    }

    fn relay_for(&self, now: Instant, client: NodeId) -> Option<NodeId> {
        let &(relay, at) = self.relays.get(&client)?;
        (now - at < ROUTE_TTL).then_some(relay)
    }

    #[cfg(feature = "simulation")]
    pub(super) fn usage(&self, usage: &mut crate::base::Usage) {
        usage.row("relay routes", self.relays.len(), MAX_ROUTES);
    }
}

impl Group {
    /// Sends a lock message also through a relay, if the direct path may be broken.
    pub(super) fn send_via_relay(&mut self, cx: &mut Context<'_>, envelope: &Envelope<LockMessage>) {
        let to = envelope.to.node;
        let relay = match envelope.message {
            LockMessage::Call(_) if self.client.needs_relay(cx.now) => self.next_relay(envelope.group, to),
            LockMessage::Reply(_) => self.routes.relay_for(cx.now, to),
            _ => None,
        };
        if let Some(relay) = relay {
            cx.send(relay, kind::RELAY, |buf| put_body(buf, to, envelope));
        }
    }

    /// Selects a relay: a voter of the group that may reach its leader. If calls took turns, all renewals could go
    /// through one that cannot.
    fn next_relay(&mut self, group: GroupId, leader: NodeId) -> Option<NodeId> {
        let can_relay = |&(&id, peer): &(&NodeId, &super::Peer)| {
            let log = peer
                .announcement
                .as_ref()
                .and_then(|(_, announcement)| announcement.log.as_ref());
            let same = log.is_some_and(|log| log.group == group);
            peer.open && peer.voter && same && id != leader
        };
        let count = self.peers.iter().filter(can_relay).count();
        if count == 0 && self.members.len() >= SMALL_CLUSTER {
            // In a large cluster, most nodes have no voter as their neighbour.
            let index = self.rng.below(self.voters.len().min(SMALL_CLUSTER) as u64) as usize;
            return self.voters.iter().nth(index).copied().filter(|&id| id != leader);
        }
        let index = self.rng.below(count as u64) as usize;
        self.peers.iter().filter(can_relay).nth(index).map(|(&id, _)| id)
    }

    /// Relays a message of one peer to another one, or drops it if there is no session with the recipient.
    pub(super) fn on_relay(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (to, inner, rest) = read(body).ok_or(BadFrame)?;
        let reachable = self.peers.get(&to).is_some_and(|peer| peer.open);
        // The recipient may have no session with the sender, and then cannot check whether it may use locks.
        if reachable && to != from && (inner == kind::LOCK_REPLY || self.may_use_locks(from)) {
            cx.send(to, kind::RELAYED, |buf| {
                buf.extend_from_slice(&from.to_bytes());
                buf.push(inner);
                buf.extend_from_slice(rest);
            });
        }
        Ok(())
    }

    /// Handles a message that another member relayed.
    pub(super) fn on_relayed(
        &mut self,
        cx: &mut Context<'_>,
        relay: NodeId,
        body: &[u8],
    ) -> Result<(), BadFrame> {
        let (origin, inner, rest) = read(body).ok_or(BadFrame)?;
        let me = self.locks.raft().id().node;
        let envelope = codec::read_envelope(origin, me, inner, rest).ok_or(BadFrame)?;
        if let LockMessage::Call(_) = envelope.message {
            // The lock table keeps every client. A relay could invent a client that is no member, and its departure
            // would never be noticed.
            let known = self.members.contains(&origin) || self.locks.table().contains_node(origin);
            if !known {
                return Ok(());
            }
            self.routes.learn(cx.now, origin, relay);
        }
        self.handle_lock_message(cx, &envelope);
        Ok(())
    }
}

/// Writes the body of a relayed envelope. `other` is its recipient (`RELAY`) or its sender (`RELAYED`).
fn put_body(buf: &mut Vec<u8>, other: NodeId, envelope: &Envelope<LockMessage>) {
    buf.extend_from_slice(&other.to_bytes());
    buf.push(envelope.message.tag());
    codec::put_envelope(buf, envelope);
}

/// Parses the other process, the kind of the inner frame and its body. Accepts only lock calls and replies.
fn read(body: &[u8]) -> Option<(NodeId, u8, &[u8])> {
    let mut reader = Reader::new(body);
    let (other, inner) = (reader.node_id()?, reader.u8()?);
    matches!(inner, kind::LOCK_CALL | kind::LOCK_REPLY).then_some((other, inner, reader.rest()))
}

#[cfg(test)]
mod tests {
    use super::super::Peer;
    use super::super::announce::Announcement;
    use super::*;
    use crate::base::{Config, ReplicaId, WallTime};
    use crate::locks::{LockCall, RequestNumber};
    use crate::raft::Position;
    use crate::raft::Seats;
    use crate::wire::Wire as _;
    use crate::wire::vectors::check;

    #[test]
    fn only_lock_messages_are_relayed() {
        let [client, leader] = [1, 2].map(|name| ReplicaId::first(NodeId::from_bytes([name; 16])));
        let group = GroupId {
            creator: leader,
            attempt: 7,
        };
        let (request, lowest_open) = (RequestNumber(5), RequestNumber(4));
        let envelope = Envelope {
            group,
            from: client,
            to: leader,
            message: LockMessage::Call(LockCall::Cancel { request, lowest_open }),
        };
        let [mut relay, mut relayed] = [Vec::new(), Vec::new()];
        put_body(&mut relay, leader.node, &envelope);
        put_body(&mut relayed, client.node, &envelope);
        let (to, inner, body) = read(&relay).unwrap();
        assert_eq!((to, inner), (leader.node, kind::LOCK_CALL));
        let read_back = codec::read_envelope(client.node, leader.node, inner, body);
        assert_eq!(read_back, Some(envelope));
        check(
            "relay",
            &[("relay.relay", relay.clone()), ("relay.relayed", relayed)],
        );

        assert!(read(&relay[..16]).is_none());
        for other in [kind::LEAVE, kind::APPEND, kind::RELAY, kind::RELAYED] {
            relay[16] = other;
            assert!(read(&relay).is_none());
        }
    }

    #[test]
    fn routes_are_bounded_and_expire() {
        let mut routes = Routes::default();
        let node = |name: u64| NodeId::from_bytes(u128::from(name).to_be_bytes());
        let at = |secs| Instant::ZERO + Duration::from_secs(secs);
        for name in 0..300 {
            routes.learn(at(1), node(name), node(999));
        }
        assert_eq!(routes.relays.len(), MAX_ROUTES);
        assert_eq!(routes.relay_for(at(2), node(0)), Some(node(999)));
        assert_eq!(routes.relay_for(at(3), node(0)), None);
        routes.learn(at(3), node(300), node(999));
        assert_eq!(routes.relays.len(), 1);
    }

    #[test]
    fn calls_of_one_kind_use_all_relays() {
        let node = |name: u8| NodeId::from_bytes([name; 16]);
        let creator = ReplicaId::first(node(9));
        let attempt = 1;
        let group = GroupId { creator, attempt };
        let seats: Seats = [creator].into_iter().collect();
        let announcement = |name: u8| {
            // Generation and wall clock, then the flag for a group.
            let mut body = Vec::from([0; 12]);
            body.push(8);
            group.put(&mut body);
            Position::default().put(&mut body);
            seats.put(&mut body);
            Announcement::read(node(name), &body).unwrap()
        };
        let config = Config::default();
        let mut client = Group::new(node(1), &config, &[0; 32], Instant::ZERO, WallTime::default());
        for name in [2, 3, 9] {
            let peer = Peer {
                voter: true,
                open: true,
                announcement: Some((Instant::ZERO, announcement(name))),
                ..Peer::default()
            };
            client.peers.insert(node(name), peer);
        }
        let relays: Vec<_> = (0..40).map(|_| client.next_relay(group, creator.node)).collect();
        // Every other call is a renewal.
        for node in [node(2), node(3)] {
            assert!(relays.iter().step_by(2).any(|&relay| relay == Some(node)));
        }
    }
}
