//! The record of a witness, as one line of text (docs/design/wire.md).

use crate::base::{Duration, GroupId, MAX_NAME, MAX_TTL, RaftId, canonical, is_shareable};
use crate::locks::key::Key;
use crate::locks::runs::{RunRecord, text};
use crate::raft::Term;
use alloc::string::String;
use core::fmt;
use core::net::SocketAddr;

/// The first word of a record. Later versions keep it, and only add fields at the end.
const FORMAT: &str = "quorate/1";
/// Maximum length of a record that is read, in bytes. The fields before `runs` have less than 600.
const MAX_LEN: usize = 4096;

/// The record that a witness stores.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct WitnessRecord {
    /// The only group that may give leases; `None` in the first record.
    pub group: Option<GroupId>,
    /// The term of the leader that wrote the record.
    pub term: Term,
    /// A random number, so that no record is written twice.
    pub nonce: u128,
    /// While this is the record, each lease ends at most this long after the record was stored. Whole milliseconds.
    pub hold: Duration,
    /// No token of the group, or of an earlier group, is higher.
    pub ceiling: u64,
    /// The name of the node that wrote the record, for people.
    pub leader: String,
    /// The `cluster_name` of that node, for people. Empty if the record has none.
    pub cluster_name: String,
    /// The address of that node, if the record has a usable one.
    pub addr: Option<SocketAddr>,
    /// The replica that may promote itself to the leader of a later term, if the group has two seats.
    pub standby: Option<RaftId>,
    /// The records of jobs, as text.
    pub(crate) runs: String,
}

impl WitnessRecord {
    /// Reads a record. Fields at the end that this version does not know are ignored. A `hold` above the limit of
    /// `max_ttl`, 300 s, counts as that limit. Returns `None` if the text is not a record.
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        if text.len() > MAX_LEN || words.next() != Some(FORMAT) {
            return None;
        }
        let optional = |name: &str| text.split(' ').find_map(|word| word.strip_prefix(name));
        let is_usable = |addr: &SocketAddr| addr.port() != 0 && is_shareable(addr.ip());
        let mut field = |name: &str| words.next()?.strip_prefix(name)?.strip_prefix('=');
        Some(Self {
            group: match field("group")? {
                "none" => None,
                group => Some(parse_group(group)?),
            },
            term: field("term")?.parse().ok()?,
            nonce: u128::from_str_radix(field("write")?, 16).ok()?,
            hold: Duration::from_millis(field("hold_ms")?.parse().ok()?).min(*MAX_TTL.end()),
            ceiling: field("ceiling")?.parse().ok()?,
            leader: Self::printable(field("leader")?),
            cluster_name: Self::printable(optional("cluster=").unwrap_or_default()),
            addr: optional("addr=")
                .and_then(|addr| addr.parse().ok())
                .map(canonical)
                .filter(is_usable),
            standby: optional("standby=").and_then(parse_replica),
            runs: optional("runs=").unwrap_or_default().into(),
        })
    }

    /// Returns the records of jobs that this record carries.
    pub fn runs(&self) -> impl Iterator<Item = (Key, RunRecord)> {
        text::parse(&self.runs)
    }

    /// Returns a name as one word of ASCII that is safe in a log.
    pub(crate) fn printable(name: &str) -> String {
        let replace = |char: char| if char.is_ascii_graphic() { char } else { '_' };
        name.chars().take(MAX_NAME).map(replace).collect()
    }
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
        if !self.cluster_name.is_empty() {
            write!(f, " cluster={}", self.cluster_name)?;
        }
        if let Some(addr) = self.addr {
            write!(f, " addr={addr}")?;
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
    use alloc::format;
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
    fn address_is_read_among_unknown_fields_and_dropped_when_unusable() {
        let known = format!("{TEXT} cluster=orders addr=[2001:db8::1]:5000");
        let record = WitnessRecord::parse(&known).unwrap();
        assert_eq!(record.to_string(), known);
        let padded = known.replace(" addr", &format!(" later={} addr", "x".repeat(3800)));
        assert_eq!(WitnessRecord::parse(&padded), Some(record));
        for addr in ["", "db:5000", "0.0.0.0:5000", "224.0.0.1:5000", "10.0.0.1:0"] {
            let record = WitnessRecord::parse(&format!("{TEXT} addr={addr}")).unwrap();
            assert_eq!(record.addr, None, "{addr}");
        }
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
