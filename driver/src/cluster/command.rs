//! The commands that handles send to the driver, and their results.

use super::locks::Hold;
use super::slot::Writer;
use crate::error::MessageError;
use alloc::vec::Vec;
use bytes::Bytes;
use quorate_core::{
    Duration, FinishedRun, KeyRing, LockCursor, LockError, LockFilter, LockId, LockKey, LockPage,
    LockRequest, NodeId, RunRecord, RunState, Stats, Status,
};
use tracing::Span;

/// Maximum number of commands that are queued for the driver.
pub(crate) const COMMAND_QUEUE: usize = 256;

/// Commands from handles to the driver.
#[derive(Debug)]
pub(crate) enum Command {
    Send(Message, Writer<Outcome>),
    Status(Writer<Status>),
    Stats(Writer<Stats>),
    RefreshSeeds,
    SetKeys(KeyRing, Writer<()>),
    Lock(LockCommand),
    /// Answered after this time.
    Sleep(Duration, Writer<()>),
}

/// Keys of jobs, each with its record.
pub(crate) type RunPage = Vec<(LockKey, RunRecord)>;

/// A lock operation of a handle, with the slot for its result.
#[derive(Debug)]
pub(crate) enum LockCommand {
    Acquire(LockRequest, Span, Writer<Result<Hold, LockError>>),
    /// Releases a lock. The answer is whether the group has confirmed the release.
    Release(Hold, Writer<bool>),
    ReadRun(LockId, Writer<Result<RunState, LockError>>),
    ListRuns(Option<LockKey>, Writer<Result<RunPage, LockError>>),
    /// Records a run and releases its lock. The answer is whether the run was recorded before the lease ended.
    FinishRun(Hold, FinishedRun, Writer<bool>),
    SetTtl(LockId, Duration, Writer<Result<(), LockError>>),
    List(
        LockFilter,
        Option<LockCursor>,
        Writer<Result<LockPage, LockError>>,
    ),
    Revoke(u64, Writer<Result<bool, LockError>>),
    Watch(LockKey, Writer<Result<(), LockError>>),
}

/// A message or request of a topic.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) topic: Bytes,
    pub(crate) to: Recipients,
    /// Names the lock and the entity of a request for a holder. Empty for all other messages.
    pub(crate) key: Bytes,
    pub(crate) payload: Bytes,
    pub(crate) timeout: Duration,
    pub(crate) awaited: Awaited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Recipients {
    Node(NodeId),
    All { with_self: bool },
}

/// The outcomes that the caller waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    Departure,
    Answers,
    DepartureAndAnswers,
}

/// An outcome of a [`Message`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The message was not sent to any node. No further outcome follows.
    Refused(MessageError),
    Departed,
    Answer(NodeId, Result<Bytes, MessageError>),
}
