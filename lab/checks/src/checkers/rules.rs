//! The names of all rules, and counters for how often each one applies.
//!
//! A rule that never applies checks nothing, and a rule that is usually excused checks little. `quorate-sim
//! coverage` shows both. An excuse must follow from the true history, or from facts that another rule checks.
//!
//! No rule is excused by an [exotic](quorate_sim::FaultKind::is_exotic) fault unless `docs/design/safety.md`
//! states that exception. A rule that would need such an excuse is listed under `ordinary` and is off in
//! exotic runs.

use quorate_sim::{NodeIndex, RuleCount, World};
use std::cell::Cell;
use std::collections::BTreeMap;

/// Returns the rule with this name, or the value of this expression.
macro_rules! rule {
    ($rule:expr) => {{
        #[allow(unused_imports, reason = "the rule can be a variable")]
        use $crate::checkers::rules::Rule::*;
        let rule: $crate::checkers::rules::Rule = $rule;
        rule
    }};
}

/// Unwraps an `Option` that a rule requires to be `Some`, or returns the message prefixed with the rule's
/// name. This applies even in exotic runs, because the checker cannot continue without the value.
macro_rules! require {
    ($rule:expr, $option:expr, $($message:tt)+) => {{
        let rule = rule!($rule);
        match rule.apply($option) {
            Some(content) => Ok(content),
            None => Err(format!("{rule:?}: {}", format_args!($($message)+))),
        }
    }};
}

/// Checks a rule, optionally with an excuse: `check!(Name.unless(is_excused), holds, "message")`.
///
/// The condition is not evaluated if the rule is excused, and the message is formatted only on a violation.
macro_rules! check {
    ($rule:ident.unless($is_excused:expr), $($rest:tt)+) => {
        if rule!($rule).is_excused($is_excused) {
            Ok(())
        } else {
            check!($rule, $($rest)+)
        }
    };
    ($rule:expr, $holds:expr, $($message:tt)+) => {{
        let holds: bool = $holds;
        match rule!($rule) {
            rule if rule.is_off() => Ok(()),
            rule => require!(rule, holds.then_some(()), $($message)+),
        }
    }};
}

macro_rules! rules {
    (always { $($always:ident,)+ } ordinary { $($ordinary:ident,)+ }) => {
        /// A rule of the checkers, of the calm phase, or of the built-in program.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Rule { $($always,)+ $($ordinary,)+ }

        const NAMES: &[&str] = &[$(stringify!($always),)+ $(stringify!($ordinary),)+];
        /// Index of the first rule that applies only in ordinary runs.
        const FIRST_ORDINARY: usize = [$(Rule::$always,)+].len();
    };
}

