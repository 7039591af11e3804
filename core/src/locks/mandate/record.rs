//! The witness record, encoded as one line of text (docs/design/wire.md).

use super::migration;
use crate::base::{Duration, GroupId, NodeId, RaftId, RecordVersion, WallTime, canonical, is_shareable};
use crate::config::{Config, MAX_CLUSTER_SIZE, MAX_NAME, MAX_TTL};
use crate::locks::key::Key;
use crate::locks::runs::{RunRecord, text};
use crate::raft::Term;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;

/// The first word of a record. Later versions keep it, and only add fields at the end.
const FORMAT: &str = "quorate/1";
/// Maximum length of a record that is read, in bytes.
const MAX_LEN: usize = 8192;
/// Maximum number of addresses that a writer lists for itself.
pub(crate) const MAX_WRITER_ADDRS: usize = 4;
/// Maximum number of entries in the list of seats.
const MAX_SEATS: usize = MAX_WRITER_ADDRS + MAX_CLUSTER_SIZE as usize - 1;

/// The record that a witness stores.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct WitnessRecord {
    /// The only group that may grant leases, or `None` in the first record.
    pub group: Option<GroupId>,
    /// The term of the coordinator that wrote the record.
    pub term: Term,
    /// A random number, so that no record is written twice.
    pub nonce: u128,
    /// A sequence number, higher than that of any of the group's writes that the writer knew of. 0 if the
    /// record has none.
    pub number: u64,
    /// As long as this record is current, every lease expires at most this long after the record was stored.
    /// Always a whole number of milliseconds.
    pub hold: Duration,
    /// An upper bound on the tokens of this group and all earlier ones.
    pub ceiling: u64,
    /// The name of the node that wrote the record, for human readers.
    pub leader: String,
    /// The `cluster_name` of that node, for human readers. Empty if the record has none.
    pub cluster_name: String,
    /// The processes that have a seat, with their addresses. The writer comes first, with up to four
    /// addresses.
    pub seats: Vec<(NodeId, SocketAddr)>,
    /// The replica that may promote itself to coordinator in a later term, if the group has two seats.
    pub standby: Option<RaftId>,
    /// The job records, encoded as text.
    pub(crate) runs: String,
    /// Whether the witness has marked the record as moved, because it may have lost later writes in a
    /// failover. Nodes never write this mark.
    pub is_moved: bool,
    /// Whether the stored text has tokens above 2^53, which [`parse`](Self::parse) has reset.
    pub(crate) had_old_tokens: bool,
}

impl WitnessRecord {
    /// Parses a record. Trailing fields that this version does not know are ignored. A `hold` above 300 s,
    /// the limit for `max_ttl`, is clamped to that limit. Returns `None` if the text is not a record.
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        if text.len() > MAX_LEN || words.next() != Some(FORMAT) {
            return None;
        }

        // Optional fields can be anywhere in the line, whereas required ones come first, in a fixed order.
        let optional = |name: &str| text.split(' ').find_map(|word| word.strip_prefix(name));
        let seats = optional("seats=").unwrap_or_default().split(',');
        let mut field = |name: &str| words.next()?.strip_prefix(name)?.strip_prefix('=');

