//! Single faults in a cluster that has recovered.
//!
//! During the chaos, other faults excuse almost any delay. Here nothing else is wrong, so slowness is a violation. Each
//! member measures its time without locks, and each fault has a bound that follows from the settings.

mod outage;
mod throughput;

use super::{await_recovery, content, groups};
use crate::checkers::rules::Rule;
use crate::fault::{FaultKind, Host, HostSet, WitnessFault};
use crate::frame::FrameType;
use crate::random::Random;
use crate::recovery::{MAX_PROBATION, current_group, unmet_requirement};
use crate::schedule::Schedule;
use crate::sim::Sim;
use crate::workload::Users;
use crate::world::{NodeIndex, Process, host_of};
use quorate_core::{Config, Duration, LockMode, Role};

/// Maximum time without locks if the fault needs no timeout. It is shorter than every timeout of a node.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Maximum time in which voters confirm a hint that a process is dead.
const WITH_HINT: Duration = Duration::from_millis(75);
/// Maximum time until a lost frame is repeated, or a call goes through a relay.
const REPEATED: Duration = Duration::from_millis(1_500);
/// Interval between two checks. At every fourth check, the next member begins an attempt.
const STEP: Duration = Duration::from_millis(25);
/// Maximum number of terms that extend a bound. Otherwise elections that always fail would excuse themselves.
const MAX_TERMS: u32 = 5;
/// Duration of faults that last until the network is healed.
const LASTING: Duration = Duration::from_secs(600);
const ALL: HostSet = HostSet::ALL;

/// Frames that only make the protocol faster, or that have a substitute. Locks are served without them.
const OPTIONAL_FRAMES: &[&str] = &[
    "kept",
    "released",
    "cancelled",
    "unknown",
    "gossip",
    "digest",
    "probe-request",
    "pre-vote",
    "relay",
];
/// Frames that a new leader or a lock needs. They are repeated until they arrive.
#[rustfmt::skip]
const REPEATED_FRAMES: &[&str] = &[
    "pre-vote", "pre-vote-reply", "request-vote", "vote", "timeout-now", "announcement", "leave", "leave-ack", "seat",
    "acquire", "wait", "queued", "granted", "release", "entries",
];

/// A fault, and the service that the cluster has to give while it lasts.
#[derive(Debug)]
struct Case {
    /// The rule that has the bounds of this case.
    rule: Rule,
    faults: Vec<FaultKind>,
    /// Faults that end after a second.
    brief: Vec<FaultKind>,
    /// The maximum time without locks, apart from elections.
    outage: Duration,
    /// The minimum time for which the service is checked.
    lasts: Duration,
    /// Whether the leader may change. Each new term may take this time.
    each_term: Option<Duration>,
    /// The members that the fault strikes, and their maximum time without locks. With `None` they need no service.
    victims: HostSet,
    victim_outage: Option<Duration>,
}

impl Case {
    fn new(rule: Rule, faults: Vec<FaultKind>, victims: HostSet) -> Self {
        Self {
            rule,
            faults,
            brief: Vec::new(),
            outage: AT_ONCE,
            lasts: Duration::ZERO,
            each_term: None,
            victims,
            victim_outage: None,
        }
    }
}

/// The cluster before the fault.
struct Cluster {
    config: Config,
    leader: NodeIndex,
    follower: NodeIndex,
    /// The hosts of all seats.
    voters: Vec<Host>,
    /// Additional time in which a new process finds the others. If seeds have moved, the others have to find it.
    discovery: Duration,
    /// Whether the host of a dead process answers with ICMP errors.
    has_hints: bool,
}

