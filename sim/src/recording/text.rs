//! Texts for the events of a recording: a short label, and the details.

use super::{Class, Process};
use crate::fault::Host;
use crate::observe::Command;
use crate::world::NodeIndex;
use bytes::Bytes;
use quorate_core::{
    ClusterEvent, Config, Event, LeaveReason, LockError, LockEvent, LockId, LockRequest, Member, MemberState,
    Message, NodeId, Role, Target,
};
use std::fmt::Debug;

/// Maximum length of a text in bytes. Longer texts are cut.
const MAX_TEXT: usize = 400;
/// Number of payload bytes in a text.
const SHOWN_BYTES: usize = 32;

/// Cuts a text that is too long.
pub(super) fn short(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        let end = (0..=MAX_TEXT).rev().find(|&end| text.is_char_boundary(end));
        text.truncate(end.unwrap_or_default());
        text.push('…');
    }
    text
}

/// Returns the label of a process that started on a host after `before` others: `2a`, `2b`, ..., `2z`, `2.27`.
pub(super) fn label(host: Host, before: usize) -> String {
    match u8::try_from(before) {
        Ok(n @ 0..26) => format!("{}{}", host.0, char::from(b'a' + n)),
        _ => format!("{}.{}", host.0, before + 1),
    }
}

pub(super) fn started(node: NodeIndex, process: &Process, config: &Config) -> String {
    let role = match config.role {
        Role::Eligible => "eligible",
        Role::Observer => "observer",
    };
    let stranger = if process.member {
        ""
    } else {
        ", not meant to be a member"
    };
    format!(
        "process {} on host {}, {role}{stranger}; id {}, address {}, cluster '{}', cluster_size {}",
        node.0,
        process.host.0,
        process.id,
        process.addr,
        config.cluster_name,
        config.locks.fixed_voters(),
    )
}

fn payload(bytes: &Bytes) -> String {
    let shown = &bytes[..bytes.len().min(SHOWN_BYTES)];
    let more = if bytes.len() > shown.len() { "…" } else { "" };
    format!("{} bytes \"{}{more}\"", bytes.len(), shown.escape_ascii())
}

fn member(member: &Member) -> String {
    let state = match member.state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
    };
    let role = match member.role {
        Role::Eligible => "eligible",
        Role::Observer => "observer",
    };
    format!(
        "{role}, {state}, incarnation {}, address {}, id {}, name '{}', metadata {}",
        member.incarnation,
        member.addr,
        member.id,
        member.name,
        payload(&member.metadata),
    )
}

/// Returns the category, the label and the details of an event. `name` returns the label of a process.
pub(super) fn event(event: &Event, name: impl Fn(NodeId) -> String) -> (Class, String, String) {
    match event {
        Event::Cluster(event) => cluster_event(event, name),
        Event::LeaveDone => (Class::Process, "has left".into(), String::new()),
        Event::Outcome {
            id,
            from,
            result: Ok(reply),
        } => {
            let detail = format!("{id:?}: {}", payload(reply));
            (Class::Outcome, format!("answer of {}", name(*from)), detail)
        }
        Event::Outcome {
            id,
            from,
            result: Err(error),
        } => (
            Class::Failure,
            format!("message to {} failed", name(*from)),
            short(format!("{id:?}: {error:?}")),
        ),
        Event::Finished {
            id,
            result: Err(error),
        } => (
            Class::Failure,
            "broadcast failed".into(),
            format!("{id:?}: {error:?}"),
        ),
        Event::Lock(event) => lock_event(event),
        other => (Class::Outcome, variant_name(other), format!("{other:?}")),
    }
}

