//! The names of all rules, and how often each one applies.
//!
//! A rule that never applies checks nothing, and a rule that is mostly excused checks little. `quorate-sim coverage`
//! shows both. An excuse has to follow from the true history, never from a verdict of the node that is checked.

use crate::report::RuleCount;
use crate::world::{NodeIndex, World};
use std::cell::Cell;
use std::collections::BTreeMap;

/// Returns the content of an `Option` that a rule requires, or else the message with the name of the rule.
macro_rules! require {
    ($rule:expr, $option:expr, $($message:tt)+) => {{
        let rule: $crate::checkers::rules::Rule = {
            #[allow(unused_imports, reason = "the rule can be a variable")]
            use $crate::checkers::rules::Rule::*;
            $rule
        };
        match rule.apply($option) {
            Some(content) => Ok(content),
            None => Err(format!("{rule:?}: {}", format_args!($($message)+))),
        }
    }};
}

/// Checks a rule, which can have an excuse: `check!(Name.unless(is_excused), holds, "message")`.
macro_rules! check {
    ($rule:ident.unless($is_excused:expr), $($rest:tt)+) => {
        match $crate::checkers::rules::Rule::$rule.is_excused($is_excused) {
            true => Ok(()),
            false => check!($rule, $($rest)+),
        }
    };
    ($rule:expr, $holds:expr, $($message:tt)+) => {
        require!($rule, bool::then_some($holds, ()), $($message)+)
    };
}

macro_rules! rules {
    ($($name:ident,)+) => {
        /// A rule of the checkers, of the calm phase, or of the built-in program.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Rule { $($name,)+ }

        const NAMES: &[&str] = &[$(stringify!($name),)+];
    };
}