/// Injects single fault `number` of a schedule, if the cluster can do without a voter.
pub(super) fn run(sim: &mut Sim<Users>, schedule: &Schedule, number: u8) {
    // A datagram that the chaos has delayed would be a second fault.
    let flight = sim.longest_flight();
    if flight > AT_ONCE {
        sim.run_for(flight + REPEATED);
    }
    let mut random = Random::new(schedule.seed, "single fault", number.into());
    let Some(cluster) = Cluster::find(sim, schedule, &mut random) else {
        return;
    };
    let config = &cluster.config;
    let has_witness = config.locks.witness_url().is_some();
    let (cluster, random) = (&cluster, &mut random);
    match random.below(22) {
        _ if config.locks.mode() == LockMode::BestEffort => measure(sim, cluster, &cluster.planned_case(sim)),
        0 | 1 => outage::restart(sim, cluster, random),
        2 => throughput::count_work(sim, cluster),
        3..6 if has_witness => outage::lose_witness(sim, cluster, random),
        _ if cluster.voters.len() == 2 => measure(sim, cluster, &cluster.draw_case_of_two(sim, random)),
        6..9 if has_witness => measure(sim, cluster, &cluster.draw_witness_case(sim, random)),
        9 | 10 => outage::isolate(sim, cluster, random),
        3 | 11 => throughput::change_path(sim, cluster, random),
        12 => throughput::lose_datagrams(sim, cluster, random),
        13 => fill_receiver(sim, cluster),
        _ => measure(sim, cluster, &cluster.draw_case(sim, random)),
    }
    sim.heal();
    // Silence from before the end of the fault can still remove a member.
    sim.run_for(config.tuning.heartbeat_timeout);
    await_recovery(sim, config);
    sim.run_for(2 * config.tuning.heartbeat_timeout);
    content::check(sim);
}

impl Cluster {
    fn find(sim: &Sim<Users>, schedule: &Schedule, random: &mut Random) -> Option<Self> {
        let leader = sim.world().find(current_group(sim).ok()?.0)?;
        let is_seated = |&index: &NodeIndex| sim.node_of(index).replica().is_seated();
        let voters: Vec<_> = sim.apps().map(|(index, _)| index).filter(is_seated).collect();
        let config = sim.world().process(leader).config.clone();
        let is_complete = voters.len() >= config.locks.fixed_voters();
        let needed = if config.locks.witness_url().is_some() {
            2
        } else {
            3
        };
        if voters.len() < needed || !is_complete || !sim.violations().is_empty() {
            return None;
        }
        let followers: Vec<_> = voters.iter().copied().filter(|&index| index != leader).collect();
        let voters = voters
            .into_iter()
            .map(|index| sim.world().process(index).host)
            .collect();
        let has_moved =
            |(_, process): (_, &Process)| process.is_live() && host_of(process.addr) != Some(process.host);
        let discovery = match !schedule.by_name && sim.world().processes().any(has_moved) {
            true => 2 * config.tuning.heal_interval,
            false => Duration::ZERO,
        };
        Some(Self {
            discovery,
            has_hints: schedule.hints,
            config,
            leader,
            follower: random.choose(&followers),
            voters,
        })
    }

    /// The leader leaves.
    fn planned_case(&self, sim: &Sim<Users>) -> Case {
        let host = sim.world().process(self.leader).host;
        Case {
            outage: 2 * AT_ONCE,
            each_term: Some(Duration::ZERO),
            ..Case::new(
                Rule::PauseWhenLeaderLeaves,
                vec![FaultKind::Leave { host }],
                HostSet::of([host.0]),
            )
        }
    }

    /// The witness is slow for one member or for all, or it fails for one member. A leader then hands over before its
    /// mandate ends.
    fn draw_witness_case(&self, sim: &Sim<Users>, random: &mut Random) -> Case {
        let mut members = sim.apps().map(|(index, _)| &sim.world().process(index).config);
        let can_hand_over = members.all(|config| config.max_ttl == self.config.max_ttl)
            && self.config.max_ttl >= Duration::from_secs(10);
        let how = random.choose(&[
            WitnessFault::Delayed,
            WitnessFault::Delayed,
            WitnessFault::Error,
            WitnessFault::ReadOnly,
            WitnessFault::Silent,
            WitnessFault::SilentWrites,
        ]);
        let is_delayed = how == WitnessFault::Delayed;
        let hits_leader = (is_delayed || can_hand_over) && random.below(3) > 0;
        let victim = if hits_leader { self.leader } else { self.follower };
        let hosts = match is_delayed && random.one_in(2) {
            true => ALL,
            false => HostSet::of([sim.world().process(victim).host.0]),
        };
        Case {
            outage: 2 * AT_ONCE,
            each_term: (hits_leader && !is_delayed).then_some(Duration::ZERO),
            lasts: self.config.max_ttl * 3 / 2,
            ..Case::new(
                Rule::PauseWhenWitnessIsTroubled,
                vec![FaultKind::Witness { hosts, how }],
                HostSet::NONE,
            )
        }
    }

