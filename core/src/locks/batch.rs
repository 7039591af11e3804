//! The content of a log entry: one or more changes. A change that resembles the one before it is written as the
//! difference (docs/design/wire.md).

use super::call::LockSpec;
use super::change::{Change, Offer};
use super::key::Key;
use super::numbers::Token;
use crate::raft::codec::MAX_DATA_BYTES;
use crate::wire::{Reader, Tagged as _, Wire};
use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};

/// Maximum number of changes in an entry. It bounds the memory that decoding takes.
const MAX_CHANGES: usize = 128;
/// Maximum number of entries in [`Decoded`].
const MAX_DECODED: usize = 256;

/// The owner's next request, which differs from the last one only in its key.
const SIMILAR_ACQUIRE: u8 = 15;
/// The owner's next request from the same call.
const NEXT_ACQUIRE: u8 = 16;
/// Another release by the same owner.
const NEXT_RELEASE: u8 = 17;

/// The changes for a leader's next entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    changes: Vec<Change>,
}

impl Batch {
    /// Adds a change, or returns it if there is no room. An empty batch has room for any change.
    pub(super) fn push(&mut self, change: Change) -> Option<Change> {
        let len = self.bytes.len();
        put(self.changes.last(), &change, &mut self.bytes);

        if self.bytes.len() > MAX_DATA_BYTES || self.changes.len() == MAX_CHANGES {
            self.bytes.truncate(len);
            return Some(change);
        }
        self.changes.push(change);
        None
    }

    pub(super) fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Empties the batch, and returns the entry's bytes and its changes.
    pub(super) fn take(&mut self) -> (Arc<[u8]>, Vec<Change>) {
        let data = Arc::from(&self.bytes[..]);
        self.bytes.clear();

        // The next entry is likely to be of the same size.
        let next = Vec::with_capacity(self.changes.len());
        (data, core::mem::replace(&mut self.changes, next))
    }
}

fn put(previous: Option<&Change>, change: &Change, out: &mut Vec<u8>) {
    match (previous, change) {
        (
            Some(Change::Acquire {
                owner: last_owner,
                request: last_request,
                lowest_open: last_lowest_open,
                spec: last_spec,
                offer: last_offer,
            }),
            Change::Acquire {
                owner,
                request,
                lowest_open,
                spec,
                offer,
            },
        ) if owner == last_owner
            && *request == last_request.after(1)
            && lowest_open == last_lowest_open
            && offer.sent_at == last_offer.sent_at =>
        {
            if spec.is_like(last_spec) && offer.lease == last_offer.lease {
                out.push(SIMILAR_ACQUIRE);
                spec.key.put(out);
            } else {
                out.push(NEXT_ACQUIRE);
                spec.put(out);
                offer.lease.put(out);
            }
        }
        (
            Some(Change::Release {
                owner: last_owner,
                token: last,
            }),
            Change::Release { owner, token },
        ) if owner == last_owner
            && let Ok(distance) = u16::try_from(token.0.wrapping_sub(last.0)) =>
        {
            (NEXT_RELEASE, distance).put(out);
        }
        _ => change.put(out),
    }
}

fn read(previous: Option<&Change>, reader: &mut Reader<'_>) -> Option<Change> {
    let tag = reader.u8()?;
    match (tag, previous) {
        (
            SIMILAR_ACQUIRE | NEXT_ACQUIRE,
            Some(&Change::Acquire {
                owner,
                request,
                lowest_open,
                ref spec,
                offer,
            }),
        ) => {
            let (spec, lease) = if tag == SIMILAR_ACQUIRE {
                (spec.with_key(Key::read(reader)?), offer.lease)
            } else {
                <(LockSpec, u32)>::read(reader)?
            };
            Some(Change::Acquire {
                owner,
                request: request.after(1),
                lowest_open,
                spec,
                offer: Offer { lease, ..offer },
            })
        }
        (NEXT_RELEASE, Some(&Change::Release { owner, token })) => {
            let token = Token(token.0.wrapping_add(u16::read(reader)?.into()));
            Some(Change::Release { owner, token })
        }
        _ => Change::read_fields(tag, reader),
    }
}

impl Change {
    /// Decodes the bytes of a log entry. `None` if they are malformed, or if any change is unknown.
    pub fn from_entry(data: &[u8]) -> Option<Vec<Self>> {
        let mut reader = Reader::new(data);

        // A change takes about 8 bytes, but the first one 30 to 80. Small vectors are much cheaper to allocate.
        let mut changes = Vec::with_capacity(1 + data.len().saturating_sub(40) / 12);
        loop {
            changes.push(read(changes.last(), &mut reader)?);
            if reader.is_empty() {
                return Some(changes);
            }
            if changes.len() == MAX_CHANGES {
                return None;
            }
        }
    }
}

/// The changes of the latest entries, so that applying them needs no second decoding.
///
/// An entry is recognised by the address of its bytes, which stay allocated while it is here.
#[derive(Clone, Debug, Default)]
pub(super) struct Decoded(VecDeque<(Arc<[u8]>, Vec<Change>)>);

impl Decoded {
    pub(super) fn insert(&mut self, data: Arc<[u8]>, changes: Vec<Change>) {
        if self.0.len() == MAX_DECODED {
            self.0.pop_front();
        }
        self.0.push_back((data, changes));
    }

    pub(super) fn get(&self, data: &[u8]) -> Option<&[Change]> {
        let (_, changes) = self.0.iter().rfind(|(known, _)| core::ptr::eq(&**known, data))?;
        Some(changes)
    }

    /// Returns the changes of a committed entry, and forgets all entries up to it. `None` if it is malformed.
    pub(super) fn take(&mut self, data: &[u8]) -> Option<Vec<Change>> {
        let Some(earlier) = self.0.iter().position(|(known, _)| core::ptr::eq(&**known, data)) else {
            return Change::from_entry(data);
        };
        let (_, changes) = self.0.drain(..=earlier).next_back()?;
        Some(changes)
    }
}

/// No decision depends on a cache, so the exhaustive search ignores it.
impl PartialEq for Decoded {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Decoded {}

impl Hash for Decoded {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