fn cluster_event(event: &ClusterEvent, name: impl Fn(NodeId) -> String) -> (Class, String, String) {
    match event {
        ClusterEvent::MemberJoined(subject) => {
            (Class::Joined, format!("+{}", name(subject.id)), member(subject))
        }
        ClusterEvent::MemberUpdated(subject) => {
            (Class::Joined, format!("~{}", name(subject.id)), member(subject))
        }
        ClusterEvent::MemberLeft {
            member: subject,
            reason,
        } => {
            let text = match reason {
                LeaveReason::Left => "left",
                LeaveReason::Failed => "failed",
                LeaveReason::Replaced => "replaced",
                LeaveReason::Quarantined => "quarantined",
                _ => "departed",
            };
            (
                Class::Left,
                format!("−{} {text}", name(subject.id)),
                member(subject),
            )
        }
        ClusterEvent::QuorumChanged { has_quorum, present } => {
            let text = if *has_quorum { "quorum" } else { "no quorum" };
            let detail = format!("{present} live voters known");
            (Class::Quorum, format!("{text} ({present})"), detail)
        }
        ClusterEvent::Ready => (Class::Process, "ready".into(), "all seeds were tried".into()),
        ClusterEvent::ResolveFailed { host } => (Class::Trouble, "name not resolved".into(), host.clone()),
        ClusterEvent::Quarantined { id, addr, reasons } => {
            let reasons: Vec<_> = reasons.iter().map(ToString::to_string).collect();
            let detail = format!("{id} at {addr}: {}", reasons.join("; "));
            (Class::Trouble, format!("quarantines {}", name(*id)), detail)
        }
        ClusterEvent::QuarantineEnded { id } => (
            Class::Trouble,
            format!("quarantine of {} ended", name(*id)),
            id.to_string(),
        ),
        ClusterEvent::UnknownKey { addr, key } => {
            (Class::Trouble, "unknown key".into(), format!("{key:?} at {addr}"))
        }
        ClusterEvent::NotReady(reason) => (Class::Trouble, "not ready".into(), reason.to_string()),
        ClusterEvent::Rejected { addr, reason } => {
            (Class::Trouble, "rejected".into(), format!("{reason:?} by {addr}"))
        }
        ClusterEvent::CoordinatorChanged {
            coordinator: leader,
            term,
            reason,
        } => {
            let leader =
                leader.map_or_else(|| "no leader".into(), |leader| format!("leader {}", name(leader)));
            let reason = reason.map_or_else(String::new, |reason| format!(": {reason}"));
            (Class::Quorum, leader, format!("term {term}{reason}"))
        }
        ClusterEvent::VoterChanged { voter, is_voter } => {
            let verb = if *is_voter { "gets" } else { "loses" };
            let label = format!("{} {verb} a seat", name(voter.node));
            (Class::Quorum, label, voter.to_string())
        }
        ClusterEvent::GroupAbandoned { group, reason } => (
            Class::Quorum,
            "abandons".into(),
            format!("the group {group}: {reason:?}"),
        ),
        ClusterEvent::ConflictDetected { ours, theirs } => {
            (Class::Trouble, "conflict".into(), format!("{ours} and {theirs}"))
        }
        ClusterEvent::BootstrapRefused { reason } => {
            (Class::Trouble, "bootstrap refused".into(), format!("{reason:?}"))
        }
        ClusterEvent::LockAtRisk { key, .. } => (Class::Trouble, format!("{key} at risk"), event.to_string()),
        ClusterEvent::LockLost { key, .. } => (Class::Trouble, format!("loses {key}"), event.to_string()),
        other => (Class::Trouble, variant_name(other), other.to_string()),
    }
}