    /// One of two seats leaves or fails. The witness lets the other seat go on alone.
    fn draw_case_of_two(&self, sim: &Sim<Users>, random: &mut Random) -> Case {
        let (victim, timeouts) = random.choose(&[(self.leader, 2), (self.follower, 1)]);
        let host = sim.world().process(victim).host;
        let one = HostSet::of([host.0]);
        let failure = random.choose(&[
            FaultKind::Leave { host },
            FaultKind::Crash { host },
            FaultKind::Pause { host },
        ]);
        let (tuning, has_hint) = (
            &self.config.tuning,
            self.has_hints && matches!(failure, FaultKind::Crash { .. }),
        );
        let wait = match failure {
            FaultKind::Leave { .. } => Duration::ZERO,
            _ if has_hint => WITH_HINT,
            _ => tuning.election_timeout * timeouts + tuning.consensus_heartbeat,
        };
        // Observers learn of a promoted leader from announcements.
        let each_term = if wait.is_zero() { wait } else { STEP };
        Case {
            outage: 2 * AT_ONCE + wait,
            each_term: (victim == self.leader).then_some(each_term),
            ..Case::new(
                if has_hint {
                    Rule::PauseWithHintOfTwo
                } else {
                    Rule::PauseWhenOneOfTwoEnds
                },
                vec![failure],
                one,
            )
        }
    }

    fn draw_case(&self, sim: &Sim<Users>, random: &mut Random) -> Case {
        let [leader, follower] = [self.leader, self.follower].map(|index| sim.world().process(index).host);
        let [one, other] = [leader, follower].map(|host| HostSet::of([host.0]));
        let timeout = self.config.tuning.election_timeout;
        let failures = |host: Host| {
            let one = HostSet::of([host.0]);
            [
                FaultKind::Crash { host },
                FaultKind::Pause { host },
                FaultKind::Split { left: one },
                FaultKind::OneWay { from: one, to: ALL },
                FaultKind::Clog { from: one, to: ALL },
                FaultKind::Clog { from: ALL, to: one },
            ]
        };
        let drop = |name| FaultKind::DropFrames {
            from: ALL,
            to: ALL,
            frame: FrameType::of(name),
        };
        let planned = self.planned_case(sim);
        let failure = random.choose(&failures(leader));
        // A leader that only receives nothing keeps its followers until it steps down.
        let is_deaf = matches!(failure, FaultKind::Clog { from: ALL, .. });
        let unplanned = Case {
            outage: AT_ONCE
                + if is_deaf {
                    2 * timeout + self.config.tuning.consensus_heartbeat
                } else {
                    Duration::ZERO
                },
            each_term: Some(2 * timeout),
            ..Case::new(Rule::PauseWhenLeaderFails, vec![failure], one)
        };
        match random.below(12) {
            1 | 2 if self.has_hints => Case {
                outage: WITH_HINT,
                each_term: Some(STEP),
                ..Case::new(Rule::PauseWithHint, vec![FaultKind::Crash { host: leader }], one)
            },
            0 | 1 => planned,
            2 | 3 => unplanned,
            4 => Case::new(
                Rule::PauseWhenFollowerEnds,
                vec![FaultKind::Leave { host: follower }],
                other,
            ),
            5 => Case::new(
                Rule::PauseWhenFollowerEnds,
                vec![random.choose(&failures(follower))],
                other,
            ),
            6 => {
                let cuts = [(one, other), (other, one)].map(|(from, to)| FaultKind::OneWay { from, to });
                let cuts = random.choose(&[&cuts[..1], &cuts[1..], &cuts]).to_vec();
                Case {
                    victim_outage: Some(3 * REPEATED),
                    ..Case::new(Rule::PauseWhenOneLinkIsCut, cuts, other)
                }
            }
            7 => self.draw_majority(random),
            8 => Case {
                outage: 2 * AT_ONCE,
                ..Case::new(
                    Rule::PauseWithoutOptionalFrames,
                    vec![drop(random.choose(OPTIONAL_FRAMES))],
                    HostSet::NONE,
                )
            },
            _ => {
                let case = if random.one_in(2) { planned } else { unplanned };
                Case {
                    rule: Rule::PauseWhenFramesAreRepeated,
                    brief: vec![drop(random.choose(REPEATED_FRAMES))],
                    outage: case.outage + Duration::from_secs(1) + REPEATED + 2 * timeout,
                    each_term: Some(2 * timeout),
                    ..case
                }
            }
        }
    }

