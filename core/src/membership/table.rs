//! The records that this node holds: its own, the members', and the tombstones of departed members.

use super::details::{Details, DetailsVersion, OwnDetails};
use super::record::{Flags, Incarnation, NO_ADDR, Record, State};
use super::tombstones::Tombstones;
use crate::base::{IdMap, Instant, NodeId, SMALL_CLUSTER, canonical};
use crate::config::{Config, Role};
use crate::crypto::scramble;
use crate::status::{Member, MemberState};
use crate::wire::PROTOCOL_VERSIONS;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use bytes::Bytes;
use core::net::SocketAddr;
use core::ops::BitXor as _;

/// A live member. Only the table changes its address and incarnation, because indexes depend on them.
#[derive(Debug)]
pub(super) struct Entry {
    member: Member,
    /// Newest known version of its details.
    details: DetailsVersion,
    /// Version of the details in `member`.
    received_details: DetailsVersion,
    /// The latest known accuser.
    accuser: NodeId,
    /// Whether it is known to be [quiet](Flags::quiet).
    is_quiet: bool,
}

const fn member_state(state: State) -> MemberState {
    debug_assert!(state.is_live());
    match state {
        State::Alive => MemberState::Alive,
        _ => MemberState::Suspect,
    }
}

impl Entry {
    pub(super) const fn new(record: &Record) -> Self {
        Self {
            member: Member {
                id: record.id,
                addr: record.addr,
                name: String::new(),
                zone: String::new(),
                metadata: Bytes::new(),
                leaving: false,
                role: record.role,
                version: record.version,
                release: String::new(),
                state: member_state(record.state),
                incarnation: record.incarnation.0,
            },
            details: record.details,
            received_details: DetailsVersion::NONE,
            accuser: record.accuser,
            is_quiet: record.flags.quiet,
        }
    }

    pub(super) const fn member(&self) -> &Member {
        &self.member
    }

    pub(super) fn record(&self) -> Record {
        Record {
            id: self.member.id,
            addr: self.member.addr,
            incarnation: Incarnation(self.member.incarnation),
            state: match self.member.state {
                MemberState::Alive => State::Alive,
                MemberState::Suspect => State::Suspect,
            },
            role: self.member.role,
            version: self.member.version,
            flags: Flags::quiet_if(self.is_quiet),
            // Announce only what this node can supply. The first version always exists.
            details: self.received_details.max(DetailsVersion::FIRST),
            accuser: self.accuser,
            age: 0,
        }
    }

    /// Merges the flag of a record or a LEAVE. A process that is quiet stays so.
    pub(super) const fn merge_quiet(&mut self, is_quiet: bool) {
        self.is_quiet |= is_quiet;
    }

    pub(super) const fn suspect(&mut self, accuser: NodeId) {
        self.member.state = MemberState::Suspect;
        self.accuser = accuser;
    }

    /// Returns the details, if this node has received them.
    pub(super) fn details(&self) -> Option<Details<'_>> {
        if self.received_details == DetailsVersion::NONE {
            return None;
        }

        Some(Details {
            version: self.received_details,
            name: &self.member.name,
            zone: &self.member.zone,
            metadata: &self.member.metadata,
            is_leaving: self.member.leaving,
        })
    }

    /// Returns whether the details exist in a newer version than this node has received.
    pub(super) fn lacks_details(&self) -> bool {
        self.received_details < self.details
    }

    /// Records that a version of the details exists.
    pub(super) fn expect_details(&mut self, version: DetailsVersion) {
        self.details = self.details.max(version);
    }

    /// Stores the details that `from` has sent, unless they are outdated. Returns whether they changed.
    pub(super) fn set_details(&mut self, from: NodeId, details: &Details<'_>) -> bool {
        if from == self.member.id && details.version.corrects(self.received_details) {
            // The member knows best which versions exist.
            self.details = details.version;
        } else if details.version <= self.received_details {
            return false;
        }
        self.received_details = details.version;
        self.expect_details(details.version);

        let member = &mut self.member;
        let changed = member.name != details.name
            || member.zone != details.zone
            || member.metadata != details.metadata
            || member.leaving != details.is_leaving;
        if changed {
            member.name = String::from(details.name);
            member.zone = String::from(details.zone);
            member.metadata = Bytes::copy_from_slice(details.metadata);
            member.leaving = details.is_leaving;
        }
        changed
    }

    /// Stores the release that the member has reported. Returns whether it changed.
    pub(super) fn set_release(&mut self, release: &str) -> bool {
        let changed = self.member.release != release;
        self.member.release = String::from(release);
        changed
    }
}

