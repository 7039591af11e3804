//! Rules for the progress of open operations.
//!
//! - An open operation keeps sending while its process follows a leader, whether or not the calls arrive.
//! - In a quiet cluster, an operation is answered at once.

#[cfg(test)]
mod tests;

use super::Judge;
use crate::checkers::consensus::ledger::Ledger;
use crate::checkers::truth::{self, SEALED};
use crate::checkers::{Interval, consensus};
use crate::coverage::{Overlap, Overlapped, Tally};
use crate::observe::{Command, Observer, SimEvent};
use crate::world::{NodeIndex, World};
use quorate_core::locks::{LockCall, LockMessage, LockReply, RequestNumber, RunCall, Token};
use quorate_core::tap::Content;
use quorate_core::{Duration, Event, Instant, LockEvent, LockId, RaftId};
use std::collections::BTreeMap;

/// Maximum time of an operation on a fast network: 50 round trips, but less than any retransmission takes.
const AT_ONCE: Duration = Duration::from_millis(30);
/// Time between the two calls that make a lease longer.
const SECOND_CALL: Duration = Duration::from_millis(100);
/// Maximum time between two calls of an open operation. A client repeats each call within a second.
const SILENCE: Duration = Duration::from_millis(1_500);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    Acquire {
        key: String,
    },
    /// A list or a revocation.
    Query,
    /// A read or a list of runs, which may wait for the records of all members.
    Read,
    Watch,
    Hold {
        token: Token,
        ttl: Duration,
        state: Option<Overlapped>,
    },
    /// The application is done with a lock or a request. The group has to learn that from this replica.
    Release {
        token: Token,
        owner: RaftId,
    },
    Cancel {
        owner: RaftId,
    },
}

/// An open operation. Its times are on the clock of its host.
#[derive(Debug)]
struct Operation {
    kind: Kind,
    /// Since when it needs an answer. `None` for a watch that has its first answer, and for a lease that
    /// is no longer renewed.
    due: Option<Instant>,
    /// When it began, or when its last call was sent.
    sent: Instant,
}

#[derive(Debug, Default)]
struct Client {
    /// The open operations by the numbers of their ids.
    operations: BTreeMap<u64, Operation>,
    /// The leader that its seat follows.
    leader: Option<RaftId>,
    /// When its leader last changed, or it last lacked a session.
    blocked_at: Instant,
}

/// Checks that the operations of all clients make progress.
#[derive(Debug)]
pub(in crate::checkers) struct Progress {
    truth: truth::Shared,
    consensus: consensus::Shared,
    tally: Tally,
    clients: BTreeMap<NodeIndex, Client>,
    interval: Interval,
}