    /// Cuts random links, except those within a majority. That majority has to get its locks.
    fn draw_majority(&self, random: &mut Random) -> Case {
        let mut others = self.voters.clone();
        let mut victims = Vec::new();
        for _ in 0..(self.voters.len() - 1) / 2 {
            victims.push(others.swap_remove(random.below(others.len() as u64) as usize).0);
        }
        let mut faults = Vec::new();
        for &victim in &victims {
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
        let timeout = self.config.tuning.election_timeout;
        Case {
            outage: 3 * timeout + 3 * REPEATED,
            each_term: Some(2 * timeout),
            ..Case::new(Rule::PauseOfConnectedMajority, faults, HostSet::of(victims))
        }
    }
}

fn users_of_locks(sim: &Sim<Users>) -> Vec<NodeIndex> {
    if !groups::must_grant(sim) {
        return Vec::new();
    }
    sim.apps().map(|(index, _)| index).collect()
}

fn highest_term(sim: &Sim<Users>) -> u64 {
    sim.apps()
        .map(|(index, _)| sim.node_of(index).replica().term())
        .max()
        .unwrap_or(0)
}

/// Returns whether several candidates compete in the highest term, if that is after `term`. The votes may be split, so
/// that one more election is needed.
fn is_vote_split(sim: &Sim<Users>, term: u64) -> bool {
    let highest = highest_term(sim);
    let replicas = sim.apps().map(|(index, _)| sim.node_of(index).replica());
    let candidates =
        replicas.filter(|replica| replica.term() == highest && replica.vote() == Some(replica.id()));
    highest > term && candidates.count() > 1
}

/// Injects the faults of a case, and checks the service. Attempts begin until its bound for one term has passed, and
/// somewhat longer. The faults last until these attempts have ended.
fn measure(sim: &mut Sim<Users>, cluster: &Cluster, case: &Case) {
    let (config, members) = (&cluster.config, users_of_locks(sim));
    for &index in &members {
        sim.with_app(index, |users, cx| users.probe.start(cx));
    }
    sim.run_for(AT_ONCE);
    let longest =
        case.outage.max(case.victim_outage.unwrap_or_default()) + case.each_term.unwrap_or_default();
    let (term, began, duration) = (highest_term(sim), sim.now(), case.lasts.max(longest + REPEATED));
    for &fault in &case.brief {
        sim.inject(fault, Duration::from_secs(1));
    }
    for &fault in &case.faults {
        sim.inject(fault, duration * (MAX_TERMS + 2));
    }
    let is_waiting = |sim: &Sim<Users>, index| {
        let needs_service =
            case.victim_outage.is_some() || !case.victims.contains(sim.world().process(index).host);
        needs_service && sim.app(index).probe.open_since().is_some()
    };
    let mut step = 0;
    while sim.violations().is_empty() {
        let is_over = sim.now() >= began + duration;
        if is_over && !members.iter().any(|&index| is_waiting(sim, index)) {
            break;
        }
        for (number, &index) in members.iter().enumerate() {
            let process = sim.world().process(index);
            let is_turn = step == 0 || step % (4 * members.len()) == 4 * number;
            if is_turn && !is_over && process.is_live() && process.paused.is_none() {
                sim.with_app(index, |users, cx| users.probe.attempt_with_list(cx));
            }
        }
        sim.run_for(STEP);
        step += 1;
        let new_terms = highest_term(sim).saturating_sub(term) + u64::from(is_vote_split(sim, term));
        let result = members
            .iter()
            .try_for_each(|&index| check_service(sim, config, case, index, new_terms));
        sim.expect(result.map_err(|message| {
            format!(
                "{message}; the only fault is {:?}",
                [&case.faults[..], &case.brief].concat()
            )
        }));
    }
    if matches!(case.faults[..], [FaultKind::Leave { .. }]) {
        let has_left = sim.apps().all(|(index, _)| sim.world().process(index).is_live());
        sim.expect(check!(
            LeavingIsQuick,
            has_left,
            "with the only fault {:?}, the process has not left after {duration:?}",
            case.faults
        ));
    }
    sim.heal();
    for &index in &members {
        if sim.is_running(index) {
            sim.with_app(index, |users, cx| users.probe.stop(cx));
        }
    }
    // A voter that returns gets its seat back at once, and does not depose the leader.
    let probation = if cluster.voters.len() == 2 {
        MAX_PROBATION + REPEATED
    } else {
        Duration::ZERO
    };
    let limit = cluster.discovery + config.tuning.bootstrap_delay + REPEATED + probation;
    let restarts = matches!(
        case.faults[..],
        [FaultKind::Leave { .. } | FaultKind::Crash { .. }]
    );
    if restarts {
        let is_back = sim.run_until(limit, |sim| unmet_requirement(sim).is_none());
        sim.expect(check!(
            RestartedVoterGetsSeat,
            is_back,
            "{limit:?} after the only fault {:?}, {:?}",
            case.faults,
            unmet_requirement(sim)
        ));
    }
    sim.run_for(REPEATED);
    let is_kept = highest_term(sim) == term;
    sim.expect(check!(
        LeaderOutlastsFaultOfOthers.unless(case.each_term.is_some()),
        is_kept,
        "the only fault {:?} deposes the leader",
        case.faults
    ));
}

/// Checks the service of a member while the faults of a case last.
fn check_service(
    sim: &Sim<Users>,
    config: &Config,
    case: &Case,
    index: NodeIndex,
    new_terms: u64,
) -> Result<(), String> {
    let (process, probe) = (sim.world().process(index), &sim.app(index).probe);
    let elections = case.each_term.unwrap_or_default() * new_terms.clamp(1, MAX_TERMS.into()) as u32;
    let mut bound = match (case.victims.contains(process.host), case.victim_outage) {
        (true, Some(outage)) => outage,
        (true, None) => return Ok(()),
        (false, _) => case.outage + elections,
    };
    // A node without a seat learns of a new leader from announcements. After a planned change it gets the first one.
    if (process.config.role == Role::Observer || config.locks.quorum_size() == 0)
        && case.each_term > Some(Duration::ZERO)
    {
        bound += config.tuning.heartbeat_interval;
    }
    let waited = probe
        .open_since()
        .map_or(Duration::ZERO, |since| sim.now() - since);
    check!(
        case.rule,
        waited <= bound,
        "{index} gets no lock for {waited:?}; the bound is {bound:?}"
    )?;
    check!(
        OperationsWorkInCalm,
        probe.error().is_none(),
        "a request of {index} fails: {:?}",
        probe.error()
    )?;
    // The status is expensive, so it is read once for each attempt, if that has ended in its first step.
    if bound <= 2 * AT_ONCE
        && case.each_term.is_none()
        && waited.is_zero()
        && probe.began() + STEP == sim.now()
    {
        let problem = outage::status(sim, index).problem;
        let has_cause =
            matches!(case.faults[..], [FaultKind::Witness { how, .. }] if how != WitnessFault::Delayed);
        check!(
            ServedMemberHasNoProblem,
            problem
                .as_ref()
                .is_none_or(|problem| has_cause && !problem.blocks_locks()),
            "{index} reports {problem:?}"
        )?;
    }
    // Two thirds of a lease remain when it is renewed. With a witness, the `max_ttl` of the leader limits each lease,
    // also if that leader has crashed since.
    let max_ttl = sim
        .apps()
        .map(|(other, _)| sim.world().process(other).config.max_ttl)
        .fold(config.max_ttl, Duration::min);
    check!(
        HolderKeepsLock.unless(bound >= max_ttl / 2),
        probe.loss().is_none(),
        "{index} loses its lock: {:?}",
        probe.loss()
    )
}

/// Fills the queue of a receiver, and loses its reports that it has room again. All messages must arrive.
fn fill_receiver(sim: &mut Sim<Users>, cluster: &Cluster) {
    let (host, peer) = (
        sim.world().process(cluster.follower).host,
        sim.id(cluster.follower),
    );
    let pause = Duration::from_millis(500);
    sim.inject(FaultKind::Unread { host }, pause);
    // Each trial is a message and a request.
    for _ in 0..cluster.config.tuning.message_queue_size / 2 + 8 {
        sim.with_app(cluster.leader, |users, cx| users.start_trial(cx, peer, 0));
    }
    sim.run_for(pause - STEP);
    sim.inject(
        FaultKind::DropFrames {
            from: ALL,
            to: ALL,
            frame: FrameType::of("ack"),
        },
        3 * STEP,
    );
    super::await_trials(sim, &cluster.config, &[cluster.leader]);
}
