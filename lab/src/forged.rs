//! Copies of real frames with one number replaced, as a faulty member could send them.
//!
//! The number is replaced as a decoder reads it, so every decoded number can be forged without maintaining a
//! list of fields. The shipped code has no such hooks. In the mutated copy of the source, this module is part
//! of the core, and the edits in `mutants/forged.toml` call it.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "only the copy of the core calls the hooks"
)]

use crate::NodeId;
use std::cell::{Cell, RefCell};
use std::vec::Vec;

/// A frame that a node received from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedFrame {
    /// The receiving node.
    pub by: NodeId,
    /// The sending peer.
    pub from: NodeId,
    /// The frame type.
    pub kind: u8,
    /// All numbers and ids that were read from the frame, in order.
    pub numbers: Vec<Vec<u8>>,
}

/// A copy of a frame with one number replaced. The node receives it just before the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForgedFrame {
    /// The original frame's position among all frames that this thread's nodes receive.
    pub place: usize,
    /// The apparent sender of the copy.
    pub from: NodeId,
    /// The number's position among those read from the frame, and its new value. A narrower number takes the
    /// value's low bytes, and an id repeats the value. With `None`, no copy is made, but [`is_forged`] still
    /// reports whether the position was reached.
    pub change: Option<(usize, u64)>,
}

std::thread_local! {
    static PLAN: Cell<Option<ForgedFrame>> = const { Cell::new(None) };
    /// Number of frames received so far.
    static RECEIVED: Cell<usize> = const { Cell::new(0) };
    /// How many numbers to read before the one that is replaced, and the new value.
    static REPLACE: Cell<Option<(usize, u64)>> = const { Cell::new(None) };
    /// Whether the current frame is being recorded.
    static RECORDS: Cell<bool> = const { Cell::new(false) };
    static RECORD: RefCell<Option<Vec<ReceivedFrame>>> = const { RefCell::new(None) };
}

/// Sets the frame to forge, and resets the count of received frames.
pub fn forge(frame: Option<ForgedFrame>) {
    RECEIVED.set(0);
    REPLACE.set(None);
    PLAN.set(frame);
}

/// Returns whether the planned frame was reached.
pub fn is_forged() -> bool {
    PLAN.get().is_some_and(|plan| plan.place < RECEIVED.get())
}

/// Starts recording all frames that this thread's nodes receive.
pub fn record_frames() {
    RECORD.set(Some(Vec::new()));
}

/// Stops recording, and returns the recorded frames.
pub fn recorded_frames() -> Vec<ReceivedFrame> {
    RECORD.take().unwrap_or_default()
}

/// Counts and records a frame before it is decoded. If it is the one to forge, returns the apparent sender of
/// the copy.
pub(crate) fn forger(by: NodeId, from: NodeId, kind: u8) -> Option<NodeId> {
    let place = RECEIVED.replace(RECEIVED.get() + 1);
    RECORD.with_borrow_mut(|record| {
        RECORDS.set(record.is_some());
        if let Some(frames) = record {
            frames.push(ReceivedFrame {
                by,
                from,
                kind,
                numbers: Vec::new(),
            });
        }
    });
    let plan = PLAN.get().filter(|plan| plan.place == place)?;
    REPLACE.set(Some(plan.change?));
    Some(plan.from)
}

/// Stops replacing and recording once a frame has been decoded.
pub(crate) fn end_frame() {
    REPLACE.set(None);
    RECORDS.set(false);
}

/// Returns the number that was read, or its replacement.
#[inline]
pub(crate) fn number<const N: usize>(read: [u8; N]) -> [u8; N] {
    if REPLACE.get().is_some() || RECORDS.get() {
        replace_and_record(read)
    } else {
        read
    }
}

#[cold]
fn replace_and_record<const N: usize>(mut read: [u8; N]) -> [u8; N] {
    match REPLACE.get() {
        None => {}
        Some((0, value)) => {
            REPLACE.set(None);

            // Align the low-order bytes, and repeat the value if the number is wider.
            let value = value.to_be_bytes();
            let new_bytes = value.iter().rev().cycle();
            for (byte, &new) in read.iter_mut().rev().zip(new_bytes) {
                *byte = new;
            }
        }
        Some((before, value)) => REPLACE.set(Some((before - 1, value))),
    }

    if RECORDS.get() {
        RECORD.with_borrow_mut(|record| {
            if let Some(frame) = record.as_mut().and_then(|frames| frames.last_mut()) {
                frame.numbers.push(read.to_vec());
            }
        });
    }
    read
}
