//! The details of a process: its name, zone and metadata, and whether it is leaving.
//!
//! A record has only the version of the details that its sender has. A node that sees a newer version fetches it
//! from that sender, and then gossips the record in turn.

use super::scope::{Scope, Timer};
use super::table::Entry;
use crate::base::{Backoff, Duration, Instant, NodeId, Timers};
use crate::config::{Config, MAX_METADATA, MAX_NAME};
use crate::context::BadFrame;
use crate::wire::{FRAME_HEADER_LEN, MAX_FRAME_BODY, Reader, Wire as _, kind, wire};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;

/// Maximum number of members per request. Bounds the answer to about 11 KB.
const PER_REQUEST: usize = 16;
/// Maximum number of members requested in one pass.
const PER_PASS: usize = 64;
/// Minimum time between two passes.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a member's details are requested again. It doubles with each request, up to 16 s.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(16));
/// The first attempt that goes to the member itself. Earlier attempts go to whoever sent its record: at
/// startup, a thousand members all asking each other would open a million sessions.
const FIRST_DIRECT: u8 = 5;
/// How many versions a frame can fall behind on its way. A process publishes five a second at most, by default.
const MAX_OVERTAKEN: u32 = 10_000;

/// The version of a process's details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DetailsVersion(pub(super) u32);

wire! { struct DetailsVersion { 0 } }

impl DetailsVersion {
    pub(super) const NONE: Self = Self(0);
    /// The version with which a process starts.
    pub(super) const FIRST: Self = Self(1);

    /// Returns whether this version, which a process has sent about itself, replaces `known`. It does unless it
    /// was overtaken. A much higher one is an invention of another member.
    pub(super) const fn corrects(self, known: Self) -> bool {
        self.0 >= known.0 || known.0 - self.0 > MAX_OVERTAKEN
    }
}

/// The part of this node's details that can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Presence {
    pub(super) metadata: Bytes,
    pub(super) is_leaving: bool,
}

/// This node's details. Each gossip round publishes the latest change, which limits the rate of versions.
#[derive(Debug)]
pub(super) struct OwnDetails {
    version: DetailsVersion,
    published: Presence,
    pub(super) latest: Presence,
}

impl OwnDetails {
    pub(super) fn new(config: &Config) -> Self {
        let first = Presence {
            metadata: Bytes::copy_from_slice(&config.metadata),
            is_leaving: false,
        };
        Self {
            version: DetailsVersion::FIRST,
            published: first.clone(),
            latest: first,
        }
    }

    pub(super) const fn version(&self) -> DetailsVersion {
        self.version
    }

    /// Gives the latest change a version. Returns whether there was one.
    pub(super) fn publish(&mut self) -> bool {
        let has_changed = self.published != self.latest;
        if has_changed {
            self.published.clone_from(&self.latest);
            self.version.0 = self.version.0.saturating_add(1);
        }
        has_changed
    }

    pub(super) fn published<'a>(&'a self, config: &'a Config) -> Details<'a> {
        Details {
            version: self.version,
            name: &config.name,
            zone: &config.zone,
            metadata: &self.published.metadata,
            is_leaving: self.published.is_leaving,
        }
    }
}

/// One version of a process's details. In a frame, other fields may lie between the version and the name.
pub(super) struct Details<'a> {
    pub(super) version: DetailsVersion,
    pub(super) name: &'a str,
    pub(super) zone: &'a str,
    pub(super) metadata: &'a [u8],
    pub(super) is_leaving: bool,
}

impl<'a> Details<'a> {
    pub(super) fn read(reader: &mut Reader<'a>, version: DetailsVersion) -> Option<Self> {
        let name = core::str::from_utf8(reader.short_bytes()?).ok()?;
        let zone = core::str::from_utf8(reader.short_bytes()?).ok()?;
        let metadata = reader.long_bytes()?;
        let is_leaving = bool::read(reader)?;
        if name.len() > MAX_NAME || zone.len() > MAX_NAME || metadata.len() > MAX_METADATA {
            return None;
        }

        Some(Self {
            version,
            name,
            zone,
            metadata,
            is_leaving,
        })
    }

    /// Writes all but the version.
    pub(super) fn put(&self, buf: &mut Vec<u8>) {
        // Config validation and `read` enforce these limits.
        debug_assert!(self.name.len() <= MAX_NAME && self.zone.len() <= MAX_NAME);
        debug_assert!(self.metadata.len() <= MAX_METADATA);

        for text in [self.name, self.zone] {
            buf.push(text.len() as u8);
            buf.extend_from_slice(text.as_bytes());
        }
        (self.metadata.len() as u16).put(buf);
        buf.extend_from_slice(self.metadata);
        self.is_leaving.put(buf);
    }
}

