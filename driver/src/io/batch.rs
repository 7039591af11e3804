//! Outgoing datagrams, grouped so that one system call can send many.

use quorate_core::{Path, TransmitError};
use std::net::SocketAddr;

/// Maximum number of datagrams in a batch.
const MAX_DATAGRAMS: usize = 64;
/// Maximum number of runs in a batch. Their buffers are kept, so this also bounds their memory (64 x 1,200
/// bytes each).
const MAX_RUNS: usize = 16;
/// Maximum length of a run in bytes. The system treats a run as one datagram until it splits it, so a run
/// must fit into a UDP datagram over IPv6.
const MAX_RUN_BYTES: usize = 65_535 - 40 - 8;

/// A batch of datagrams to send.
///
/// Datagrams on the same path stay in order. Those of equal length are stored contiguously, as GSO requires.
#[derive(Debug, Default)]
pub struct SendBatch {
    /// The first `len` runs are in use. The others keep their buffers for reuse.
    runs: Vec<Buffer>,
    len: usize,
    /// Index of the first run that is not completely sent.
    front: usize,
    /// The number of datagrams added since the batch was last cleared.
    datagrams: usize,
    /// Whether [`SendBatch::front`] returns only one datagram at a time.
    is_offload_forbidden: bool,
    failures: Vec<(SocketAddr, TransmitError)>,
}

/// The storage behind a [`Run`].
#[derive(Debug)]
struct Buffer {
    path: Path,
    bytes: Vec<u8>,
    /// The length of each datagram. The last one may be shorter.
    segment: usize,
    /// The number of bytes that have been sent.
    sent: usize,
}

/// Consecutive datagrams on one path. Each is `segment` bytes long, except that the last one may be shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Run<'a> {
    /// The destination and, optionally, the local address to send from.
    pub path: Path,
    /// The datagrams, without gaps.
    pub bytes: &'a [u8],
    /// Length of each datagram in bytes.
    pub segment: usize,
}

impl<'a> Run<'a> {
    /// Returns the datagrams one by one.
    pub fn datagrams(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.bytes.chunks(self.segment.max(1))
    }
}

impl SendBatch {
    /// Returns whether no datagrams are left to send.
    pub fn is_empty(&self) -> bool {
        self.front == self.len
    }