/// Returns the name of an enum's variant as words: `WitnessFailed` gives "witness failed".
fn variant_name(value: &impl Debug) -> String {
    let mut words = String::new();
    for letter in format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
    {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// Returns the label and the details of a message that an application has taken.
pub(super) fn message(message: &Message, name: impl Fn(NodeId) -> String) -> (String, String) {
    let text = if message.is_request { "request" } else { "message" };
    (
        format!("{text} of {}", name(message.reply_to.sender())),
        payload(&message.payload),
    )
}

/// Returns the category, the label and the details of a command.
pub(super) fn command(command: &Command, name: impl Fn(NodeId) -> String) -> (Class, String, String) {
    match command {
        Command::Send { to, message, result } => {
            let verb = if message.kind.is_request() {
                "request"
            } else {
                "send"
            };
            let label = match to {
                Target::Node(id) => format!("{verb} to {}", name(*id)),
                Target::All | Target::Others => format!("{verb} to all"),
            };
            let content = payload(&message.payload);
            match result {
                Ok(id) => (Class::Message, label, format!("{id:?}: {content}")),
                Err(error) => (
                    Class::Failure,
                    format!("{label}: refused"),
                    format!("{error}; {content}"),
                ),
            }
        }
        Command::Answer { to, answer } => {
            let content = answer
                .as_ref()
                .map_or_else(|error| short(format!("{error:?}")), payload);
            (
                Class::Message,
                format!("answer to {}", name(to.sender())),
                format!("{:?}: {content}", to.id()),
            )
        }
        Command::Value { to, value } => (
            Class::Message,
            format!("value to {}", name(to.sender())),
            format!("{:?}: {}", to.id(), payload(value)),
        ),
        Command::Cancel(id) => (Class::Message, "cancel".into(), format!("{id:?}")),
        Command::Lock { request, result } => lock(request, result),
        Command::Unlock {
            id, result: Ok(()), ..
        } => (Class::Message, "unlocks".into(), format!("{id:?}")),
        Command::Unlock {
            id,
            result: Err(error),
            ..
        } => (
            Class::Failure,
            "unlocks: refused".into(),
            format!("{id:?}: {error}"),
        ),
        Command::ReadRun { id, result } => query(format!("reads the last run of {id:?}"), result),
        Command::ListRuns { result } => query("lists the last runs".into(), result),
        Command::FinishRun { id, result, .. } => (
            Class::Message,
            "finishes its run".into(),
            format!("{id:?}: {result:?}"),
        ),
        Command::SetLockTtl { id, ttl, result } => match result {
            Ok(_) => (
                Class::Message,
                "changes its ttl".into(),
                format!("{id:?}: {ttl:?}"),
            ),
            Err(error) => (
                Class::Failure,
                "changes its ttl: refused".into(),
                format!("{id:?}: {ttl:?}: {error}"),
            ),
        },
        Command::StopRenewing { id, result } => (
            Class::Message,
            "stops renewing".into(),
            format!("{id:?}: {result:?}"),
        ),
        Command::ListLocks { result, .. } => query("lists locks".into(), result),
        Command::WatchLock { key, result } => query(format!("watches {key}"), result),
        Command::RevokeLock { token, result } => query(format!("revokes token {token}"), result),
        Command::Leave => (Class::Process, "leaves".into(), "leave requested".into()),
    }
}

fn lock(request: &LockRequest, result: &Result<LockId, LockError>) -> (Class, String, String) {
    let LockRequest {
        key, units, capacity, ..
    } = request;
    let details = format!(
        "{units} of {capacity}, priority {}, wait {:?}, ttl {:?}",
        request.priority, request.wait, request.ttl
    );
    match result {
        Ok(id) => (
            Class::Message,
            format!("requests {key}"),
            format!("{id:?}: {details}"),
        ),
        Err(error) => (
            Class::Failure,
            format!("requests {key}: refused"),
            format!("{error}; {details}"),
        ),
    }
}

fn query(label: String, result: &Result<LockId, LockError>) -> (Class, String, String) {
    match result {
        Ok(id) => (Class::Message, label, format!("{id:?}")),
        Err(error) => (Class::Failure, format!("{label}: refused"), error.to_string()),
    }
}

fn lock_event(event: &LockEvent) -> (Class, String, String) {
    match event {
        LockEvent::Granted {
            id,
            key,
            token,
            until,
            ..
        } => (
            Class::Outcome,
            format!("holds {key}"),
            format!("{id:?}: token {token}, until {until:?}"),
        ),
        LockEvent::Renewed { id, until } => (
            Class::Outcome,
            "renewed".into(),
            format!("{id:?}: until {until:?}"),
        ),
        LockEvent::Failed { id, error } => (Class::Failure, "no lock".into(), format!("{id:?}: {error}")),
        LockEvent::Suspended { id } => (Class::Trouble, "lock suspended".into(), format!("{id:?}")),
        LockEvent::AtRisk { id, until } => (
            Class::Trouble,
            "lock at risk".into(),
            format!("{id:?}: until {until:?}"),
        ),
        LockEvent::Stop { id, reason, until } => (
            Class::Trouble,
            "has to stop".into(),
            format!("{id:?}: {reason:?}, until {until:?}"),
        ),
        LockEvent::Lost { id, token, reason } => (
            Class::Failure,
            "lock lost".into(),
            format!("{id:?}: token {token}, {reason:?}"),
        ),
        LockEvent::Released { id } => (Class::Outcome, "released".into(), format!("{id:?}")),
        LockEvent::ReleaseConfirmed { id, .. } => {
            (Class::Outcome, "release confirmed".into(), format!("{id:?}"))
        }
        LockEvent::ReleaseUnconfirmed { id } => {
            (Class::Trouble, "release not confirmed".into(), format!("{id:?}"))
        }
        LockEvent::RunRead { id, state } => (Class::Outcome, "run read".into(), format!("{id:?}: {state:?}")),
        LockEvent::RunsListed { id, runs } => {
            (Class::Outcome, "runs listed".into(), format!("{id:?}: {runs:?}"))
        }
        LockEvent::Listed { id, page } => (
            Class::Outcome,
            format!("{} holders and waiters", page.rows.len()),
            format!("{id:?}: next page after {:?}", page.next),
        ),
        LockEvent::Revoked { id, revoked } => {
            let text = if *revoked {
                "lock revoked"
            } else {
                "no such holder"
            };
            (Class::Outcome, text.into(), format!("{id:?}"))
        }
        LockEvent::Changed { id } => (Class::Outcome, "watched lock changed".into(), format!("{id:?}")),
        other => (Class::Outcome, variant_name(other), format!("{other:?}")),
    }
}