rules! {
    // program
    RecoveredNodeIsHealthy, HandleKnowsMembers, WatchIsCurrent, RevocationReachesHolder, DroppedLockReachesWaiter,
    RunIsDoneOnce, PlannedRunIsDoneOrReported, ShardHasOneWorker, ReplyComesFromHandler, ShardsEvenOut,
    GaugesReturnToZero, WorkersFitCapacity, RequestRunsAtMostOnce, RefusedRequestDoesNotRun, TopicKeepsOrder,
    AllLocksAreHeld, WorkStopsWithLease, LeaseIsConsistent, ReleaseEndsLease, LeaderKnowsItsLease,
    SkippedRunHasSucceeded, PagesObeyFilter, HandlerRunsUnderLease, EachNodeAnswersOnce, LoopEndsOnlyAtShutdown,
    ClosedNodeRefuses, BurstIsAnswered, CountersMatchEvents, OutcomeIsRecorded, RequestWaitsForState,
    ReturnedWorkResumesAfterPause, CallTakesItsTime, ListShowsRequests, ErrorNamesCause, LeaseFollowsTtl,
    // bounds
    DatagramFits, NoBusyTimer, TimerIsOnTime, WakeUpsAreBounded, DatagramsAreBounded, TimerFires, CountersRise,
    DatagramsAreCounted,
    // consensus
    ObserversHaveNoLog, WaiterKeepsItsPlace, ObserversHaveNoSeat, ConflictIsReal, GroupYieldsToHigherRank,
    ReplicaIdRises, TokenFloorRises, ReplicaKeepsItsGroup, TermAndCommitRise, OneVotePerTerm,
    OlderGroupCommitsNothing, OlderGroupCompletesNoRound, TokensRiseAcrossGroups, LeaderHearsQuorum,
    QuorumStaysWhenSeatIsEmptied, RoundsNeedBootstrap, ElectionNeedsPreVotes, AbandonNeedsNewQuorum,
    BootstrapGetsItsTime, BootstrapWaitsForAllVoters, VoteNeedsCampaign, VoteNeedsLongerLog, TokensBeginAtWallClock,
    TokensBeginAboveFloors, BootstrapNeedsAgreement, SeatIsReal, SeatNeedsCaughtUpLearner, EmptiedSeatHasSuccessor,
    CreatorLeadsFirst, OneBootstrapPerGroup, SeatsAreInRange, OnlySeatsLead, OneLeaderPerTerm, LeaderHasVotes,
    LeaderHasCommittedEntries, CommitIsInLog, SnapshotIsCommitted, CommittedEntriesStay, CommitNeedsQuorum,
    LogIsWellFormed, StateFollowsLog, TableFollowsLog, SnapshotRestoresTable, SeatsFollowLog, LogsMatch,
    OneSeatPerName, OneSeatChangeAtATime, SeatChangeNeedsOwnTerm, GroupWaitsForGrace, EffectFitsChange,
    TableShowsChange, QueueIsServedInOrder,
    // locks
    LockIdIsKnown, LockIdIsNew, WarningIsInLastThird, StopIsWithinLease, LeaseIsNotLostEarly, LossIsOnTime,
    LocalLeaseEndsFirst, ReleaseIsReported, LeaseFitsRequest, GrantIsCommitted, GrantFitsRequest,
    TokenIsReportedOnce, RenewalExtendsValidLease, OlderGroupHasNoLease, HoldersFitCapacity, TokensRise,
    AbandonStopsHolders, FirstLeaseIsShort, LeaderOutlastsHolder, ListObeysFilter,
    ListIsComplete, QueryHasOneAnswer, QueryFailsForReason, QueryEndsInTime, AnswerFitsQuery,
    ConfirmedReleaseIsCommitted, RevocationIsTrue, ListedHolderIsReal, ListIsLinearizable, ListIsSorted,
    RequestIsRefusedForReason, RequestIsValid, RequestFailsForReason, RequestHasOneOutcome, FenceAdmitsHolder,
    FenceRefusesEarlierGrant, RequestTimesOutAtDeadline, NoQuorumIsTrue, IsolationIsReported, FreeLockReachesWaiter,
    TableIsBounded, RequestEndsInTime, LeavingEndsRequests, TableForgetsLeavers, TableForgetsUnusedLocks,
    WatcherKnowsState,
    // progress
    OperationKeepsSending, OperationIsAnsweredAtOnce,
    // membership
    NoEventAfterLeaving, ReadyIsReportedOnce, QuarantineIsConsistent, MemberIsReal, MemberIsCompatible,
    JoinsAndDeparturesAlternate, LeaverStaysAway, ReturnNeedsHigherIncarnation, IncarnationRises, GoodbyeIsReal,
    ReplacementIsReal, ReplacedMemberHasEnded, QuorumEventIsTrue, QuarantineNeedsOtherSettings,
    IsolatedNodeForgetsMembers, QuorumChangeIsReported, MemberHasSource, GoodbyeIsNoFailure, ReachableMemberStays,
    PauseIsNoEvidence, FailureNeedsIndirectProbes, LeavingNeedsRequest, LeavingSaysGoodbye, LeavingEndsWithAcks,
    LeavingEndsInTime, FinalListIsExact, OldKeyIsUnused, FailureIsDetectedInTime, ListMatchesEvents,
    AddressFollowsMove, FinalDetailsAreTrue, ReadyIsInTime, ReadyNodeListsAll,
    // messaging
    LostMessageIsReported, AcknowledgedMessageArrives, MessageIsRefusedForReason, MessageIsValid,
    ReplyNeedsOpenRequest, MessageHasSender, MessageArrivesOnceInOrder, AcknowledgedMessageIsNotSkipped,
    ExpiredRequestIsDropped, RequestArrivesOnce, OneOutcomePerTarget, DeliveryFailsForReason, ReplyFitsRequest,
    MessageArrivesOnGoodPath, OutcomeIsInTime,
    // premises
    ReplicaAdoptsHigherTerm, BootstrapVoteNeedsRequest, VoteNeedsBootstrap, VoteNeedsRequest, AckNeedsOfferedRound,
    AckNeedsStoredEntry, LeaderCountsOnlyAnswers, RoundNeedsQuorum, LeaderServesInOwnTerm,
    ElectionNeedsReceivedVotes, BootstrapNeedsReceivedVotes, BootstrapRespectsReceivedFloors,
    FloorIsAboveKnownTokens, LeaseAnswersCall, GrantNeedsLaterQuorum, RenewalNeedsLaterRound,
    EndedLeaseIsNotRenewed, QueueGrantIsShort, RepeatedGrantIsShort, LeaseIsWithinCommittedTtl,
    LeaderCoversPromises, LeaseExpiresAfterPromises, OnlyLeaverLosesLocks, LeaseNeedsReply,
    // promises
    PromisesFitCapacity,
    // runs
    WitnessKeepsRuns, RunIsReadUnderLock, RunIsNotInvented, RunIsNotRepeated, RunIsNotEarly,
    // session
    OnlyAuthenticDatagramsOpen, DatagramOpensOnlyAtRecipient, DatagramOpensOnce, AuthenticDatagramIsNotForged,
    NewDatagramIsNotReplayed, AddressIsProvedFirst, UnknownKeyIsReportedRarely, SessionIsRekeyed,
    HandshakesAreBounded, StaleChallengeIsRefused,
    // standby
    PromotionIsStoredFirst, QuorumIncludesStandby, StandbyIsNamedInRenewal, OnlyNamedStandbyIsPromoted,
    PromotionBeginsLaterTerm,
    // timers
    BrokenSessionIsReplaced, PartnerGetsHeartbeats, MemberKeepsSending,
    // usage
    NumbersArePlausible, HalfOpenSessionExpires, MemoryIsBounded,
    // witness
    RecordIsWellFormed, RecordIsWrittenOnce, WriteFollowsRead, ReleaseNeedsEmptyTable, MandateNeedsWrite,
    MandateFitsWrite, TokensStayBelowCeiling, LeaseFitsMandate, EmptyWitnessNeedsWait, CeilingRises,
    TakeoverWaitsForHold, TakeoverRaisesCeiling, RenewalKeepsGroupAndTerm, HoldCoversLeases,
    // calm
    RecoveryLasts, VotersLearnCommits, MembersFindEachOther, ProgramEndsInCalm, ProgramWorksInCalm,
    DriverReturnsToIdle, OperationsWorkInCalm, OperationsEndInCalm, StatusIsTrue, GroupOpensInTime,
    PauseWhenLeaderLeaves, PauseWhenWitnessIsTroubled, PauseWithHintOfTwo, PauseWhenOneOfTwoEnds,
    PauseWhenLeaderFails, PauseWithHint, PauseWhenFollowerEnds, PauseWhenOneLinkIsCut, PauseWithoutOptionalFrames,
    PauseWhenFramesAreRepeated, PauseOfConnectedMajority, LeavingIsQuick, RestartedVoterGetsSeat,
    LeaderOutlastsFaultOfOthers, HolderKeepsLock, RestartFormsGroup, NewGroupOpensAfterGrace, ThroughputFitsPath,
    CalmWorkIsBounded, ProblemNamesCause, ServedMemberHasNoProblem, ForecastIsTrue, LocksOutlastWitness,
    LocksReturnWithWitness, WitnessLoadIsLow, LossCostsRoundTrips,
}

thread_local! {
    /// How often each rule applied and was excused. A run stays on one thread.
    static COUNTS: [[Cell<u64>; 2]; NAMES.len()] = const { [const { [Cell::new(0), Cell::new(0)] }; NAMES.len()] };
}

impl Rule {
    /// Counts that this rule applies to a value.
    pub(crate) fn apply<T>(self, value: T) -> T {
        COUNTS.with(|counts| counts[self as usize][0].update(|count| count + 1));
        value
    }

    /// Counts an excuse if there is one, and returns whether there is one.
    pub(crate) fn is_excused(self, is_excused: bool) -> bool {
        COUNTS.with(|counts| counts[self as usize][1].update(|count| count + u64::from(is_excused)));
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