rules! {
    always {
        // promises
        PromisesFitCapacity,
        // consensus
        ObserversHaveNoLog, ObserversHaveNoSeat, ReplicaIdRises, TokenFloorRises, ReplicaKeepsItsGroup,
        TermAndCommitRise, OneVotePerTerm, OlderGroupCommitsNothing, OlderGroupCompletesNoRound,
        TokensRiseAcrossGroups, RoundsNeedBootstrap, VoteNeedsCampaign, VoteNeedsLongerLog, TokensBeginAtWallClock,
        TokensBeginAboveFloors, BootstrapNeedsAgreement, FoundersLeaveNoQuorum,
        SeatIsReal, SeatNeedsCaughtUpLearner, CreatorLeadsFirst,
        OneBootstrapPerGroup, SeatsAreInRange, OnlySeatsLead, OneLeaderPerTerm, LeaderHasVotes,
        LeaderHasCommittedEntries, CommitIsInLog, SnapshotIsCommitted, CommittedEntriesStay, CommitNeedsQuorum,
        LogIsWellFormed, StateFollowsLog, TableFollowsLog, SnapshotRestoresTable, SeatsFollowLog, LogsMatch,
        OneSeatPerName, OneSeatChangeAtATime, SeatChangeNeedsOwnTerm, GroupWaitsForGrace, EffectFitsChange,
        TableShowsChange, QueueIsServedInOrder,
        // premises
        ReplicaAdoptsHigherTerm, BootstrapVoteNeedsRequest, VoteNeedsBootstrap, VoteNeedsRequest,
        AckNeedsOfferedRound, AckNeedsStoredEntry, LeaderCountsOnlyAnswers, RoundNeedsQuorum, LeaderServesInOwnTerm,
        ElectionNeedsReceivedVotes, BootstrapNeedsReceivedVotes, BootstrapRespectsReceivedFloors,
        FloorIsAboveKnownTokens, LeaseAnswersCall, GrantNeedsLaterQuorum, RenewalNeedsLaterRound,
        EndedLeaseIsNotRenewed, QueueGrantIsShort, RepeatedGrantIsShort, LeaseIsWithinCommittedTtl,
        LeaderCoversPromises, LeaseExpiresAfterPromises, OnlyLeaverLosesLocks, LeaseNeedsReply,
        // witness
        RecordIsWellFormed, RecordIsWrittenOnce, WriteFollowsRead, ReleaseNeedsEmptyTable, MandateNeedsWrite,
        MandateFitsWrite, TokensStayBelowCeiling, LeaseFitsMandate, EmptyWitnessNeedsWait, CeilingRises,
        TakeoverWaitsForHold, TakeoverRaisesCeiling, RenewalKeepsGroupAndTerm, AdoptionNeedsMandate,
        HoldCoversLeases,
        // standby
        PromotionIsStoredFirst, QuorumIncludesStandby, StandbyIsNamedInRenewal, OnlyNamedStandbyIsPromoted,
        PromotionBeginsLaterTerm,
        // runs
        WitnessKeepsRuns, RunIsReadUnderLock, RunIsNotInvented, RunIsNotRepeated, RunIsNotEarly, RunIsNotForgotten,
        AwaitedRunIsStored, SuccessIsWrittenAtOnce,
        // locks
        RequestHasOneOutcome, GrantIsCommitted, GrantFitsRequest, LeaseFitsRequest, RenewalExtendsValidLease,
        StopIsWithinLease, LeaseIsNotLostEarly, LossIsOnTime, LocalLeaseEndsFirst, OlderGroupHasNoLease,
        HoldersFitCapacity, TokensRise, FenceRefusesEarlierGrant, AbandonStopsHolders, FirstLeaseIsShort,
        LeaderOutlastsHolder, ConfirmedReleaseIsCommitted, RevocationIsTrue, ListedHolderIsReal, ListObeysFilter,
        TableForgetsUnusedLocks, SuspensionKeepsLock,
        // membership
        NoEventAfterLeaving, JoinsAndDeparturesAlternate, MemberIsCompatible, GoodbyeIsReal, QuorumEventIsTrue,
        ListMatchesEvents, FinalListIsExact, OldKeyIsUnused,
        // messaging
        MessageArrivesOnceInOrder, OneOutcomePerTarget, ReplyFitsRequest,
        // session
        OnlyAuthenticDatagramsOpen, DatagramOpensOnce, HandshakesAreBounded,
        // bounds and usage
        DatagramFits, DatagramsAreBounded, NoBusyTimer, MemoryIsBounded, NumbersArePlausible,
        // calm
        MembersFindEachOther, GroupOpensInTime, OperationsWorkInCalm, RecoveryLasts, VotersLearnCommits,
        ProgramEndsInCalm, DriverReturnsToIdle,
        // program
        WorkersFitCapacity, WorkStopsWithLease, OldInstanceIsNotPolled, InboxEndsWithWork, AllLocksAreHeld, LeaseIsConsistent,
        ReleaseEndsLease, LeaderKnowsItsLease, SkippedRunHasSucceeded, RequestedRunHasSucceeded, RequestRunsAtMostOnce,
        RefusedRequestDoesNotRun, TopicKeepsOrder, SavedCounterFitsRequests, StreamHasNoGap, StreamEndsWithError,
        EndedStreamIsComplete, SubscriberLeavesOnce,
    }
    ordinary {
        // locks
        RequestEndsInTime, RequestReachesTable, FreeLockReachesWaiter, ListIsComplete, ListIsLinearizable,
        WatcherKnowsState,
        // membership
        MemberIsReal, LeaverStaysAway, LeavingEndsInTime,
        // messaging
        OutcomeIsInTime, ExpiredRequestIsDropped, LostMessageIsReported,
        // session
        DatagramOpensOnlyAtRecipient,
        // calm
        StatusIsTrue, LocksResumeAfterFault, RestartedVoterGetsSeat, LeaderOutlastsFaultOfOthers, HolderKeepsLock,
        RestartFormsGroup, NewGroupOpensAfterGrace, LocksOutlastWitness, LocksReturnWithWitness,
        // program
        RecoveredNodeIsHealthy, WatchIsCurrent, PlannedRunIsDoneOrReported, ShardHasOneWorker, ReplyComesFromHandler,
        ShardsEvenOut, ShardsComeToRest, GaugesReturnToZero, EachNodeAnswersOnce, LoopEndsOnlyAtShutdown,
        BurstIsAnswered, OpenStreamIsCurrent, PresenceMatchesStreams, AlarmIsNotEarly, DueAlarmFires,
        HogSparesBystander,
        // deployments
        DeploymentDropsNoInstance, DeploymentLeavesNoDoubt,
    }
}

