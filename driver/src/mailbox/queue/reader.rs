//! The state of a mailbox's current reader: a topic's handlers, an inbox, or an entity instance.

use crate::mailbox::ledger::Ledger;
use quorate_core::ReplyTo;
use std::task::Waker;

/// What a reader is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The mailbox was empty when the reader last asked.
    ForMessage,
    /// The reader has asked for a message, but may not take one while its lease is at risk.
    ForLease,
}

/// What a reader is doing, as far as its mailbox can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It has not asked for a message yet.
    Starting,
    /// It is handling a message, or is in its last step after being stopped.
    Busy,
    /// It has asked for a message since it last took one.
    Waiting(Wait),
    /// It was waiting, and has been woken to prove that it still is. It counts as busy until it asks again.
    Probed(Wait),
}

/// The messages that a reader has taken so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    Nothing,
    Only(ReplyTo),
    Several,
}

/// A reader, from the moment it is attached to a mailbox until it is released.
#[derive(Debug)]
pub(super) struct Reader {
    phase: Phase,
    history: History,
    /// Whether it may take no more messages. It can be stopped in any phase, and finds out when it next asks.
    is_stopped: bool,
    waker: Option<Waker>,
}

impl Reader {
    pub(super) const fn new() -> Self {
        Self {
            phase: Phase::Starting,
            history: History::Nothing,
            is_stopped: false,
            waker: None,
        }
    }

    pub(super) const fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting(_))
    }

    /// Returns whether its lease keeps the reader from taking messages.
    pub(super) const fn is_held_back(&self) -> bool {
        matches!(
            self.phase,
            Phase::Waiting(Wait::ForLease) | Phase::Probed(Wait::ForLease)
        )
    }

    pub(super) const fn has_taken(&self) -> bool {
        !matches!(self.history, History::Nothing)
    }

    /// Returns the message that the reader has taken, if it has taken exactly one.
    pub(super) const fn only_message(&self) -> Option<ReplyTo> {
        match self.history {
            History::Only(message) => Some(message),
            History::Nothing | History::Several => None,
        }
    }

    pub(super) const fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Records that the reader asks for a message, which ends a probe or a wait for its lease.
    pub(super) const fn on_asked(&mut self) {
        if self.is_stopped {
            // It gets no message, so its last step starts.
            self.phase = Phase::Busy;
            return;
        }

        match self.phase {
            Phase::Waiting(_) => self.phase = Phase::Waiting(Wait::ForMessage),
            Phase::Probed(_) => self.phase = Phase::Busy,
            Phase::Starting | Phase::Busy => {}
        }
    }

    pub(super) const fn on_taken(&mut self, message: ReplyTo) {
        self.phase = Phase::Busy;
        self.history = match self.history {
            History::Nothing => History::Only(message),
            History::Only(_) | History::Several => History::Several,
        };
    }

    pub(super) fn wait(&mut self, ledger: &mut Ledger, wait: Wait, waker: &Waker) {
        self.phase = Phase::Waiting(wait);
        ledger.set_waker(&mut self.waker, waker);
    }

    /// Wakes a waiting reader, and counts it as busy until it asks again.
    pub(super) fn probe(&mut self, ledger: &mut Ledger) {
        if let Phase::Waiting(wait) = self.phase {
            self.phase = Phase::Probed(wait);
            self.wake(ledger);
        }
    }

    pub(super) fn stop(&mut self, ledger: &mut Ledger) {
        self.is_stopped = true;
        self.wake(ledger);
    }

    pub(super) fn wake(&mut self, ledger: &mut Ledger) {
        ledger.wake(&mut self.waker);
    }
}