impl Observer for Progress {
    fn name(&self) -> &'static str {
        "progress"
    }

    fn observe(&mut self, world: &World, sim_event: &SimEvent<'_>) -> Result<(), String> {
        let (now, local) = (world.now(), |node| world.clock(world.process(node).host));
        match *sim_event {
            SimEvent::Command { node, command } => {
                self.clients
                    .entry(node)
                    .or_default()
                    .on_command(local(node), command, &self.tally)
            }
            SimEvent::Event {
                node,
                event: Event::Lock(event),
            } => {
                self.clients
                    .entry(node)
                    .or_default()
                    .on_event(world, node, event, &self.tally);
            }
            SimEvent::FrameSent {
                node,
                content: Content::Lock(envelope),
            } => {
                if let (LockMessage::Call(call), Some(client)) =
                    (&envelope.message, self.clients.get_mut(&node))
                {
                    client.on_call(local(node), call);
                }
            }
            // The interval of an acquire begins again with each answer.
            SimEvent::FrameReceived {
                node,
                content: Content::Lock(envelope),
            } => {
                if let LockMessage::Reply(LockReply::Queued { request } | LockReply::Denied { request, .. }) =
                    envelope.message
                    && let Some(client) = self.clients.get_mut(&node)
                {
                    client.on_request(local(node), request);
                }
            }
            SimEvent::Sent { datagram, .. }
                if datagram.head[1] != SEALED || datagram.head[0] != SIMULATED =>
            {
                if let Some(client) = datagram.sender.and_then(|sender| self.clients.get_mut(&sender)) {
                    client.blocked_at = now;
                }
            }
            SimEvent::Stopped { node } => _ = self.clients.remove(&node),
            SimEvent::Settled { node } => {
                if let (Some(client), Some(node)) = (self.clients.get_mut(&node), world.process(node).node())
                {
                    let replica = node.replica();
                    let follows = replica.is_seated() && replica.leadership().is_none();
                    let leader = if follows { replica.leader() } else { None };
                    if std::mem::replace(&mut client.leader, leader) != leader {
                        client.blocked_at = now;
                    }
                }
                if self.interval.is_due(now) {
                    return self.check_all(world);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// First byte of a datagram whose frames are readable.
const SIMULATED: u8 = 0x7f;

impl Progress {
    pub(in crate::checkers) const fn new(
        truth: truth::Shared,
        consensus: consensus::Shared,
        tally: Tally,
    ) -> Self {
        Self {
            truth,
            consensus,
            tally,
            clients: BTreeMap::new(),
            interval: Interval::new(Duration::from_millis(40)),
        }
    }

    fn check_all(&mut self, world: &World) -> Result<(), String> {
        let (now, truth, consensus) = (world.now(), self.truth.borrow(), self.consensus.borrow());
        let judge = Judge::new(world, &consensus);
        let ledger = judge.current_group();
        let running = world.processes().filter(|(_, process)| process.ended.is_none());
        let min_max_ttl = running
            .map(|(_, process)| process.config.max_ttl)
            .min()
            .unwrap_or_default();
        for (&node, client) in &mut self.clients {
            let process = world.process(node);
            let Some(me) = process.node().map(|node| node.replica().id()) else {
                continue;
            };
            client
                .operations
                .retain(|&number, operation| !operation.is_done(ledger, me, number));
            if process.leaving.is_some() {
                continue;
            }
            let (since, local) = (now - SILENCE, world.clock(process.host));
            let can_send = client
                .leader
                .and_then(|leader| world.find(leader.node))
                .is_some_and(|leader| {
                    client.blocked_at < since
                        && truth.undisturbed_since(node, since)
                        && truth.node(node).overloaded_at < since
                        && truth.path(node, leader).sent_at > now - SILENCE / 3
                });
            for (&number, operation) in &client.operations {
                let fails = |what: &str| format!("{node} {what} {:?}, number {number}", operation.kind);
                let is_open =
                    operation.kind == Kind::Watch || operation.due.is_some_and(|due| due + SILENCE < local);
                if is_open {
                    check!(
                        OperationKeepsSending.unless(!can_send),
                        operation.sent + SILENCE >= local,
                        "{}",
                        fails("has a leader, but no longer sends")
                    )?;
                }

                let Some(due) = operation.due.filter(|&due| due < local) else {
                    continue;
                };
                // An operation from before the quiet time has had `SILENCE` for its next call.
                let since = now - SILENCE.min(local - due);
                let is_quiet = world.quiet_since.is_some_and(|quiet| quiet <= since);
                if is_quiet && ledger.is_some_and(|ledger| operation.is_slow(now, ledger, me, min_max_ttl)) {
                    check!(
                        OperationIsAnsweredAtOnce.unless(truth.was_overloaded(since)),
                        local <= due + AT_ONCE,
                        "{}",
                        fails(&format!("has waited for {:.3?} on a quiet network:", local - due))
                    )?;
                }
            }
        }
        Ok(())
    }
}

impl Operation {
    /// Returns whether the operation has ended without an event.
    fn is_done(&self, ledger: Option<&Ledger>, me: RaftId, number: u64) -> bool {
        let table = ledger.map(Ledger::table);
        match self.kind {
            Kind::Release { token, owner } => {
                owner != me || table.is_none_or(|table| table.holder(token).is_none())
            }
            Kind::Cancel { owner } => {
                let request = RequestNumber(number);
                owner != me
                    || table.is_none_or(|table| {
                        table.waits_for(me, request).is_none() && table.granted(me, request).is_none()
                    })
            }
            _ => false,
        }
    }

    /// Returns whether an operation that is due waits only for the protocol, not for other users.
    fn is_slow(&self, now: Instant, ledger: &Ledger, me: RaftId, min_max_ttl: Duration) -> bool {
        match &self.kind {
            Kind::Read => false,
            Kind::Acquire { key } => {
                let is_queued = ledger
                    .table()
                    .lock(key)
                    .is_some_and(|lock| lock.queue().any(|waiter| waiter.owner == me));
                !is_queued && ledger.changed_at(key).is_none_or(|at| at + AT_ONCE < now)
            }
            // A leader with a lower `max_ttl` answers renewals without extending the lease.
            Kind::Hold { ttl, .. } => *ttl <= min_max_ttl,
            _ => true,
        }
    }
}

impl Client {
    fn begin(&mut self, now: Instant, id: LockId, kind: Kind) {
        self.operations.insert(
            id.number(),
            Operation {
                kind,
                due: Some(now),
                sent: now,
            },
        );
    }

    /// Counts an action on a lock that is in the middle of another one. Then the lock is in the state `next`.
    fn overlap(&mut self, id: LockId, action: Overlap, next: Option<Overlapped>, tally: &Tally) {
        if let Some(Operation {
            kind: Kind::Hold { state, .. },
            ..
        }) = self.operations.get_mut(&id.number())
        {
            if let Some(state) = *state {
                tally.count_overlap(state, action);
            }
            if *state != Some(Overlapped::Stopping) {
                *state = next;
            }
        }
    }

    fn on_command(&mut self, now: Instant, command: &Command, tally: &Tally) {
        match *command {
            Command::Lock {
                ref request,
                result: Ok(id),
            } => self.begin(
                now,
                id,
                Kind::Acquire {
                    key: request.key.clone(),
                },
            ),
            Command::ListLocks { result: Ok(id), .. } | Command::RevokeLock { result: Ok(id), .. } => {
                self.begin(now, id, Kind::Query)
            }
            Command::ReadRun { result: Ok(id), .. } | Command::ListRuns { result: Ok(id) } => {
                self.begin(now, id, Kind::Read)
            }
            Command::WatchLock { result: Ok(id), .. } => self.begin(now, id, Kind::Watch),
            Command::Unlock {
                id, result: Ok(()), ..
            } => {
                self.overlap(id, Overlap::Release, None, tally);
                if self
                    .operations
                    .get(&id.number())
                    .is_some_and(|operation| operation.kind == Kind::Watch)
                {
                    self.operations.remove(&id.number());
                }
            }
            Command::SetLockTtl { id, ttl: new, result } => {
                self.overlap(
                    id,
                    Overlap::SetTtl,
                    result.ok().map(|_| Overlapped::ChangingTtl),
                    tally,
                );
                if result.is_ok()
                    && let Some(Operation {
                        kind: Kind::Hold { ttl, .. },
                        due,
                        ..
                    }) = self.operations.get_mut(&id.number())
                {
                    // The first renewal of a shorter lease may not extend it, so that only the next one has an event.
                    *due = Some(now + SECOND_CALL + new / 12);
                    *ttl = new;
                }
            }
            Command::StopRenewing { id, result: Ok(()) } => self.expect_no_answer(id),
            _ => {}
        }
    }

    fn expect_no_answer(&mut self, id: LockId) {
        if let Some(operation) = self.operations.get_mut(&id.number()) {
            operation.due = None;
        }
    }

    fn on_event(&mut self, world: &World, node: NodeIndex, event: &LockEvent, tally: &Tally) {
        let process = world.process(node);
        let now = world.clock(process.host);
        let Some(owner) = process.node().map(|node| node.replica().id()) else {
            return;
        };
        // A lease is renewed when two thirds of it remain, less the drift. Without fixed seats, it can be shorter than its ttl.
        let renewal = |until: Instant, ttl: Duration| {
            let lease = if process.config.locks.quorum_size() == 0 {
                ttl.min(until - now)
            } else {
                ttl
            };
            let rest = lease * u32::from(660 - process.config.drift_permille) / 1000;
            now + (until - now).saturating_sub(rest) + SECOND_CALL
        };
        match *event {
            LockEvent::Granted {
                id,
                token,
                until,
                ttl,
                ..
            } => {
                let kind = Kind::Hold {
                    token: Token(token),
                    ttl,
                    state: None,
                };
                self.operations.insert(
                    id.number(),
                    Operation {
                        kind,
                        due: Some(renewal(until, ttl)),
                        sent: now,
                    },
                );
            }
            LockEvent::Renewed { id, until } => {
                if let Some(Operation {
                    kind: Kind::Hold { ttl, state, .. },
                    due: Some(due),
                    ..
                }) = self.operations.get_mut(&id.number())
                {
                    *due = renewal(until, *ttl);
                    state.take_if(|state| *state == Overlapped::ChangingTtl);
                }
            }
            LockEvent::Stop { id, .. } => {
                self.overlap(id, Overlap::Stop, Some(Overlapped::Stopping), tally);
                self.expect_no_answer(id);
            }
            LockEvent::Lost { id, .. } | LockEvent::Released { id } => {
                if let Some(Operation {
                    kind: Kind::Hold { token, .. },
                    ..
                }) = self.operations.remove(&id.number())
                {
                    self.begin(now, id, Kind::Release { token, owner });
                }
            }
            LockEvent::Changed { id } => self.expect_no_answer(id),
            LockEvent::Failed { id, .. }
            | LockEvent::Listed { id, .. }
            | LockEvent::Revoked { id, .. }
            | LockEvent::RunRead { id, .. }
            | LockEvent::RunsListed { id, .. } => {
                if let Some(Operation {
                    kind: Kind::Acquire { .. },
                    ..
                }) = self.operations.remove(&id.number())
                {
                    self.begin(now, id, Kind::Cancel { owner });
                }
            }
            _ => {}
        }
    }

    /// Records a call as a sign of the operations that it may belong to.
    fn on_call(&mut self, now: Instant, call: &LockCall) {
        match call {
            LockCall::Acquire { request, .. } => self.on_request(now, *request),
            LockCall::Wait { requests, .. } => {
                requests.iter().for_each(|&request| self.on_request(now, request))
            }
            LockCall::Revoke { request, .. }
            | LockCall::List { request, .. }
            | LockCall::Watch { request, .. }
            | LockCall::Run(RunCall::Read { request, .. } | RunCall::List { request, .. }) => {
                _ = self
                    .operations
                    .entry(request.0)
                    .and_modify(|operation| operation.sent = now)
            }
            LockCall::Renew { tokens, .. } => self.record(
                now,
                |kind| matches!(kind, Kind::Hold { token, .. } if tokens.contains(token)),
            ),
            LockCall::Raise { token: raised, .. } => self.record(
                now,
                |kind| matches!(kind, Kind::Hold { token, .. } if token == raised),
            ),
            // A release waits for the record of its run, and for room among the other releases.
            LockCall::Release { .. } | LockCall::Cancel { .. } | LockCall::Run(_) => {
                self.record(now, |kind| {
                    matches!(kind, Kind::Release { .. } | Kind::Cancel { .. })
                });
            }
        }
    }

    fn on_request(&mut self, now: Instant, request: RequestNumber) {
        match self.operations.get_mut(&request.0) {
            Some(operation) => operation.sent = now,
            // One of the requests continues under a new number.
            None => self.record(now, |kind| matches!(kind, Kind::Acquire { .. })),
        }
    }

    fn record(&mut self, now: Instant, selects: impl Fn(&Kind) -> bool) {
        for operation in self
            .operations
            .values_mut()
            .filter(|operation| selects(&operation.kind))
        {
            operation.sent = now;
        }
    }
}
