//! For each rule, the config that shows why it is needed.

use super::config::{Config, configs};

/// Mutants that disable a rule, each with a config whose search catches it.
const RULES: &[(&str, &str)] = &[
    ("majority-of-filled-seats", "five"),
    ("replica-id-survives-abandon", "abandoning"),
    ("forgotten-process-returns", "bootstrap"),
    ("two-seats-at-once", "seats"),
    ("refill-without-round", "refill"),
    ("bootstrap-with-surplus-seats", "bootstrap"),
    ("bootstrap-over-occupied-log", "duel"),
    ("quorum-commits-for-all-founders", "surplus"),
    ("elected-leader-ignores-founders", "surplus"),
    ("vote-without-group", "bootstrap"),
    ("grace-left-out", "succession"),
    ("vote-twice-in-a-term", "election"),
    ("prior-term-committed", "earlier-terms"),
    ("duplicate-answers-counted", "election"),
    ("snapshot-loses-open", "snapshots"),
    ("snapshot-loses-counter", "snapshots"),
    ("abandon-forgets-floor", "still-clock"),
    ("token-floor-ignored", "still-clock"),
    ("drift-ignored", "locks-drift"),
    ("holder-ignores-drift", "locks-drift"),
    ("lease-counts-from-arrival", "locks-grant"),
    ("lease-counts-from-latest", "locks-grant"),
    ("holder-ignores-lease", "locks-queue"),
    ("new-leader-cuts-leases", "locks-election"),
    ("answers-after-the-end", "locks-grant"),
    ("answers-before-own-term", "locks-own-term"),
    ("renewals-without-round", "locks-deposed"),
    ("renewals-extend-nothing", "locks-renewal"),
    ("grant-counts-from-later-signs", "locks-later-signs"),
    ("stale-release-frees", "locks-release"),
    ("expired-lease-revives", "locks-renewal"),
    ("lease-outlives-release", "locks-release"),
    ("records-repeat", "witness-takeover"),
    ("mandate-never-ends", "witness-takeover"),
    ("mandate-from-answer", "witness-takeover"),
    ("read-gives-mandate", "witness-takeover"),
    ("mandate-outlives-term", "witness-deposed"),
    ("mandate-ignores-drift", "witness-drift"),
    ("inherited-mandate-from-arrival", "witness-inherited"),
    ("mandate-inherited-after-release", "witness-inherited"),
    ("mandate-skips-a-term", "witness-skipped"),
    ("lease-outlasts-mandate", "witness-takeover"),
    ("renewal-outlasts-mandate", "witness-renewal"),
    ("hold-shortened", "witness-election"),
    ("takeover-without-wait", "witness-takeover"),
    ("takeover-waits-own-max-ttl", "witness-takeover"),
    ("takeover-ignores-drift", "witness-drift"),
    ("own-group-replaced-at-once", "witness-takeover"),
    ("record-term-ignored", "witness-deposed"),
    ("old-group-resumes", "witness-replaced"),
    ("release-with-holders", "witness-release"),
    ("release-before-own-term", "witness-own-term"),
    ("release-keeps-mandate", "witness-release"),
    ("empty-witness-is-free", "witness-deleted"),
    ("first-wait-halved", "witness-shortened"),
    ("token-above-ceiling", "witness-tokens"),
    ("ceiling-ignored", "witness-tokens"),
    ("half-is-quorum", "witness-growth"),
    ("standby-among-three", "standby-growth"),
    ("standby-before-commit", "standby-growth"),
    ("named-seats-change", "standby-partition"),
    ("elected-leader-changes-seats", "standby-election"),
    ("unconfirmed-naming-ignored", "standby-growth"),
    ("name-removed-when-sent", "standby-partition"),
    ("promoted-leader-changes-seats", "standby-promoted"),
    ("write-of-earlier-term-counts", "standby-reelected"),
    ("write-of-other-group-counts", "standby-regrouped"),
    ("third-seat-outlasts-naming", "standby-shrinking"),
    ("any-seat-is-promoted", "standby-partition"),
    ("promoted-before-confirmation", "standby-partition"),
    ("promoted-despite-vote", "standby-election"),
    ("later-replica-promoted", "standby-abandoned"),
    ("moved-release-is-free", "failover-start"),
    ("shortened-wait-forgets-the-move", "failover-shortened"),
    ("moved-standby-is-promoted", "failover-removed"),
    ("moved-unused-group-is-free", "failover-unused"),
    ("moved-record-is-own", "failover-takeover"),
    ("adoption-without-mandate", "failover-takeover"),
    ("adoption-with-old-round", "failover-promoting"),
    ("adoption-lowers-ceiling", "failover-room"),
    ("promoting-standby-answers", "failover-promoting"),
    ("pair-commits-earlier-term", "earlier-terms"),
    ("pair-among-five", "pair-five"),
    ("learner-is-paired", "pair-learner"),
    ("logged-lease-outlasts-mandate", "pair-takeover"),
    ("whole-lease-in-the-log", "pair-queue"),
    ("renewal-misses-logged-grant", "resume-late-grant"),
    ("suspension-releases", "resume-rival"),
    ("late-grant-releases-suspended", "resume-late-grant"),
    // These configs vary the ones above, and share a mutant with them.
    ("grace-left-out", "observers"),
    ("grace-left-out", "observers-named"),
    ("lease-outlives-release", "locks-late-copy"),
    ("grace-left-out", "locks-succession"),
    ("new-leader-cuts-leases", "resume-election"),
    ("suspension-releases", "resume-mandate"),
    ("mandate-never-ends", "resume-takeover"),
    ("half-is-quorum", "witness-shrinking"),
    ("takeover-without-wait", "witness-scaling"),
    ("new-leader-cuts-leases", "standby-lease"),
    ("release-with-holders", "standby-release"),
    ("named-seats-change", "standby-scaling"),
    ("moved-release-is-free", "failover-twice"),
    ("moved-standby-is-promoted", "failover-standby"),
    ("moved-record-is-own", "failover-deposed"),
    ("lease-counts-from-arrival", "pair-grant"),
    ("vote-twice-in-a-term", "pair-election"),
    ("grace-left-out", "pair-succession"),
    ("token-above-ceiling", "pair-ceiling"),
    ("release-with-holders", "pair-release"),
    ("named-seats-change", "pair-standby"),
    ("two-seats-at-once", "pair-shrinking"),
    ("learner-is-paired", "pair-growth"),
    ("pair-among-five", "pair-echo-election"),
    ("pair-among-five", "pair-echo-shrinking"),
    ("pair-among-five", "pair-echo-growth"),
    ("vote-twice-in-a-term", "pair-batch-election"),
    ("batch-hidden-from-ceiling", "pair-batch-ceiling"),
];

/// Returns the configs whose searches must catch this mutant. For some mutants, no search can (see lab/README.md).
pub(crate) fn configs_for(bug: &str) -> impl Iterator<Item = Config> {
    let names = RULES.iter().filter(move |&&(rule, _)| rule == bug);
    names.filter_map(|&(_, name)| configs().find(|config| config.name == name).cloned())
}

impl Config {
    /// Adapts the bounds to a search with a mutant. Some mutants need a restarted process to keep its
    /// identity, or a replica to receive messages that only a correct replica drops. The mutant itself must
    /// be enabled separately.
    #[must_use]
    pub(crate) fn with(mut self, bug: &str) -> Self {
        self.same_identity = bug == "forgotten-process-returns";
        self.second_groups = bug == "bootstrap-over-occupied-log";
        self.delivers_to_earlier = bug == "other-replica-answers";
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A config that catches no mutant may have stopped reaching the states that it is meant for.
    #[test]
    fn each_config_has_a_mutant() {
        let with_mutant: BTreeSet<_> = RULES.iter().map(|&(_, name)| name).collect();
        let all: BTreeSet<_> = configs().map(|config| config.name).collect();
        assert_eq!(with_mutant, all);
    }
}
