//! Input validation: drops messages with terms, indexes or tokens that no honest peer would send. It reads
//! a message and a [`View`], and returns whether the message is plausible.
//!
//! Terms, log indexes and tokens only ever rise, and each member keeps the highest value that it has
//! received. A single absurd value would leave no room above it, even after its sender has departed. So a
//! message with a value far above the known ones is dropped, as if the network had lost it.
//! `docs/design/threat-model.md` explains why honest messages get through eventually.
//!
//! See `docs/design/group.md#modules`.

#[cfg(test)]
mod tests;

use super::gossip::Announcement;
use super::view::View;
use crate::base::GroupId;
use crate::config::LockMode;
use crate::locks::{self, LockCall, LockMessage, LockReply, MAX_CLOCK_BASE, RunCall, RunRecord};
use crate::raft::{Envelope, Index, Message, Replica, Term};

/// Size of a block of terms. A term may lie in the same block as the known term, or in the next.
///
/// Members whose known terms differ slightly accept the same range, so they always agree on the next term.
const BLOCK: u64 = 1 << 32;
/// Maximum number of entries that a leader appends between two announcements.
const MAX_NEW_ENTRIES: Index = 1 << 20;

pub(super) const fn is_in_reach(number: u64, known: u64) -> bool {
    number / BLOCK <= known / BLOCK + 1
}

/// Returns whether an honest peer could have sent this message.
pub(super) fn is_plausible_message(view: &View<'_>, envelope: &Envelope) -> bool {
    let raft = view.raft;
    let group = envelope.group;

    // A member that lags, or has no log yet, learns the group's numbers from the sender's announced log.
    let log = view
        .announcement_of(envelope.from.node)
        .and_then(|last| last.log_of(group));
    let mut known = log.map(|log| log.last).unwrap_or_default();
    if raft.group() == Some(group) {
        known.term = known.term.max(raft.term());
        known.index = known.index.max(raft.last().index);
    }

    match envelope.message {
        Message::Append {
            term,
            prev,
            ref entries,
            ..
        } => {
            // Terms never fall along the log, and never exceed the leader's.
            let mut previous_term = prev.term;
            for entry in entries.iter() {
                if entry.term < previous_term || entry.term > term {
                    return false;
                }
                previous_term = entry.term;
            }
            may_lead(raft, envelope, term, known.term)
        }
        Message::Snapshot { term, last, .. } => {
            let near = last.index <= known.index.saturating_add(MAX_NEW_ENTRIES);
            may_lead(raft, envelope, term, known.term) && last.term <= term && near
        }
        Message::BootstrapVote { floor } => is_plausible_token(raft, floor, MAX_CLOCK_BASE),
        // The candidate's next write keeps this ceiling.
        Message::Mandate { term, ceiling, .. } => {
            is_in_reach(term, known.term) && is_plausible_token(raft, ceiling, 0)
        }
        ref message => message.term().is_none_or(|term| is_in_reach(term, known.term)),
    }
}

/// Returns whether an honest peer could have sent this call or reply.
pub(super) fn is_plausible_lock_message(view: &View<'_>, group: GroupId, message: &LockMessage) -> bool {
    let raft = view.raft;

    // The bound rises with time, because each finished run raises `until`. Its record must be accepted even if a
    // broken member has sent the highest one.
    let bound = RunRecord::MAX_UNTIL.saturating_add(view.locks.wall(view.now).as_unix_micros());
    let is_plausible_record = |record: &RunRecord| record.until.as_unix_micros() <= bound;

    match message {
        LockMessage::Reply(LockReply::RunRead { state, .. }) => is_plausible_record(&state.record),
        LockMessage::Reply(reply) => reply
            .granted_token()
            .is_none_or(|token| is_plausible_token(raft, token.0, token_base_bound(view, group))),
        LockMessage::Call(LockCall::Run(RunCall::Record { batch, .. })) => batch
            .records
            .iter()
            .all(|(_, record)| is_plausible_record(record)),
        // The call's own request is open, so the lowest open request cannot be above it.
        LockMessage::Call(
            LockCall::Acquire {
                request, lowest_open, ..
            }
            | LockCall::Acquires {
                first: request,
                lowest_open,
                ..
            }
            | LockCall::Cancel { request, lowest_open },
        ) => lowest_open <= request,
        LockMessage::Call(_) => true,
    }
}

/// Returns an upper bound for the first token of a group, unless this node's floor is higher.
fn token_base_bound(view: &View<'_>, group: GroupId) -> u64 {
    let sighting = view.sightings.get(group);
    if view.mode() == LockMode::BestEffort {
        // A best-effort group lifts its tokens above those of other groups, so its base can be any floor that
        // a node accepts.
        return sighting
            .map_or(0, |sighting| sighting.token_base)
            .max(MAX_CLOCK_BASE);
    }

    match sighting {
        Some(sighting) => sighting.token_base,
        None if view.raft.group() == Some(group) => 0,
        // A late grant can arrive after the sighting of its leader has expired.
        None => MAX_CLOCK_BASE,
    }
}

/// Returns whether the sender could lead its group in `term`. No other leader of that term may be known.
fn may_lead(raft: &Replica, envelope: &Envelope, term: Term, known: Term) -> bool {
    let is_current = raft.group() == Some(envelope.group) && raft.term() == term;
    let has_other_leader = is_current && raft.leader().is_some_and(|leader| leader != envelope.from);
    is_in_reach(term, known) && !has_other_leader
}

/// Returns whether an honest peer could send this token. Its group's first token is at most `announced`.
fn is_plausible_token(raft: &Replica, token: u64, announced: u64) -> bool {
    locks::is_plausible_token(token, raft.floor(), announced)
}

/// Returns whether an honest peer could have sent this announcement, whose floor a best-effort node adopts.
pub(super) fn is_plausible_announcement(raft: &Replica, announcement: &Announcement) -> bool {
    is_plausible_token(raft, announcement.floor, MAX_CLOCK_BASE)
}
