//! Frame types, by the names that faults use for them.

use quorate_core::locks::{LockCall, LockMessage, LockReply, RunCall};
use quorate_core::raft::{Command, Message};
use quorate_core::tap::{self, Content};
use quorate_core::{FRAME_KINDS, NodeId};
use std::fmt;

/// A type of frame, such as `gossip` or `vote`, or a type of lock call or reply, such as `renew`.
/// `docs/design/wire.md` describes them.
///
/// The simulator can read frames only with [`Crypto::Simulated`](crate::Crypto::Simulated). Otherwise, no
/// frame matches any type.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct FrameType(&'static str);

impl FrameType {
    /// The names of all types. An `append` is also a `round` if it has no entries, and `entries` otherwise.
    /// It is a `seat` if it changes the voters, and a `new-term` if it has the first entry of an elected
    /// leader. A relayed call or reply is only a `relay` or `relayed`.
    ///
    /// The last three names stand for writes to the witness rather than frames. Only
    /// [aimed](crate::Fault::on) faults use them. The recipient of such a write is the other of the two
    /// voters.
    #[rustfmt::skip]
    pub const NAMES: &'static [&'static str] = &[
        // Sessions, membership and messaging.
        "rekey-m1", "rekey-m2", "close", "reject", "path-challenge", "path-response", "keepalive",
        "join", "leave", "heartbeat", "leave-ack", "probe-request", "probe-result", "gossip", "digest", "digest-ack",
        "details-request", "details",
        "data", "ack", "open", "opened", "stale", "skip", "refused", "lost", "request", "response", "cancel-request",
        "leave-notice", "subscribe", "value", "shared-value", "mark",
        // Consensus.
        "bootstrap-request", "bootstrap-vote", "pre-vote", "pre-vote-reply", "request-vote", "vote", "append", "round",
        "entries", "seat", "new-term", "append-reply", "snapshot", "snapshot-reply", "timeout-now", "announcement",
        "kept", "mandate",
        // Locks.
        "lock-call", "lock-reply", "relay", "relayed",
        "acquire", "wait", "renew", "raise", "release", "cancel", "revoke", "list", "watch", "read-run", "record-run",
        "handed-over", "withdraw",
        "granted", "queued", "denied", "unknown", "renewed", "raised", "not-held", "stop", "released", "cancelled", "revoked",
        "page", "watched", "elsewhere", "busy", "run-read", "recorded",
        // Writes that name a standby, remove that name, or promote the standby.
        "naming", "unnaming", "promotion",
    ];

    /// Returns the type with this name, or `None` if it is not one of the [`NAMES`](Self::NAMES).
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMES
            .iter()
            .find(|&&known| known == name)
            .map(|known| Self(known))
    }

    /// Like [`named`](Self::named), for hard-coded names. Does not check the name.
    pub(crate) const fn of(name: &'static str) -> Self {
        Self(name)
    }

    /// Returns the name of the type.
    pub const fn name(self) -> &'static str {
        self.0
    }

    /// Returns whether a datagram contains a frame of this type.
    pub(crate) fn is_in(self, datagram: &[u8]) -> bool {
        tap::frames(datagram).any(|(kind, body)| self.matches(kind, body))
    }

    /// Returns whether a frame has this type.
    pub(crate) fn matches(self, kind: u8, body: &[u8]) -> bool {
        let Some(&(_, constant)) = FRAME_KINDS.iter().find(|&&(known, _)| known == kind) else {
            return false;
        };

        // A frame kind such as `PRE_VOTE` has the name `pre-vote`.
        let letters = constant.bytes().map(|byte| match byte {
            b'_' => b'-',
            _ => byte.to_ascii_lowercase(),
        });
        if letters.eq(self.name().bytes()) {
            return true;
        }

        // Only these kinds have subtypes, which depend on the frame's content.
        if !matches!(constant, "APPEND" | "LOCK_CALL" | "LOCK_REPLY") {
            return false;
        }
        let nobody = NodeId::from_bytes([0; 16]);
        match Content::read(nobody, nobody, kind, body) {
            Some(Content::Lock(envelope)) => self.name() == name_of(&envelope.message),
            Some(Content::Raft(envelope)) => {
                let Message::Append { entries, .. } = envelope.message else {
                    return false;
                };
                match self.name() {
                    "round" => entries.is_empty(),
                    "entries" => !entries.is_empty(),
                    "seat" => entries
                        .iter()
                        .any(|entry| matches!(entry.command, Command::Seat(_))),
                    "new-term" => entries.iter().any(|entry| entry.command == Command::Noop),
                    _ => false,
                }
            }
            None => false,
        }
    }
}

const fn name_of(message: &LockMessage) -> &'static str {
    match message {
        LockMessage::Call(call) => match call {
            LockCall::Acquire { .. } | LockCall::Acquires { .. } => "acquire",
            LockCall::Withdraw { .. } => "withdraw",
            LockCall::Wait { .. } => "wait",
            LockCall::Renew { .. } => "renew",
            LockCall::Raise { .. } => "raise",
            LockCall::Release { .. } => "release",
            LockCall::Cancel { .. } => "cancel",
            LockCall::Revoke { .. } => "revoke",
            LockCall::List { .. } | LockCall::Run(RunCall::List { .. }) => "list",
            LockCall::Watch { .. } => "watch",
            LockCall::Run(RunCall::Read { .. }) => "read-run",
            LockCall::Run(RunCall::Record { .. }) => "record-run",
            LockCall::Run(RunCall::HandedOver { .. }) => "handed-over",
        },
        LockMessage::Reply(reply) => match reply {
            LockReply::Granted(_) => "granted",
            LockReply::Elsewhere => "elsewhere",
            LockReply::Busy => "busy",
            LockReply::Queued { .. } => "queued",
            LockReply::Denied { .. } => "denied",
            LockReply::Unknown { .. } => "unknown",
            LockReply::Renewed { .. } => "renewed",
            LockReply::Raised { .. } => "raised",
            LockReply::NotHeld { .. } => "not-held",
            LockReply::Stop { .. } => "stop",
            LockReply::Released { .. } => "released",
            LockReply::Cancelled { .. } => "cancelled",
            LockReply::Revoked { .. } => "revoked",
            LockReply::Page { .. } | LockReply::RunsListed { .. } => "page",
            LockReply::Watched { .. } => "watched",
            LockReply::RunRead { .. } => "run-read",
            LockReply::Recorded { .. } => "recorded",
        },
    }
}

impl fmt::Debug for FrameType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_frame_has_a_name() {
        for &(kind, constant) in FRAME_KINDS {
            let types = FrameType::NAMES
                .iter()
                .filter(|name| FrameType::of(name).matches(kind, &[]));
            assert_eq!(types.count(), 1, "{constant}");
        }
    }
}
