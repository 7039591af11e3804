//! Single faults in a cluster that has recovered.
//!
//! During the chaos, other faults excuse almost any delay. Here nothing else is wrong, so locks have to
//! resume within one generous bound, and the members that the fault spares must keep their locks. The tight
//! limits are in the table in `lab/checks/tests/all/pauses.rs`.

mod outage;

use super::{Expect, await_recovery, await_trials, content, detection_bound, groups};
use crate::workload::Users;
use quorate_core::internal::BOOTSTRAP_DELAY;
use quorate_core::{Config, Duration, LockMode};
use quorate_sim::lab::{MAX_PROBATION, Random, current_group, frame_type, unmet_requirement};
use quorate_sim::{FaultKind, Host, HostSet, NodeIndex, Schedule, Sim, WitnessFault};

/// Maximum time for a step that needs no timeout. It is shorter than all of a node's timeouts.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Maximum time until a lost frame is retransmitted, or a call goes through a relay.
const REPEATED: Duration = Duration::from_millis(1_500);
/// Interval between two checks. At each check, the next member begins an attempt.
const STEP: Duration = Duration::from_millis(100);
/// Duration of faults that last until the network is healed.
const LASTING: Duration = Duration::from_secs(600);
const ALL: HostSet = HostSet::ALL;

/// Frames that a new leader or a lock needs. They are retransmitted until they arrive.
#[rustfmt::skip]
const REPEATED_FRAMES: &[&str] = &[
    "pre-vote", "pre-vote-reply", "request-vote", "vote", "timeout-now", "announcement", "leave", "leave-ack", "seat",
    "acquire", "wait", "queued", "granted", "release", "entries",
];
/// The ways in which a witness can refuse writes.
const WITNESS_FAILURES: &[WitnessFault] = &[
    WitnessFault::Error,
    WitnessFault::ReadOnly,
    WitnessFault::Silent,
    WitnessFault::SilentWrites,
];

/// The kinds of single faults. All kinds that a cluster allows are equally likely.
#[derive(Clone, Copy, Debug)]
enum Kind {
    LeaderLeaves,
    LeaderCrashes,
    LeaderIsSilent,
    FollowerEnds,
    FollowerIsSilent,
    /// Random links are cut, except those within a majority.
    LinksAreCut,
    /// The witness is slow, or fails for the leader.
    WitnessIsTroubled,
    WitnessIsLost,
    AllRestart,
    ReceiverIsFull,
}

/// Faults that may interrupt the locks of the other members only briefly.
#[derive(Debug)]
struct Case {
    faults: Vec<FaultKind>,
    /// The members that the faults strike, which need not be served.
    victims: HostSet,
    may_change_leader: bool,
    /// Time in which the members begin attempts.
    period: Duration,
}

/// The cluster before the fault.
struct Cluster {
    /// The settings of the next process on the leader's host.
    config: Config,
    leader: NodeIndex,
    follower: NodeIndex,
    /// The hosts of all seats.
    voters: Vec<Host>,
}

/// Injects single fault `number` of a schedule, if the cluster can do without a voter.
pub(super) fn run(sim: &mut Sim<Users>, schedule: &Schedule, number: u8) {
    // A datagram that the chaos has delayed would be a second fault.
    let flight = sim.longest_flight();
    if flight > AT_ONCE {
        sim.run_for(flight + REPEATED);
    }

    let random = &mut Random::new(schedule.seed, "single fault", number.into());
    let Some(cluster) = Cluster::find(sim, random) else {
        return;
    };
    cluster.inject(sim, random);

    let config = &cluster.config;
    sim.heal();
    sim.run_for(detection_bound(config));
    await_recovery(sim, config);
    sim.run_for(2 * config.tuning.heartbeat_timeout);
    check_holders(sim, config);
    content::check(sim);
}

/// Returns the maximum time without locks: for several elections in a row, and for some lost frames.
fn pause_bound(config: &Config) -> Duration {
    16 * config.tuning.election_timeout + 4 * REPEATED
}

