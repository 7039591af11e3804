//! The names of all rules, and how often each one applies.
//!
//! A rule that never applies checks nothing, and a rule that is mostly excused checks little. `quorate-sim coverage`
//! shows both. An excuse has to follow from the true history, or from facts that another rule checks.
//!
//! No rule has an excuse for an [exotic](crate::FaultKind::is_exotic) fault, unless `docs/design/safety.md` states that
//! exception. A rule that would need such an excuse is listed under `ordinary`, and is off in exotic runs.

use crate::report::RuleCount;
use crate::world::{NodeIndex, World};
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

/// Returns the content of an `Option` that a rule requires, or else the message with the name of the rule. This also
/// applies in exotic runs, because the checker cannot go on without that content.
macro_rules! require {
    ($rule:expr, $option:expr, $($message:tt)+) => {{
        let rule = rule!($rule);
        match rule.apply($option) {
            Some(content) => Ok(content),
            None => Err(format!("{rule:?}: {}", format_args!($($message)+))),
        }
    }};
}

/// Checks a rule, which can have an excuse: `check!(Name.unless(is_excused), holds, "message")`.
macro_rules! check {
    ($rule:ident.unless($is_excused:expr), $($rest:tt)+) => {
        match rule!($rule).is_excused($is_excused) {
            true => Ok(()),
            false => check!($rule, $($rest)+),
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
        /// Number of the first rule that applies only in ordinary runs.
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
        TokensBeginAboveFloors, BootstrapNeedsAgreement, SeatIsReal, SeatNeedsCaughtUpLearner, CreatorLeadsFirst,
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
        TakeoverWaitsForHold, TakeoverRaisesCeiling, RenewalKeepsGroupAndTerm, HoldCoversLeases,
        // standby
        PromotionIsStoredFirst, QuorumIncludesStandby, StandbyIsNamedInRenewal, OnlyNamedStandbyIsPromoted,
        PromotionBeginsLaterTerm,
        // runs
        WitnessKeepsRuns, RunIsReadUnderLock, RunIsNotInvented, RunIsNotRepeated, RunIsNotEarly,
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
        ReleaseEndsLease, LeaderKnowsItsLease, SkippedRunHasSucceeded, RequestRunsAtMostOnce,
        RefusedRequestDoesNotRun, TopicKeepsOrder, SavedCounterFitsRequests, StreamHasNoGap, StreamEndsWithError,
    }
    ordinary {
        // locks
        RequestEndsInTime, WaiterKeepsItsPlace, FreeLockReachesWaiter, ListIsComplete, ListIsLinearizable,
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
        BurstIsAnswered, OpenStreamIsCurrent, AlarmIsNotEarly, DueAlarmFires,
        // deployments
        DeploymentDropsNoInstance, DeploymentLeavesNoDoubt,
    }
}

thread_local! {
    /// How often each rule applied and was excused. A run stays on one thread.
    static COUNTS: [[Cell<u64>; 2]; NAMES.len()] = const { [const { [Cell::new(0), Cell::new(0)] }; NAMES.len()] };
    /// Whether the run on this thread has become exotic.
    static IS_EXOTIC: Cell<bool> = const { Cell::new(false) };
}

/// Switches the rules for ordinary runs off or on, for the run on this thread.
pub(crate) fn set_exotic(is_exotic: bool) {
    IS_EXOTIC.set(is_exotic);
}

impl Rule {
    /// Returns whether this rule applies only in ordinary runs, and the present run is exotic.
    pub(crate) fn is_off(self) -> bool {
        self as usize >= FIRST_ORDINARY && IS_EXOTIC.get()
    }

    /// Counts that this rule applies to a value.
    pub(crate) fn apply<T>(self, value: T) -> T {
        COUNTS.with(|counts| counts[self as usize][0].update(|count| count + 1));
        value
    }

    /// Counts an excuse if there is one, and returns whether there is one.
    pub(crate) fn is_excused(self, is_excused: bool) -> bool {
        if is_excused && !self.is_off() {
            COUNTS.with(|counts| counts[self as usize][1].update(|count| count + 1));
        }
        is_excused
    }
}

/// Returns the counts of all rules on this thread, and resets them.
pub(crate) fn take_counts() -> BTreeMap<&'static str, RuleCount> {
    COUNTS.with(|counts| {
        let counts = counts.iter().map(|[applied, excused]| RuleCount {
            applied: applied.take(),
            excused: excused.take(),
        });
        NAMES.iter().copied().zip(counts).collect()
    })
}

/// Adds the subject to the message of a rule that begins with a verb.
pub(super) fn about(node: NodeIndex, message: &str) -> String {
    message.replacen(": ", &format!(": {node} "), 1)
}

/// Adds the host to each process in the message of a rule, because the faults of a schedule name hosts.
pub(crate) fn with_hosts(world: &World, message: String) -> String {
    if !message
        .split_once(':')
        .is_some_and(|(name, _)| NAMES.contains(&name))
    {
        return message;
    }
    let parts = message.split_inclusive("process ").map(|part| {
        let (number, rest) = part.split_at(part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len()));
        let process = number
            .parse()
            .ok()
            .and_then(|number| world.processes().nth(number));
        match process.filter(|_| !rest.starts_with(" on host")) {
            Some((_, process)) => format!("{number} on host {}{rest}", process.host.0),
            None => part.to_owned(),
        }
    });
    parts.collect()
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
        assert_eq!(
            take_counts()["LogsMatch"],
            RuleCount {
                applied: 1,
                excused: 2
            }
        );
    }
}