    /// Returns the next datagrams, all on one path: at most `max`, but at least one. Returns `None` if the
    /// batch is empty.
    ///
    /// While the node [avoids segmentation offload](quorate_core::Node::may_batch), this returns one datagram
    /// at a time.
    pub fn front(&self, max: usize) -> Option<Run<'_>> {
        let max = if self.is_offload_forbidden { 1 } else { max.max(1) };
        let run = self.runs[..self.len].get(self.front)?;
        let rest = &run.bytes[run.sent..];
        let take = run.segment.saturating_mul(max).min(rest.len());
        Some(Run {
            path: run.path,
            bytes: &rest[..take],
            segment: run.segment,
        })
    }

    /// Removes the first `bytes` bytes of the front run, because they were sent or cannot be sent.
    pub fn advance(&mut self, bytes: usize) {
        if let Some(run) = self.runs[..self.len].get_mut(self.front) {
            run.sent = run.sent.saturating_add(bytes).min(run.bytes.len());
            if run.sent == run.bytes.len() {
                self.front += 1;
            }
        }
    }

    /// Removes the whole front run and reports the reason to the node.
    pub fn refuse(&mut self, failure: TransmitError) {
        if let Some(run) = self.runs[..self.len].get(self.front) {
            self.failures.push((run.path.remote, failure));
            self.front += 1;
        }
    }

    /// Adds a datagram. The caller checks [`SendBatch::is_full`] first.
    pub(crate) fn push(&mut self, path: impl Into<Path>, datagram: &[u8]) {
        let path = path.into();
        if datagram.is_empty() {
            return;
        }
        self.datagrams += 1;

        // Only the last run on a path may grow, or its datagrams could overtake each other. A run is complete
        // once it ends with a short datagram.
        let last = self.runs[..self.len]
            .iter_mut()
            .rev()
            .find(|run| run.path == path);
        if let Some(run) = last
            && datagram.len() <= run.segment
            && run.bytes.len() % run.segment == 0
            && run.bytes.len() + datagram.len() <= MAX_RUN_BYTES
        {
            run.bytes.extend_from_slice(datagram);
            return;
        }

        // Start a new run, reusing a spare buffer if there is one.
        if self.len == self.runs.len() {
            self.runs.push(Buffer {
                path,
                bytes: Vec::new(),
                segment: 0,
                sent: 0,
            });
        }
        let run = &mut self.runs[self.len];
        run.path = path;
        run.bytes.clear();
        run.bytes.extend_from_slice(datagram);
        run.segment = datagram.len();
        run.sent = 0;
        self.len += 1;
        debug_assert!(self.front < self.len && self.len <= self.runs.len());
    }

    /// Makes the socket send each datagram separately, until the batch is cleared.
    pub(crate) fn forbid_offload(&mut self) {
        self.is_offload_forbidden = true;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.datagrams >= MAX_DATAGRAMS || self.len >= MAX_RUNS
    }

    /// Prepares an empty batch for reuse.
    pub(crate) fn clear(&mut self) {
        self.len = 0;
        self.front = 0;
        self.datagrams = 0;
        self.is_offload_forbidden = false;
    }

    /// Returns the destination of a refused run, and the reason.
    pub(crate) fn take_failure(&mut self) -> Option<(SocketAddr, TransmitError)> {
        self.failures.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    /// Empties the batch. Returns the destination and the lengths of the datagrams for each run.
    fn drain(batch: &mut SendBatch, max: usize) -> Vec<(u16, Vec<usize>)> {
        let mut out = Vec::new();
        while let Some(run) = batch.front(max) {
            out.push((run.path.remote.port(), run.datagrams().map(<[u8]>::len).collect()));
            let len = run.bytes.len();
            batch.advance(len);
        }
        batch.clear();
        out
    }

    #[test]
    fn run_ends_after_first_shorter_datagram() {
        let mut batch = SendBatch::default();
        for (port, len) in [(1, 9), (2, 9), (1, 9), (1, 4), (1, 4), (2, 10), (2, 9), (1, 4)] {
            batch.push(addr(port), &[0; 16][..len]);
        }
        let expected = [
            (1, [9, 9, 4].to_vec()),
            (2, [9].to_vec()),
            (1, [4, 4].to_vec()),
            (2, [10, 9].to_vec()),
        ];
        assert_eq!(drain(&mut batch, 64), expected);
        assert!(batch.is_empty());
    }

    #[test]
    fn run_is_split_at_maximum_segments() {
        let mut batch = SendBatch::default();
        for len in [5, 5, 5, 2] {
            batch.push(addr(1), &[0; 16][..len]);
        }
        assert_eq!(drain(&mut batch, 3), [(1, [5, 5, 5].to_vec()), (1, [2].to_vec())]);
        batch.push(addr(1), &[0; 5]);
        assert_eq!(drain(&mut batch, 0), [(1, [5].to_vec())]);
    }

    #[test]
    fn batch_size_is_bounded() {
        let mut batch = SendBatch::default();
        let mut pushed = 0;
        while !batch.is_full() {
            batch.push(addr(1), &[0; 1200]);
            pushed += 1;
        }
        assert_eq!(pushed, MAX_DATAGRAMS);

        let runs = drain(&mut batch, usize::MAX);
        assert!(
            runs.iter()
                .all(|(_, lens)| lens.iter().sum::<usize>() <= MAX_RUN_BYTES)
        );

        for port in 1.. {
            if batch.is_full() {
                assert_eq!(usize::from(port) - 1, MAX_RUNS);
                break;
            }
            batch.push(addr(port), &[0; 20]);
        }
    }

    #[test]
    fn refused_run_is_reported_once() {
        let mut batch = SendBatch::default();
        batch.push(addr(1), &[0; 4]);
        batch.push(addr(1), &[0; 4]);
        batch.push(addr(2), &[0; 4]);
        batch.refuse(TransmitError::Unreachable);
        assert_eq!(batch.take_failure(), Some((addr(1), TransmitError::Unreachable)));
        assert_eq!(batch.take_failure(), None);
        assert_eq!(drain(&mut batch, 9), [(2, [4].to_vec())]);
        batch.refuse(TransmitError::Other);
        assert_eq!(batch.take_failure(), None);
    }

    #[test]
    fn empty_datagram_is_never_sent() {
        let mut batch = SendBatch::default();
        batch.push(addr(1), &[]);
        assert!(batch.is_empty() && batch.front(1).is_none());
    }
}
