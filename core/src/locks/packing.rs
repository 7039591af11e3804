//! Joins the acquires of one pass into few calls, and splits them again at the leader.

use super::call::{LockCall, LockSpec};
use super::key::Key;
use super::limits::MAX_LIST;
use crate::wire::{Output, Reader, Wire};
use alloc::vec::Vec;
use core::iter::Peekable;

/// Maximum size of the specs in one call. They then fit into a relayed frame, and usually into one log entry.
const MAX_BYTES: usize = 900;

impl LockCall {
    /// Joins this call with the following ones, as far as they are acquires with consecutive numbers.
    pub(crate) fn join(self, later: &mut Peekable<impl Iterator<Item = Self>>) -> Self {
        let (sent_at, first, lowest_open, spec) = match self {
            Self::Acquire {
                sent_at,
                request,
                lowest_open,
                spec,
            } if matches!(later.peek(), Some(Self::Acquire { .. })) => (sent_at, request, lowest_open, spec),
            other => return other,
        };

        let mut bytes = spec.wire_len();
        let mut specs = Vec::with_capacity(MAX_LIST.min(1 + later.size_hint().0));
        specs.push(spec);
        while let Some(Self::Acquire {
            sent_at: next_sent_at,
            request,
            lowest_open: next_lowest_open,
            spec,
        }) = later.peek()
        {
            put_spec(specs.last(), spec, &mut bytes);
            let is_next = (*next_sent_at, *request, *next_lowest_open)
                == (sent_at, first.after(specs.len() as u64), lowest_open);
            if !is_next || bytes > MAX_BYTES || specs.len() == MAX_LIST {
                break;
            }

            if let Some(Self::Acquire { spec, .. }) = later.next() {
                specs.push(spec);
            }
        }
        Self::Acquires {
            sent_at,
            first,
            lowest_open,
            specs,
        }
    }

    /// Returns the acquires that were joined into this call.
    pub fn parts(&self) -> Option<impl Iterator<Item = Self>> {
        let Self::Acquires {
            sent_at,
            first,
            lowest_open,
            ref specs,
        } = *self
        else {
            return None;
        };
        Some((0..).zip(specs).map(move |(place, spec)| Self::Acquire {
            sent_at,
            request: first.after(place),
            lowest_open,
            spec: spec.clone(),
        }))
    }
}

/// Writes whether only the key differs from the previous spec, and then the key or the whole spec.
fn put_spec(previous: Option<&LockSpec>, spec: &LockSpec, out: &mut impl Output) {
    let is_similar = previous.is_some_and(|previous| spec.is_like(previous));
    is_similar.put(out);
    if is_similar {
        spec.key.put(out);
    } else {
        spec.put(out);
    }
}

/// An 8-bit count, followed by at most [`MAX_LIST`] specs.
pub(super) mod specs {
    use super::*;

    pub(crate) fn put(specs: &[LockSpec], out: &mut impl Output) {
        (specs.len() as u8).put(out);
        let mut previous = None;
        for spec in specs {
            put_spec(previous.replace(spec), spec, out);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Vec<LockSpec>> {
        let count = usize::from(reader.u8()?);
        if count > MAX_LIST {
            return None;
        }

        let mut specs: Vec<LockSpec> = Vec::with_capacity(count);
        for _ in 0..count {
            let is_similar = bool::read(reader)?;
            let spec = if is_similar {
                specs.last()?.with_key(Key::read(reader)?)
            } else {
                // A value has only one encoding.
                LockSpec::read(reader).filter(|spec| !specs.last().is_some_and(|last| spec.is_like(last)))?
            };
            specs.push(spec);
        }
        Some(specs)
    }
}