/// All known processes. Each is exactly one of: this node, a member, or the subject of a tombstone.
#[derive(Debug)]
pub(super) struct MemberTable {
    me: NodeId,
    role: Role,
    incarnation: Incarnation,
    /// Address at which others reach this node, once it is known.
    addr: Option<SocketAddr>,
    live: IdMap<NodeId, Entry>,
    by_addr: BTreeMap<SocketAddr, NodeId>,
    /// Live voters, including this node if it is a voter.
    voters: BTreeSet<NodeId>,
    tombstones: Tombstones,
    /// Combined hash of the other members and their incarnations; see `member_hash`.
    hash: u64,
    own_flags: Flags,
    own_details: OwnDetails,
}

impl MemberTable {
    pub(super) fn new(me: NodeId, config: &Config) -> Self {
        let mut voters = BTreeSet::new();
        if config.role == Role::Eligible {
            voters.insert(me);
        }

        Self {
            me,
            role: config.role,
            incarnation: Incarnation::default(),
            addr: config.advertise.map(canonical),
            live: IdMap::default(),
            by_addr: BTreeMap::new(),
            voters,
            tombstones: Tombstones::new(config.tuning.tombstone_timeout),
            hash: 0,
            own_flags: Flags::quiet_if(!config.may_cast),
            own_details: OwnDetails::new(config),
        }
    }

    pub(super) const fn me(&self) -> NodeId {
        self.me
    }

    pub(super) const fn own_addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Sets this node's address and returns the previous one.
    pub(super) const fn set_own_addr(&mut self, addr: SocketAddr) -> Option<SocketAddr> {
        self.addr.replace(addr)
    }

    /// Raises this node's incarnation above both its current value and `reported`.
    pub(super) fn raise_incarnation(&mut self, reported: Incarnation) {
        self.incarnation = Incarnation(self.incarnation.max(reported).0.saturating_add(1));
    }

    pub(super) const fn declare_quiet(&mut self) {
        self.own_flags.quiet = true;
    }

    pub(super) const fn own_details(&self) -> &OwnDetails {
        &self.own_details
    }

    pub(super) const fn own_details_mut(&mut self) -> &mut OwnDetails {
        &mut self.own_details
    }

    /// Returns this node's record about itself.
    pub(super) fn own_record(&self) -> Record {
        Record {
            id: self.me,
            addr: self.addr.unwrap_or(NO_ADDR),
            incarnation: self.incarnation,
            state: State::Alive,
            role: self.role,
            version: PROTOCOL_VERSIONS.1,
            flags: self.own_flags,
            details: self.own_details.version(),
            accuser: NodeId::MIN,
            age: 0,
        }
    }

    /// Returns the current record of this node, a member or a departed member.
    pub(super) fn record(&self, now: Instant, id: NodeId) -> Option<Record> {
        if id == self.me {
            // Other members refuse a record without an address. Until it is known, only JOIN introduces this
            // node.
            return self.addr.map(|_| self.own_record());
        }

        let live = self.get(id).map(Entry::record);
        live.or_else(|| self.tombstones.get(now, id))
    }

    /// Returns the number of other members.
    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns whether the cluster is too large for a node to probe all members.
    pub(super) fn is_large(&self) -> bool {
        self.len() >= SMALL_CLUSTER
    }

