//! Frames: an 8-bit type, a 16-bit length and a body. A datagram contains as many frames as fit.

use super::{FRAME_HEADER_LEN, Reader};
use alloc::vec::Vec;

macro_rules! kinds {
    ($($(#[$doc:meta])* pub(crate) const $name:ident: u8 = $kind:literal;)+) => {
        /// The frame types. A new type takes a free number next to related types. Frames of an unknown type
        /// are skipped and counted.
        pub(crate) mod kind {
            $($(#[$doc])* pub(crate) const $name: u8 = $kind;)+
        }

        /// Numbers and names of all frame types.
        #[cfg(feature = "simulation")]
        pub const FRAME_KINDS: &[(u8, &str)] = &[$(($kind, stringify!($name)),)+];
    };
}

kinds! {
    pub(crate) const JOIN: u8 = 0x01;
    pub(crate) const LEAVE: u8 = 0x02;
    pub(crate) const HEARTBEAT: u8 = 0x03;
    pub(crate) const LEAVE_ACK: u8 = 0x04;
    pub(crate) const PROBE_REQUEST: u8 = 0x05;
    pub(crate) const PROBE_RESULT: u8 = 0x06;
    pub(crate) const GOSSIP: u8 = 0x07;
    pub(crate) const DIGEST: u8 = 0x08;
    pub(crate) const DIGEST_ACK: u8 = 0x09;
    pub(crate) const DETAILS_REQUEST: u8 = 0x0a;
    pub(crate) const DETAILS: u8 = 0x0b;

    pub(crate) const DATA: u8 = 0x10;
    pub(crate) const ACK: u8 = 0x11;
    pub(crate) const OPEN: u8 = 0x12;
    pub(crate) const OPENED: u8 = 0x13;
    pub(crate) const STALE: u8 = 0x14;
    pub(crate) const SKIP: u8 = 0x15;
    pub(crate) const REFUSED: u8 = 0x16;
    pub(crate) const LOST: u8 = 0x17;
    pub(crate) const REQUEST: u8 = 0x20;
    pub(crate) const RESPONSE: u8 = 0x21;
    pub(crate) const CANCEL_REQUEST: u8 = 0x22;
    pub(crate) const LEAVE_NOTICE: u8 = 0x23;
    pub(crate) const SUBSCRIBE: u8 = 0x24;
    pub(crate) const VALUE: u8 = 0x25;
    pub(crate) const SHARED_VALUE: u8 = 0x26;
    pub(crate) const MARK: u8 = 0x27;

    // Frames of consensus and locks.
    pub(crate) const BOOTSTRAP_REQUEST: u8 = 0x40;
    pub(crate) const BOOTSTRAP_VOTE: u8 = 0x41;
    pub(crate) const PRE_VOTE: u8 = 0x42;
    pub(crate) const PRE_VOTE_REPLY: u8 = 0x43;
    pub(crate) const REQUEST_VOTE: u8 = 0x44;
    pub(crate) const VOTE: u8 = 0x45;
    pub(crate) const APPEND: u8 = 0x46;
    pub(crate) const APPEND_REPLY: u8 = 0x47;
    pub(crate) const SNAPSHOT: u8 = 0x48;
    pub(crate) const SNAPSHOT_REPLY: u8 = 0x49;
    pub(crate) const TIMEOUT_NOW: u8 = 0x4a;
    pub(crate) const ANNOUNCEMENT: u8 = 0x4b;
    pub(crate) const KEPT: u8 = 0x4c;
    pub(crate) const MANDATE: u8 = 0x4d;
    pub(crate) const LOCK_CALL: u8 = 0x4e;
    pub(crate) const LOCK_REPLY: u8 = 0x4f;
    pub(crate) const RELAY: u8 = 0x50;
    pub(crate) const RELAYED: u8 = 0x51;

    // Frames of the session layer.
    pub(crate) const REKEY_M1: u8 = 0x60;
    pub(crate) const REKEY_M2: u8 = 0x61;
    pub(crate) const CLOSE: u8 = 0x62;
    pub(crate) const REJECT: u8 = 0x63;
    pub(crate) const PATH_CHALLENGE: u8 = 0x64;
    pub(crate) const PATH_RESPONSE: u8 = 0x65;
    pub(crate) const KEEPALIVE: u8 = 0x66;
}

/// One frame of a decrypted datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) body: &'a [u8],
}

/// Iterates over the frames of a decrypted datagram. If a frame runs past the end, iteration stops and
/// `malformed` is set.
#[derive(Clone, Debug)]
pub(crate) struct Frames<'a> {
    reader: Reader<'a>,
    malformed: bool,
}

impl<'a> Frames<'a> {
    pub(crate) const fn new(opened: &'a [u8]) -> Self {
        Self {
            reader: Reader::new(opened),
            malformed: false,
        }
    }

    pub(crate) const fn malformed(&self) -> bool {
        self.malformed
    }

    fn read_frame(&mut self) -> Option<Frame<'a>> {
        let kind = self.reader.u8()?;
        let body = self.reader.long_bytes()?;
        Some(Frame { kind, body })
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Frame<'a>;

    fn next(&mut self) -> Option<Frame<'a>> {
        if self.malformed || self.reader.is_empty() {
            return None;
        }

        let frame = self.read_frame();
        self.malformed = frame.is_none();
        frame
    }
}

/// Appends frames to a datagram, up to its maximum size.
#[derive(Debug)]
pub(crate) struct FrameWriter<'a> {
    buf: &'a mut Vec<u8>,
    /// Maximum length of `buf`.
    limit: usize,
}

impl<'a> FrameWriter<'a> {
    pub(crate) const fn new(buf: &'a mut Vec<u8>, limit: usize) -> Self {
        Self { buf, limit }
    }

    /// Returns the maximum length of the next body, or `None` if not even an empty frame fits.
    pub(crate) fn room(&self) -> Option<usize> {
        self.limit.checked_sub(self.buf.len() + FRAME_HEADER_LEN)
    }

    /// Appends one frame, calling `write` to append its body. If the frame does not fit, rolls it back and
    /// returns `false`.
    pub(crate) fn frame(&mut self, kind: u8, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        let start = self.buf.len();
        put_frame(self.buf, kind, write);
        if self.buf.len() > self.limit {
            self.buf.truncate(start);
            return false;
        }
        true
    }

    /// Appends an encoded frame, header included. Returns `false` if it does not fit.
    pub(crate) fn encoded(&mut self, frame: &[u8]) -> bool {
        let fits = self.buf.len() + frame.len() <= self.limit;
        if fits {
            self.buf.extend_from_slice(frame);
        }
        fits
    }
}

/// Appends one frame to `buf`.
pub(crate) fn put_frame(buf: &mut Vec<u8>, kind: u8, write: impl FnOnce(&mut Vec<u8>)) {
    buf.extend_from_slice(&[kind, 0, 0]);
    let start = buf.len();
    write(buf);

    // Fill in the length. Bodies are far shorter than 64 KiB, and a longer one would not fit in a datagram,
    // so the caller would remove it anyway.
    let len = u16::try_from(buf.len() - start).unwrap_or(u16::MAX);
    buf[start - 2..start].copy_from_slice(&len.to_be_bytes());
}