/// Answers a DETAILS_REQUEST.
pub(super) fn handle_request(cx: &mut Scope<'_>, from: NodeId, body: &[u8]) -> Result<(), BadFrame> {
    let mut reader = Reader::new(body);
    let count = usize::from(reader.u8().ok_or(BadFrame)?);

    let mut frame = Vec::with_capacity(MAX_FRAME_BODY);
    for _ in 0..count.min(PER_REQUEST) {
        let id = reader.node_id().ok_or(BadFrame)?;
        let details = if id == cx.table.me() {
            Some(cx.table.own_details().published(cx.config))
        } else {
            cx.table.get(id).and_then(Entry::details)
        };
        let Some(details) = details else {
            continue;
        };

        let start = frame.len();
        (id, details.version).put(&mut frame);
        details.put(&mut frame);
        if frame.len() > MAX_FRAME_BODY - FRAME_HEADER_LEN {
            // An entry has at most 665 bytes, so the earlier entries fit into this frame and this one fits
            // into the next.
            cx.send(from, kind::DETAILS, |buf| buf.extend(frame.drain(..start)));
        }
    }

    if !frame.is_empty() {
        cx.send(from, kind::DETAILS, |buf| buf.extend_from_slice(&frame));
    }
    Ok(())
}

#[derive(Debug)]
struct Missing {
    /// The member that sent the record.
    source: NodeId,
    /// Number of requests so far.
    tries: u8,
}

/// Members whose details are needed.
#[derive(Debug, Default)]
pub(super) struct MissingDetails {
    by_id: BTreeMap<NodeId, Missing>,
    /// Time of the next request for each member.
    due: Timers<NodeId>,
    /// The earliest time for the next pass.
    next_pass: Instant,
}

impl MissingDetails {
    /// Asks `source`, which has just sent a member's record, for the details if they are outdated here.
    ///
    /// Each copy of the record starts over, so gossip makes up for a lost request sooner than the retry does.
    pub(super) fn request(&mut self, cx: &mut Scope<'_>, id: NodeId, source: NodeId) {
        if cx.table.get(id).is_some_and(Entry::lacks_details) {
            self.by_id.insert(id, Missing { source, tries: 0 });
            self.due.set(id, cx.now);
            cx.timers.set(Timer::Details, cx.now.max(self.next_pass));
        }
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.by_id.remove(&id);
        self.due.clear(id);
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Sends the requests that are due.
    pub(super) fn handle_timeout(&mut self, cx: &mut Scope<'_>) {
        self.next_pass = cx.now + PASS_INTERVAL;

        // Group the wanted members by the peer that will be asked about them.
        let mut batches: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for _ in 0..PER_PASS {
            let Some(id) = self.due.pop_due(cx.now) else { break };
            debug_assert!(cx.table.get(id).is_some_and(Entry::lacks_details));
            let Some(Missing { source, tries }) = self.by_id.get_mut(&id) else {
                continue;
            };

            self.due.set(id, cx.now + RETRY.delay_after(u32::from(*tries)));
            *tries = tries.saturating_add(1);

            let to = if *tries < FIRST_DIRECT { *source } else { id };
            batches.entry(to).or_default().push(id);
        }
        debug_assert_eq!(self.by_id.len(), self.due.len());

        for (to, ids) in batches {
            for ids in ids.chunks(PER_REQUEST) {
                cx.send(to, kind::DETAILS_REQUEST, |buf| {
                    buf.push(ids.len() as u8);
                    for id in ids {
                        id.put(buf);
                    }
                });
            }
        }

        if let Some(at) = self.due.next() {
            cx.timers.set(Timer::Details, at.max(self.next_pass));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::tests::{Bench, id, secs};

    #[test]
    fn zone_is_refused_when_too_long_or_not_utf8() {
        for (zone, is_valid) in [(&[b'z'; 64][..], true), (&[b'z'; 65], false), (&[0xff], false)] {
            let body = [&[0, zone.len() as u8], zone, &[0, 0, 0]].concat();
            let details = Details::read(&mut Reader::new(&body), DetailsVersion::FIRST);
            assert_eq!(details.is_some(), is_valid, "{zone:?}");
        }
    }

    #[test]
    fn member_itself_is_asked_when_source_does_not_answer() {
        let mut bench = Bench::with_members(2);
        let mut missing = MissingDetails::default();
        bench.call(|cx| missing.request(cx, id(2), id(1)));
        for asked in [1, 1, 1, 1, 2] {
            bench.advance(secs(16));
            bench.call(|cx| missing.handle_timeout(cx));
            let request = (1_u8, id(2)).encode();
            assert_eq!(bench.take_frames(kind::DETAILS_REQUEST), [(id(asked), request)]);
        }
    }
}
