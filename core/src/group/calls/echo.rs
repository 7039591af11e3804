//! Decides which followers tell which others of the entries that they have stored.
//!
//! A follower that knows of a quorum commits by itself, and answers calls from its log half a round trip or more
//! before the leader's reply arrives. These choices only affect speed: that reply is still sent.
//!
//! See `docs/design/group.md#lock-calls`.

use crate::base::RaftId;
use crate::group::view::View;
use alloc::vec::Vec;

/// Returns the follower from whose log a client is answered: its own replica if that has a seat, or else a *sponsor*
/// in its zone. `None` if no follower would be faster than the leader.
pub(in crate::group) fn reader_for(view: &View<'_>, client: RaftId) -> Option<RaftId> {
    let leader = view.raft.leader()?;
    let seats = view.raft.seats()?;
    if seats.contains(client) {
        return (client != leader).then_some(client);
    }

    let zone = view.zones.of(client.node);
    if zone.is_empty() || zone == view.zones.of(leader.node) {
        return None;
    }
    seats.iter().find(|seat| view.zones.of(seat.node) == zone)
}

/// Returns the followers to which this one echoes its acknowledgement of entries that these clients are waiting for.
pub(in crate::group) fn recipients(view: &View<'_>, clients: &[RaftId]) -> Vec<RaftId> {
    let mut readers: Vec<_> = clients
        .iter()
        .filter_map(|&client| reader_for(view, client))
        .collect();
    readers.sort_unstable();
    readers.dedup();
    readers.retain(|&reader| view.peers.has_session(reader.node) && is_needed_by(view, reader));
    readers
}

/// Returns whether this follower is among those that make up a quorum with the leader and `reader`.
///
/// An entry that passes through the zone of either crosses between zones only once. Otherwise the followers take
/// turns, in the order of their ids.
fn is_needed_by(view: &View<'_>, reader: RaftId) -> bool {
    let me = view.raft.id();
    let Some(leader) = view.raft.leader() else {
        return false;
    };
    let Some(seats) = view.raft.seats() else {
        return false;
    };

    let near = [leader, reader].map(|end| view.zones.of(end.node));
    let rank = |seat: RaftId| (!near.contains(&view.zones.of(seat.node)), seat < reader, seat);
    let others = seats
        .iter()
        .filter(|&seat| seat != leader && seat != reader && view.peers.has_session(seat.node));
    let better = others.filter(|&seat| rank(seat) < rank(me)).count();
    better + 2 < view.raft.quorum()
}