impl Cluster {
    fn find(sim: &Sim<Users>, random: &mut Random) -> Option<Self> {
        let (leader_id, _) = current_group(sim).ok()?;
        let leader = sim.world().find(leader_id)?;
        let config = sim.config_of(leader).clone();
        let mut voters = members(sim);
        voters.retain(|&index| sim.node_of(index).replica().is_seated());

        let needed = match config.locks.mode() {
            LockMode::BestEffort => return None,
            LockMode::Witness => 2,
            _ => config.locks.fixed_voters().max(3),
        };
        if voters.len() < needed || !groups::must_grant(sim) || !sim.violations().is_empty() {
            return None;
        }

        let followers: Vec<_> = voters.iter().copied().filter(|&index| index != leader).collect();
        Some(Self {
            config,
            leader,
            follower: random.choose(&followers),
            voters: voters.into_iter().map(|index| host(sim, index)).collect(),
        })
    }

    fn has_witness(&self) -> bool {
        self.config.locks.mode() == LockMode::Witness
    }

    /// Returns the kinds of single faults that this cluster allows.
    fn kinds(&self, sim: &Sim<Users>) -> Vec<Kind> {
        let mut kinds = vec![
            Kind::LeaderLeaves,
            Kind::LeaderCrashes,
            Kind::LeaderIsSilent,
            Kind::FollowerEnds,
            Kind::FollowerIsSilent,
            Kind::AllRestart,
            Kind::ReceiverIsFull,
        ];
        if self.voters.len() > 2 {
            kinds.push(Kind::LinksAreCut);
        }

        let max_ttl = self.config.max_ttl;
        if self.has_witness() && max_ttls(sim).all(|other| other == max_ttl) {
            kinds.push(Kind::WitnessIsLost);
            // With a shorter mandate, the leader has no time to hand over.
            if max_ttl >= Duration::from_secs(10) {
                kinds.push(Kind::WitnessIsTroubled);
            }
        }
        kinds
    }

    fn inject(&self, sim: &mut Sim<Users>, random: &mut Random) {
        let leader = host(sim, self.leader);
        let follower = host(sim, self.follower);
        let of_host = |host: Host, fault| Case {
            faults: vec![fault],
            victims: HostSet::of([host.0]),
            may_change_leader: host == leader,
            period: 2 * REPEATED,
        };

        let case = match random.choose(&self.kinds(sim)) {
            Kind::LeaderLeaves => of_host(leader, FaultKind::Leave { host: leader }),
            Kind::LeaderCrashes => of_host(leader, FaultKind::Crash { host: leader }),
            // With two seats, a leader that is merely partitioned carries on alone, because it still reaches
            // the witness.
            Kind::LeaderIsSilent if self.voters.len() == 2 => {
                of_host(leader, FaultKind::Pause { host: leader })
            }
            Kind::LeaderIsSilent => of_host(leader, draw_silence(leader, random)),
            Kind::FollowerEnds => {
                let ends = [
                    FaultKind::Leave { host: follower },
                    FaultKind::Crash { host: follower },
                ];
                of_host(follower, random.choose(&ends))
            }
            Kind::FollowerIsSilent => of_host(follower, draw_silence(follower, random)),
            Kind::LinksAreCut => self.draw_cuts(leader, random),
            Kind::WitnessIsTroubled => self.draw_witness_trouble(leader, random),
            // The remaining kinds have their own checks.
            Kind::WitnessIsLost => {
                outage::lose_witness(sim, self, random);
                return;
            }
            Kind::AllRestart => {
                outage::restart(sim, self, random);
                return;
            }
            Kind::ReceiverIsFull => {
                self.fill_receiver(sim);
                return;
            }
        };
        self.check_case(sim, &case, random);
    }