        let mut record = Self {
            group: match field("group")? {
                "none" => None,
                group => Some(parse_group(group)?),
            },
            term: field("term")?.parse().ok()?,
            nonce: u128::from_str_radix(field("write")?, 16).ok()?,
            number: optional("number=")
                .and_then(|number| number.parse().ok())
                .unwrap_or(0),
            hold: Duration::from_millis(field("hold_ms")?.parse().ok()?).min(*MAX_TTL.end()),
            ceiling: field("ceiling")?.parse().ok()?,
            leader: Self::printable(field("leader")?),
            cluster_name: Self::printable(optional("cluster=").unwrap_or_default()),
            seats: seats.filter_map(parse_seat).take(MAX_SEATS).collect(),
            standby: optional("standby=").and_then(parse_replica),
            runs: optional("runs=").unwrap_or_default().into(),
            is_moved: optional("moved=").is_some(),
            had_old_tokens: false,
        };
        migration::reset_old_tokens(&mut record);
        Some(record)
    }

    /// Returns the job records that this record carries.
    pub fn runs(&self) -> impl Iterator<Item = (Key, RunRecord)> {
        text::parse(&self.runs)
    }

    /// Returns the latest run that did not fit into this record or an earlier one.
    pub fn forgotten(&self) -> Option<WallTime> {
        text::parse_mark(&self.runs)
    }

    /// Returns the name and the addresses of the node that wrote the record, for human readers.
    pub fn writer(&self) -> String {
        let mut text = format!("{:?}", self.leader);
        let Some(&(writer, _)) = self.seats.first() else {
            return text;
        };

        let own_seats = self.seats.iter().filter(|&&(node, _)| node == writer);
        for (index, (_, addr)) in own_seats.enumerate() {
            let separator = if index == 0 { "at" } else { "or" };
            text += &format!(" {separator} {addr}");
        }
        text
    }

    /// Returns whether the record has no group, or is a release.
    pub const fn is_vacant(&self) -> bool {
        self.group.is_none() || self.hold.is_zero()
    }

    pub(crate) fn version(&self) -> RecordVersion {
        RecordVersion::new(self.group, self.number)
    }

    pub(crate) fn lists(&self, node: NodeId) -> bool {
        self.seats.iter().any(|&(seat, _)| seat == node)
    }

    /// Returns the `cluster_name` of the writer, if it differs from the name in these settings.
    pub(crate) fn other_cluster(&self, config: &Config) -> Option<&str> {
        let name = self.cluster_name.as_str();
        if name.is_empty() || name == Self::printable(&config.cluster_name) {
            return None;
        }
        Some(name)
    }

    /// Returns a name as a single ASCII word that is safe to log.
    pub(crate) fn printable(name: &str) -> String {
        let replace = |char: char| if char.is_ascii_graphic() { char } else { '_' };
        name.chars().take(MAX_NAME).map(replace).collect()
    }
}

fn parse_seat(text: &str) -> Option<(NodeId, SocketAddr)> {
    let (node, addr) = text.split_once('@')?;
    let addr = canonical(addr.parse().ok()?);
    if addr.port() == 0 || !is_shareable(addr.ip()) {
        return None;
    }
    Some((node.parse().ok()?, addr))
}

fn parse_replica(text: &str) -> Option<RaftId> {
    let (node, generation) = text.split_once('.')?;
    Some(RaftId {
        node: node.parse().ok()?,
        generation: generation.parse().ok()?,
    })
}

fn parse_group(text: &str) -> Option<GroupId> {
    let (creator, attempt) = text.split_once('/')?;
    Some(GroupId {
        creator: parse_replica(creator)?,
        attempt: attempt.parse().ok()?,
    })
}