/// How often one rule applied and how often it was excused.
struct RuleCounters {
    applied: Cell<u64>,
    excused: Cell<u64>,
}

impl RuleCounters {
    const fn new() -> Self {
        Self {
            applied: Cell::new(0),
            excused: Cell::new(0),
        }
    }

    /// Returns the counts, and resets them.
    fn take(&self) -> RuleCount {
        let mut count = RuleCount::default();
        count.applied = self.applied.take();
        count.excused = self.excused.take();
        count
    }
}

thread_local! {
    /// The counters of each rule. A run stays on one thread.
    static COUNTS: [RuleCounters; NAMES.len()] = const { [const { RuleCounters::new() }; NAMES.len()] };
    /// Whether the run on this thread has become exotic.
    static IS_EXOTIC: Cell<bool> = const { Cell::new(false) };
}

/// Marks the run on this thread as exotic or ordinary, which switches the ordinary rules off or on.
pub(crate) fn set_exotic(is_exotic: bool) {
    IS_EXOTIC.set(is_exotic);
}

impl Rule {
    /// Returns whether this rule applies only in ordinary runs, and the current run is exotic.
    pub(crate) fn is_off(self) -> bool {
        self as usize >= FIRST_ORDINARY && IS_EXOTIC.get()
    }

    /// Counts one application of this rule and passes `value` through.
    pub(crate) fn apply<T>(self, value: T) -> T {
        COUNTS.with(|counts| counts[self as usize].applied.update(|count| count + 1));
        value
    }

    /// Counts an excuse if `is_excused` is true, and passes it through.
    pub(crate) fn is_excused(self, is_excused: bool) -> bool {
        if is_excused && !self.is_off() {
            COUNTS.with(|counts| counts[self as usize].excused.update(|count| count + 1));
        }
        is_excused
    }
}

/// Returns the counts of all rules on this thread, and resets them.
pub(crate) fn take_counts() -> BTreeMap<&'static str, RuleCount> {
    COUNTS.with(|counts| {
        let counts = counts.iter().map(RuleCounters::take);
        NAMES.iter().copied().zip(counts).collect()
    })
}

/// Inserts `node` as the subject of a violation message that starts with a verb.
pub(super) fn about(node: NodeIndex, message: &str) -> String {
    message.replacen(": ", &format!(": {node} "), 1)
}

/// Adds the host after each process that a violation message names, because scheduled faults refer to hosts.
pub(crate) fn with_hosts(world: &World, message: String) -> String {
    let is_from_rule = message
        .split_once(':')
        .is_some_and(|(name, _)| NAMES.contains(&name));
    if !is_from_rule {
        return message;
    }

    // Splitting after the word leaves each process number at the start of a part.
    let mut annotated = String::new();
    for part in message.split_inclusive("process ") {
        let digits = part
            .find(|next: char| !next.is_ascii_digit())
            .unwrap_or(part.len());
        let (number, rest) = part.split_at(digits);
        let process = number
            .parse()
            .ok()
            .and_then(|number| world.processes().nth(number));

        if let Some((_, process)) = process
            && !rest.starts_with(" on host")
        {
            annotated.push_str(&format!("{number} on host {}{rest}", process.host.0));
        } else {
            annotated.push_str(part);
        }
    }
    annotated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordinary_rule_is_off_when_run_is_exotic() {
        for is_exotic in [true, false] {
            set_exotic(is_exotic);
            assert_eq!(check!(RequestEndsInTime, false, "late").is_ok(), is_exotic);
            assert!(check!(WorkersFitCapacity, false, "two workers").is_err());
        }
    }

    #[test]
    fn rule_is_counted_and_named() {
        take_counts();
        assert_eq!(check!(LogsMatch, true, "unused"), Ok(()));
        assert_eq!(check!(LogsMatch.unless(true), false, "unused"), Ok(()));

        let broken = check!(LogsMatch.unless(false), false, "has entry {}", 7);
        let message = about(NodeIndex(1), &broken.unwrap_err());
        let sim = crate::checkers::testing::cluster();
        assert_eq!(
            with_hosts(sim.world(), message),
            format!(
                "LogsMatch: process 1 on host {} has entry 7",
                sim.world().process(NodeIndex(1)).host.0
            )
        );

        take_counts();
        let _ = [false, true, true].map(|is_excused| check!(LogsMatch.unless(is_excused), true, "unused"));
        let count = take_counts()["LogsMatch"];
        assert_eq!((count.applied, count.excused), (1, 2));
    }
}
