//! The commands that handles send to the driver, and their results.

use super::Shared;
use super::slot::Writer;
use super::unread::Values;
use crate::error::{Closed, MessageError};
use crate::locking::Hold;
use bytes::Bytes;
use quorate_core::{
    Duration, FinishedRun, Instant, KeyRing, LockCursor, LockError, LockFilter, LockId, LockKey, LockPage,
    LockRequest, NewMessage, NodeId, RunRecord, RunState, Stats, Status, Target,
};
use std::fmt;
use std::sync::Arc;
use tracing::Span;

/// Maximum number of commands that are queued for the driver.
pub(crate) const COMMAND_QUEUE: usize = 256;

/// Commands from handles to the driver.
#[derive(Debug)]
pub(crate) enum Command {
    Send(Target, NewMessage, Writer<Outcome>),
    Status(Writer<Status>),
    Stats(Writer<Stats>),
    RefreshSeeds,
    SetKeys(KeyRing, Writer<()>),
    Lock(LockCommand),
    /// Completes at this instant. A duration would not do, because a busy driver handles its commands late.
    Sleep(Instant, Writer<()>),
}

/// A page of job keys, each with its record.
pub(crate) type RunPage = Vec<(LockKey, RunRecord)>;

/// A handle's lock operation, with the slot for its result.
#[derive(Debug)]
pub(crate) enum LockCommand {
    Acquire(LockRequest, Span, Writer<Result<Hold, LockError>>),
    /// Releases a lock. The answer is whether the group has confirmed the release.
    Release(Hold, Writer<bool>),
    ReadRun(LockId, Writer<Result<RunState, LockError>>),
    ListRuns(Option<LockKey>, Writer<Result<RunPage, LockError>>),
    /// Records a run and releases its lock. The answer is whether the run was recorded before the lease
    /// ended.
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

/// An outcome of a message or request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The message has failed on this node, without an answer. No further outcome follows.
    Refused(MessageError),
    /// A cast or broadcast is on its way, and can no longer be cancelled.
    Departed,
    Answer(NodeId, Result<Bytes, MessageError>),
    /// The first value of a subscription, and its later values. No further outcome follows.
    Stream(Bytes, Values),
}

impl Outcome {
    /// Converts the outcome of a message to a single node into its answer, or into its first value and the
    /// later ones.
    pub(crate) fn into_answer(self) -> Result<(Bytes, Option<Values>), MessageError> {
        match self {
            Self::Answer(_, result) => Ok((result?, None)),
            Self::Stream(first, rest) => Ok((first, Some(rest))),
            Self::Refused(error) => Err(error),
            Self::Departed => Ok((Bytes::new(), None)),
        }
    }
}

/// The part that all handles of a node share. When the last handle is dropped, the node leaves the cluster.
pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
    commands: async_channel::Sender<Command>,
}

/// Omits the node's state, which would drown out the lock in a guard's debug output.
impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>, commands: async_channel::Sender<Command>) -> Self {
        Self { shared, commands }
    }

    /// Sends a command to the driver, and waits while its queue is full. If the future is dropped before it
    /// completes, the command is not sent.
    pub(crate) async fn submit(&self, command: Command) -> Result<(), Closed> {
        match self.commands.try_send(command) {
            Ok(()) => {}
            Err(async_channel::TrySendError::Full(command)) => {
                self.commands.send(command).await.map_err(|_| Closed)?;
            }
            Err(async_channel::TrySendError::Closed(_)) => return Err(Closed),
        }

        self.shared.doorbell.ring();
        Ok(())
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.leave();
    }
}