impl fmt::Display for WitnessRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group {
            Some(group) => write!(f, "{FORMAT} group={group}")?,
            None => write!(f, "{FORMAT} group=none")?,
        }
        write!(
            f,
            " term={} write={:032x} hold_ms={} ceiling={} leader={}",
            self.term,
            self.nonce,
            self.hold.as_millis(),
            self.ceiling,
            self.leader
        )?;

        // The remaining fields are optional, and left out when they are empty.
        if !self.cluster_name.is_empty() {
            write!(f, " cluster={}", self.cluster_name)?;
        }
        if self.number > 0 {
            write!(f, " number={}", self.number)?;
        }
        for (index, (node, addr)) in self.seats.iter().enumerate() {
            let start = if index == 0 { " seats=" } else { "," };
            write!(f, "{start}{node}@{addr}")?;
        }
        if let Some(standby) = self.standby {
            write!(f, " standby={standby}")?;
        }
        if !self.runs.is_empty() {
            write!(f, " runs={}", self.runs)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    const TEXT: &str = "quorate/1 group=01010101010101010101010101010101.2/3 term=4 \
        write=000000000000000000000000000000ff hold_ms=30000 ceiling=5000 leader=orders-0";

    #[test]
    fn record_round_trips_and_may_grow_at_its_end() {
        let record = WitnessRecord::parse(TEXT).unwrap();
        assert_eq!(record.to_string(), TEXT);
        assert_eq!((record.term, record.nonce, record.ceiling), (4, 255, 5000));
        assert_eq!(WitnessRecord::parse(&format!("{TEXT} later=1")), Some(record));
    }

    #[test]
    fn seats_are_read_among_unknown_fields_and_dropped_when_unusable() {
        let id = "02".repeat(16);
        let known = format!("{TEXT} cluster=orders number=7 seats={id}@[2001:db8::1]:5000,{id}@10.0.0.1:1");
        let record = WitnessRecord::parse(&known).unwrap();
        assert_eq!((record.to_string(), record.number), (known.clone(), 7));
        assert_eq!(
            record.writer(),
            "\"orders-0\" at [2001:db8::1]:5000 or 10.0.0.1:1"
        );
        let padded = known.replace(" seats", &format!(" later={} seats", "x".repeat(7800)));
        assert_eq!(WitnessRecord::parse(&padded), Some(record));
        for addr in ["", "db:5000", "0.0.0.0:5000", "224.0.0.1:5000", "10.0.0.1:0"] {
            let record = WitnessRecord::parse(&format!("{TEXT} seats={id}@{addr}")).unwrap();
            assert_eq!(record.seats, [], "{addr}");
        }
        let many = format!("{TEXT} seats={}", format!("{id}@10.0.0.1:1,").repeat(100));
        assert_eq!(WitnessRecord::parse(&many).unwrap().seats.len(), MAX_SEATS);
    }

    /// A record that is too long could never be replaced.
    #[test]
    fn longest_record_is_read() {
        let replica = RaftId {
            node: NodeId::from_bytes([255; 16]),
            generation: u32::MAX,
        };
        let addr = "[2001:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535";
        let longest = WitnessRecord {
            group: Some(GroupId {
                creator: replica,
                attempt: u64::MAX,
            }),
            term: Term::MAX,
            nonce: u128::MAX,
            number: u64::MAX,
            hold: *MAX_TTL.end(),
            ceiling: u64::MAX,
            leader: "x".repeat(MAX_NAME),
            cluster_name: "x".repeat(MAX_NAME),
            seats: [(replica.node, addr.parse().unwrap()); MAX_SEATS].into(),
            standby: Some(replica),
            runs: "x".repeat(text::ROOM + ",ffffffffffff.fffff;".len()),
            is_moved: false,
            had_old_tokens: false,
        };

        // A witness may add 256 bytes to mark the record.
        let read = WitnessRecord::parse(&format!("{longest}{:x<256}", " moved=")).unwrap();
        assert_eq!((read.seats.len(), read.runs), (MAX_SEATS, longest.runs));
    }

    #[test]
    fn standby_round_trips_and_is_dropped_when_malformed() {
        let named = format!("{TEXT} standby={}.7", "02".repeat(16));
        let record = WitnessRecord::parse(&named).unwrap();
        assert_eq!(record.standby.map(|standby| standby.generation), Some(7));
        assert_eq!(record.to_string(), named);
        assert_eq!(
            WitnessRecord::parse(&named.replace(".7", "")).unwrap().standby,
            None
        );
    }

    #[test]
    fn mark_is_read_but_never_written() {
        assert!(
            !WitnessRecord::parse(&TEXT.replace("orders-0", "moved=1"))
                .unwrap()
                .is_moved
        );

        let record = WitnessRecord::parse(&format!("{TEXT} origin=1/2 moved=3/4")).unwrap();
        assert!(record.is_moved);
        assert_eq!(record.to_string(), TEXT);
    }

    #[test]
    fn text_is_refused_when_a_field_is_missing_or_malformed() {
        let before_leader = TEXT.find("leader=").unwrap() + 6;
        for cut in 0..=before_leader {
            assert_eq!(WitnessRecord::parse(&TEXT[..cut]), None, "{cut}");
        }
        for (good, bad) in [("/1", "/2"), ("=4", "=-4"), ("ff", "fg"), (".2/", "./")] {
            assert_eq!(WitnessRecord::parse(&TEXT.replacen(good, bad, 1)), None, "{bad}");
        }
        assert_eq!(
            WitnessRecord::parse(&format!("{TEXT}{}", " ".repeat(MAX_LEN))),
            None
        );
    }

    #[test]
    fn absurd_hold_and_name_are_bounded() {
        let text = TEXT
            .replace("30000", "99999999999")
            .replace("orders-0", "a\nb\u{1b}");
        let record = WitnessRecord::parse(&text).unwrap();
        assert_eq!((record.hold, &*record.leader), (Duration::from_secs(300), "a_b_"));
    }
}