    pub(super) fn contains(&self, id: NodeId) -> bool {
        self.live.contains_key(&id)
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Entry> {
        self.live.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> Option<&mut Entry> {
        self.live.get_mut(&id)
    }

    pub(super) fn member(&self, id: NodeId) -> Option<&Member> {
        self.get(id).map(Entry::member)
    }

    /// Returns a member, unless it is suspected.
    pub(super) fn alive(&self, id: NodeId) -> Option<&Member> {
        self.member(id)
            .filter(|member| member.state == MemberState::Alive)
    }

    pub(super) fn is_suspect(&self, id: NodeId) -> bool {
        self.member(id)
            .is_some_and(|member| member.state == MemberState::Suspect)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.live.values().map(Entry::member)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.live.keys().copied()
    }

    pub(super) fn at(&self, addr: SocketAddr) -> Option<NodeId> {
        let id = *self.by_addr.get(&addr)?;
        debug_assert_eq!(self.member(id).map(|member| member.addr), Some(addr));
        Some(id)
    }

    pub(super) const fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    pub(super) const fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    pub(super) const fn tombstones_mut(&mut self) -> &mut Tombstones {
        &mut self.tombstones
    }

    /// Returns a hash of the other members and their incarnations.
    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns a hash that also covers this node, and the versions of all details. It is equal on two members
    /// that have the same records.
    pub(super) fn digest(&self) -> u64 {
        let own = self.own_record();
        let records = self.live.values().map(Entry::record).chain([own]);

        // Most details never change. The complement keeps a version from cancelling out an incarnation.
        records
            .filter(|record| record.details != DetailsVersion::FIRST)
            .map(|record| member_hash(record.id, !record.details.0))
            .fold(self.hash ^ member_hash(own.id, own.incarnation.0), u64::bitxor)
    }

    /// Adds a member, and drops its tombstone.
    pub(super) fn insert(&mut self, entry: Entry) {
        let member = &entry.member;
        let id = member.id;
        debug_assert!(id != self.me && !self.contains(id));

        self.by_addr.insert(member.addr, id);
        self.hash ^= member_hash(id, member.incarnation);
        if member.role == Role::Eligible {
            self.voters.insert(id);
        }

        self.tombstones.remove(id);
        self.live.insert(id, entry);
    }

    pub(super) fn remove(&mut self, id: NodeId) -> Option<Entry> {
        let entry = self.live.remove(&id)?;
        self.unlist(entry.member.addr, id);
        self.hash ^= member_hash(id, entry.member.incarnation);
        let was_voter = self.voters.remove(&id);

        debug_assert_eq!(was_voter, entry.member.role == Role::Eligible);
        debug_assert!(self.len() > 0 || (self.hash == 0 && self.by_addr.is_empty()));
        Some(entry)
    }

    /// Updates the address index after a member has left an address.
    ///
    /// Members can share an address for a while, in which case the index points to the one that arrived last.
    fn unlist(&mut self, addr: SocketAddr, id: NodeId) {
        if self.by_addr.get(&addr) != Some(&id) {
            return;
        }

        if let Some(other) = self.live.values().find(|entry| entry.member.addr == addr) {
            self.by_addr.insert(addr, other.member.id);
        } else {
            self.by_addr.remove(&addr);
        }
    }

    pub(super) fn set_addr(&mut self, id: NodeId, addr: SocketAddr) {
        if let Some(entry) = self.live.get_mut(&id) {
            let old = core::mem::replace(&mut entry.member.addr, addr);
            self.unlist(old, id);
            self.by_addr.insert(addr, id);
        }
    }

    /// Copies the incarnation, state and accuser of a live record to its member.
    pub(super) fn set_state(&mut self, record: &Record) {
        if let Some(entry) = self.live.get_mut(&record.id) {
            let old = core::mem::replace(&mut entry.member.incarnation, record.incarnation.0);
            self.hash ^= member_hash(record.id, old) ^ member_hash(record.id, record.incarnation.0);
            entry.member.state = member_state(record.state);
            entry.accuser = record.accuser;
        }
    }
}

/// Hashes an id together with a number, such as its incarnation. Equal sets of members have equal combined
/// hashes. A collision only skips one exchange, and gossip makes up for it.
pub(super) fn member_hash(id: NodeId, number: u32) -> u64 {
    let id = u128::from_be_bytes(id.to_bytes());
    let high = scramble((id >> 64) as u64 ^ u64::from(number));
    scramble((id as u64).wrapping_add(high))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{addr, alive, id};

    fn table(me: u8, other: u8) -> MemberTable {
        let mut table = MemberTable::new(id(me), &Config::default());
        table.insert(Entry::new(&alive(other)));
        table
    }

    #[test]
    fn digests_are_equal_when_both_nodes_know_the_same() {
        let (mut a, mut b) = (table(1, 2), table(2, 1));
        assert_eq!(a.digest(), b.digest());
        a.raise_incarnation(Incarnation(4));
        assert_ne!(a.digest(), b.digest());
        b.set_state(&a.own_record());
        assert_eq!(a.digest(), b.digest());

        a.own_details_mut().latest.metadata = Bytes::from("new");
        assert!(a.own_details_mut().publish());
        assert_ne!(a.digest(), b.digest());
        let config = Config::default();
        let details = a.own_details().published(&config);
        assert!(b.get_mut(id(1)).unwrap().set_details(id(1), &details));
        assert_eq!(a.digest(), b.digest());
    }

    #[test]
    fn details_go_back_only_from_a_version_that_was_invented() {
        let details = |version, metadata| Details {
            version: DetailsVersion(version),
            name: "",
            zone: "",
            metadata,
            is_leaving: false,
        };

        for (known, from, is_replaced) in [
            (4, 1, true),
            (6, 1, false),
            (u32::MAX, 1, true),
            (u32::MAX, 2, false),
        ] {
            let mut entry = Entry::new(&alive(1));
            entry.set_details(id(2), &details(known, b"known"));
            let has_changed = entry.set_details(id(from), &details(5, b"sent"));
            assert_eq!(has_changed, is_replaced, "version {known}, from {from}");
        }
    }

    #[test]
    fn address_leads_to_earlier_member_when_later_one_has_moved_on() {
        let mut table = table(0, 1);
        table.insert(Entry::new(&alive(2)));
        table.set_addr(id(2), addr(1));
        table.set_addr(id(2), addr(3));
        assert_eq!((table.at(addr(1)), table.at(addr(3))), (Some(id(1)), Some(id(2))));
    }

    #[test]
    fn address_stays_listed_when_its_earlier_member_is_removed() {
        let mut table = table(0, 1);
        table.insert(Entry::new(&alive(2)));
        table.set_addr(id(2), addr(1));
        table.remove(id(1));
        assert_eq!((table.at(addr(1)), table.at(addr(2))), (Some(id(2)), None));
    }
}
