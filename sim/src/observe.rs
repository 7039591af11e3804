//! The events of a run, as checkers and other observers see them.

use crate::fault::FaultKind;
use crate::world::{NodeIndex, World};
use quorate_core::tap::Content;
use quorate_core::{Config, Duration, Event, Instant, Message, WitnessAnswer, WitnessCall};
pub use quorate_driver::journal::Command;
use std::net::SocketAddr;

/// Receives every event of a run, with its true time. A checker is an observer that reports violations.
///
/// Observers never influence a run: its trace is the same with and without them.
pub trait Observer: std::any::Any {
    /// Returns a short name, for messages.
    fn name(&self) -> &'static str;

    /// Handles an event.
    ///
    /// # Errors
    /// Returns a description of the violation, in one sentence.
    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String>;

    /// Checks the state at the end of the run, after the cluster has had time to recover from all faults.
    ///
    /// # Errors
    /// Returns a description of the violation, in one sentence.
    fn finish(&mut self, world: &World) -> Result<(), String> {
        let _ = world;
        Ok(())
    }

    /// Adds details to the message of a violation, whoever has reported it.
    fn annotate(&self, world: &World, message: String) -> String {
        let _ = world;
        message
    }
}

/// Where a datagram came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// The datagram as its sender sent it.
    Original,
    /// A copy made by the network.
    Duplicate,
    /// Changed in transit.
    Altered,
    /// Recorded earlier and sent again by an attacker.
    Replayed,
    /// Forged, not sent by any process of this run.
    Foreign,
}

/// A datagram, with details that only the network knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// Number of the datagram. Copies and replays have the number of the original.
    pub number: u64,
    /// The process that sent the original. `None` if no process did.
    pub sender: Option<NodeIndex>,
    /// The process at the destination address when the original was sent.
    pub recipient: Option<NodeIndex>,
    /// Source address.
    pub from: SocketAddr,
    /// Destination address.
    pub to: SocketAddr,
    /// Length in bytes.
    pub len: usize,
    /// The first two bytes: version or flavor, and kind. See `docs/design/wire.md`.
    pub head: [u8; 2],
    /// Origin of this datagram.
    pub provenance: Provenance,
}

/// What the network does with a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Delivers it at this time.
    Arrives(Instant),
    /// Holds it back until a fault ends.
    Waits,
    /// Drops it at random.
    Lost,
    /// Drops it, because the path is cut.
    Cut,
    /// Drops it, because it is too long for the path.
    TooLong,
}

/// An event of a run.
#[derive(Clone, Copy, Debug)]
pub enum SimEvent<'a> {
    /// A process started.
    Started {
        /// The process.
        node: NodeIndex,
        /// Its settings.
        config: &'a Config,
    },
    /// A process ended: it crashed or has left.
    Stopped {
        /// The process.
        node: NodeIndex,
    },
    /// A process was paused.
    Paused {
        /// The process.
        node: NodeIndex,
    },
    /// A paused process resumed.
    Resumed {
        /// The process.
        node: NodeIndex,
    },
    /// A fault began.
    FaultBegan {
        /// Number of the fault, in the order in which faults begin.
        number: usize,
        /// Kind and parameters of the fault.
        kind: FaultKind,
    },
    /// A fault ended.
    FaultEnded {
        /// Number of the fault.
        number: usize,
    },
    /// All faults have ended.
    Healed,
    /// A process sent a call to the witness.
    WitnessCalled {
        /// The process.
        node: NodeIndex,
        /// The call.
        call: &'a WitnessCall,
    },
    /// An answer from the witness reached a process, which may already have given up on the call.
    WitnessAnswered {
        /// The process.
        node: NodeIndex,
        /// The answer.
        answer: &'a WitnessAnswer,
    },
    /// The witness stored a record.
    RecordStored {
        /// The process that wrote it.
        node: NodeIndex,
        /// The record.
        record: &'a str,
    },
    /// The witness record was deleted.
    RecordDeleted,
    /// The witness failed over, and returned to an earlier record.
    RecordMoved {
        /// That record, with its mark.
        record: &'a str,
    },
    /// A process sent a datagram, or the network or an attacker created one.
    Sent {
        /// The datagram.
        datagram: &'a Datagram,
        /// Its fate in the network.
        fate: Fate,
    },
    /// A datagram arrived at an address without a process, or at a full receive buffer.
    Undelivered {
        /// The datagram.
        datagram: &'a Datagram,
    },
    /// A process received a datagram.
    Arrived {
        /// The receiver.
        node: NodeIndex,
        /// The datagram.
        datagram: &'a Datagram,
        /// Whether this process had received a copy of it before.
        received_before: bool,
        /// Whether the process accepted it as authentic and new.
        opened: bool,
    },
    /// A process sent a consensus or lock frame. Only reported with
    /// [`Crypto::Simulated`](crate::Crypto::Simulated).
    FrameSent {
        /// The process that wrote the frame.
        node: NodeIndex,
        /// Its content. The recipient in it is the process that has the destination address now.
        content: &'a Content,
    },
    /// A process handled a datagram with a consensus or lock frame.
    FrameReceived {
        /// The process that the frame is for.
        node: NodeIndex,
        /// Its content.
        content: &'a Content,
    },
    /// A process's timer fired.
    Woke {
        /// The process.
        node: NodeIndex,
        /// How long after its deadline the timer fired, on the host's clock.
        late: Duration,
    },
    /// A process emitted an event to its application.
    Event {
        /// The process.
        node: NodeIndex,
        /// The event.
        event: &'a Event,
    },
    /// An application read a message.
    Message {
        /// The application's process.
        node: NodeIndex,
        /// The message.
        message: &'a Message,
    },
    /// An application issued a command.
    Command {
        /// The process that received the command.
        node: NodeIndex,
        /// The command.
        command: &'a Command,
    },
    /// A program called [`Env::note`](crate::Env::note).
    Note {
        /// The process, unless the task runs outside all processes.
        node: Option<NodeIndex>,
        /// The text.
        text: &'a str,
    },
    /// A process has handled an input, and all its outputs were processed.
    Settled {
        /// The process.
        node: NodeIndex,
    },
}

/// The [source](Violation::source) of a violation that a real thread or timer has caused.
pub(crate) const THREADS: &str = "threads";

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Description of the violation, in one sentence.
    pub message: String,
    /// Name of the checker that reports it, or another source such as `app`, `program` or `panic`.
    pub source: &'static str,
    /// True time since the start of the run.
    pub at: Duration,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}: {} (at {:.3} s)",
            self.source,
            self.message,
            self.at.as_secs_f64()
        )
    }
}