    /// Draws a minority of the voters, and cuts random links from and to each of them.
    fn draw_cuts(&self, leader: Host, random: &mut Random) -> Case {
        let mut others = self.voters.clone();
        let mut victims = Vec::new();
        let mut faults = Vec::new();
        for _ in 0..(self.voters.len() - 1) / 2 {
            let victim = others.swap_remove(random.below(others.len() as u64) as usize).0;
            victims.push(victim);

            let mut some = || HostSet::of(self.voters.iter().map(|host| host.0).filter(|_| random.one_in(2)));
            let one = HostSet::of([victim]);
            faults.push(FaultKind::OneWay {
                from: one,
                to: some(),
            });
            faults.push(FaultKind::OneWay {
                from: some(),
                to: one,
            });
        }

        Case {
            faults,
            may_change_leader: victims.contains(&leader.0),
            victims: HostSet::of(victims),
            period: 4 * REPEATED,
        }
    }

    /// Draws a witness fault that must not interrupt locks. A slow witness costs nothing, and a leader whose
    /// calls fail hands over before its mandate ends.
    fn draw_witness_trouble(&self, leader: Host, random: &mut Random) -> Case {
        let is_slow = random.one_in(2);
        let fault = if is_slow {
            FaultKind::Witness {
                hosts: ALL,
                how: WitnessFault::Delayed,
            }
        } else {
            FaultKind::Witness {
                hosts: HostSet::of([leader.0]),
                how: random.choose(WITNESS_FAILURES),
            }
        };

        Case {
            faults: vec![fault],
            victims: HostSet::NONE,
            may_change_leader: !is_slow,
            period: self.config.max_ttl,
        }
    }

    /// Injects the faults of a case and checks that locks are still served. Each member that the faults spare
    /// first takes a lock, for [`check_holders`].
    fn check_case(&self, sim: &mut Sim<Users>, case: &Case, random: &mut Random) {
        let mut survivors = members(sim);
        survivors.retain(|&index| !case.victims.contains(host(sim, index)));
        for &index in &survivors {
            sim.with_app(index, |users, cx| users.probe.start(cx));
        }
        sim.run_for(AT_ONCE);
        let term = highest_term(sim);

        // A fault that ends early lets its victim return in the middle of an election or a promotion.
        let duration = if random.one_in(3) {
            random.scaled_millis(20, 3_000)
        } else {
            LASTING
        };
        let mut description = format!(
            "the only fault {:?}, which lasts for up to {duration:?}",
            case.faults
        );

        // Sometimes hamper the change of leader by also dropping one type of frame.
        if case.may_change_leader && case.victims != HostSet::NONE && random.one_in(3) {
            let name = random.choose(REPEATED_FRAMES);
            let frame = frame_type(name);
            sim.inject(
                FaultKind::DropFrames {
                    from: ALL,
                    to: ALL,
                    frame,
                },
                Duration::from_secs(1),
            );
            description += &format!(" and drops {name} for a second");
        }

        for &fault in &case.faults {
            sim.inject(fault, duration);
        }
        self.check_attempts(sim, &survivors, case.period, &description);

        sim.heal();
        if matches!(
            case.faults[..],
            [FaultKind::Leave { .. } | FaultKind::Crash { .. }]
        ) {
            self.await_seat(sim, &description);
        }

        sim.run_for(REPEATED);
        sim.expect(check!(
            LeaderOutlastsFaultOfOthers.unless(case.may_change_leader),
            highest_term(sim) == term,
            "the leader is deposed after {description}"
        ));
    }

    /// Lets all survivors begin an attempt now, and then take turns for `period`. Runs until all attempts
    /// have ended.
    fn check_attempts(
        &self,
        sim: &mut Sim<Users>,
        survivors: &[NodeIndex],
        period: Duration,
        description: &str,
    ) {
        let end = sim.now() + period;
        let bound = pause_bound(&self.config);
        for &index in survivors {
            sim.with_app(index, |users, cx| users.probe.attempt_with_list(cx));
        }

        for &next in survivors.iter().cycle() {
            sim.run_for(STEP);

            let mut is_waiting = false;
            for &index in survivors {
                let since = sim.app(index).probe.open_since();
                let error = sim.app(index).probe.error();
                is_waiting |= since.is_some();
                sim.expect(check!(
                    LocksResumeAfterFault,
                    error.is_none() && since.is_none_or(|since| sim.now() <= since + bound),
                    "{index} gets no lock within {bound:?} (error: {error:?}) after {description}"
                ));
            }

            if !sim.violations().is_empty() || (sim.now() >= end && !is_waiting) {
                return;
            }
            if sim.now() < end {
                sim.with_app(next, |users, cx| users.probe.attempt_with_list(cx));
            }
        }
    }

    /// Waits until the group is complete again, after a voter has been replaced.
    fn await_seat(&self, sim: &mut Sim<Users>, description: &str) {
        let mut limit = BOOTSTRAP_DELAY + REPEATED;
        if self.voters.len() == 2 {
            limit += MAX_PROBATION + REPEATED;
        }

        let is_back = sim.run_until(limit, |sim| unmet_requirement(sim).is_none());
        sim.expect(check!(
            RestartedVoterGetsSeat,
            is_back,
            "{limit:?} after {description}, {:?}",
            unmet_requirement(sim)
        ));
    }

    /// Fills a receiver's queue, and drops its acknowledgements when it starts reading again. All messages
    /// must still arrive.
    fn fill_receiver(&self, sim: &mut Sim<Users>) {
        let peer = sim.id(self.follower);
        let pause = Duration::from_millis(500);
        sim.inject(
            FaultKind::Unread {
                host: host(sim, self.follower),
            },
            pause,
        );

        // Each trial is a message and a request.
        for _ in 0..self.config.tuning.window_messages / 2 + 8 {
            sim.with_app(self.leader, |users, cx| users.start_trial(cx, peer, 0));
        }

        // Drop acknowledgements from just before the receiver resumes until just after.
        sim.run_for(pause - AT_ONCE / 2);
        let frame = frame_type("ack");
        sim.inject(
            FaultKind::DropFrames {
                from: ALL,
                to: ALL,
                frame,
            },
            AT_ONCE * 3 / 2,
        );
        await_trials(sim, &self.config, &[self.leader]);
    }
}

/// Draws a fault that keeps a live process from answering any other member.
fn draw_silence(host: Host, random: &mut Random) -> FaultKind {
    let one = HostSet::of([host.0]);
    random.choose(&[
        FaultKind::Pause { host },
        FaultKind::Split { left: one },
        FaultKind::OneWay { from: one, to: ALL },
        FaultKind::Clog { from: one, to: ALL },
        FaultKind::Clog { from: ALL, to: one },
    ])
}

/// Returns the `max_ttl` of each running process. A process keeps the value that it started with.
fn max_ttls(sim: &Sim<Users>) -> impl Iterator<Item = Duration> {
    sim.apps()
        .map(|(index, _)| sim.world().process(index).config.max_ttl)
}

/// Checks that no member has lost the lock that it took before the fault, and releases these locks.
fn check_holders(sim: &mut Sim<Users>, config: &Config) {
    // Two thirds of a lease remain when it is renewed. With a witness, each leader's `max_ttl` limits all
    // leases.
    let is_lease_short = max_ttls(sim).fold(config.max_ttl, Duration::min) < 2 * pause_bound(config);

    let mut holders = members(sim);
    holders.retain(|&index| sim.app(index).probe.is_started());
    for index in holders {
        let loss = sim.app(index).probe.loss();
        sim.expect(check!(
            HolderKeepsLock.unless(is_lease_short),
            loss.is_none(),
            "{index} loses its lock after a single fault of another member or of the witness: {loss:?}"
        ));
        sim.with_app(index, |users, cx| users.probe.stop(cx));
    }
}

fn members(sim: &Sim<Users>) -> Vec<NodeIndex> {
    sim.apps().map(|(index, _)| index).collect()
}

fn host(sim: &Sim<Users>, index: NodeIndex) -> Host {
    sim.world().process(index).host
}

fn highest_term(sim: &Sim<Users>) -> u64 {
    sim.apps()
        .map(|(index, _)| sim.node_of(index).replica().term())
        .max()
        .unwrap_or(0)
}
