use super::*;
use crate::fault::FaultKind;
use crate::schedule::Draw;
use quickcheck::quickcheck;

fn many_faults() -> Schedule {
    let schedule = (0..)
        .map(|seed| Schedule::draw(seed, &Draw::default()))
        .find(|run| run.faults.len() > 100);
    schedule.unwrap()
}

fn names(schedule: &Schedule) -> Vec<&'static str> {
    schedule.faults.iter().map(|fault| fault.kind.name()).collect()
}

/// Fails if a crash and a loss of datagrams overlap, each at least one second long, on at least three hosts.
fn crash_under_loss(schedule: &Schedule) -> bool {
    let long = |name: &'static str| {
        let second = Duration::from_secs(1);
        schedule
            .faults
            .iter()
            .filter(move |fault| fault.kind.name() == name && fault.duration >= second)
    };
    let overlap = |a: &Fault, b: &Fault| a.at < b.end() && b.at < a.end();
    schedule.hosts >= 3 && long("crash").any(|crash| long("loss").any(|loss| overlap(crash, loss)))
}

#[test]
fn failure_by_two_faults_shrinks_to_these() {
    let mut shrunk = 0;
    for schedule in (0..3000).map(|seed| Schedule::draw(seed, &Draw::default())) {
        if !crash_under_loss(&schedule) {
            continue;
        }

        shrunk += 1;
        let result = shrink(schedule.clone(), 400, crash_under_loss);
        assert!(crash_under_loss(&result.schedule));
        let mut names = names(&result.schedule);
        names.sort_unstable();
        assert_eq!(names, ["crash", "loss"], "of {}", schedule.seed);
        assert_eq!((result.schedule.hosts, result.schedule.observers), (3, 0));
        assert_eq!(result.schedule.workload, Workload::default());

        // Both faults are as short as possible. Half as long, they would be too short, or would not overlap.
        let first = result.schedule.faults[0];
        let second = result.schedule.faults[1];
        for fault in [first, second] {
            let end = fault.at + fault.duration / 2;
            let no_overlap = end <= first.at.max(second.at);
            assert!(
                no_overlap || fault.duration < Duration::from_secs(2),
                "{first} and {second}"
            );
        }
        assert_eq!(result.schedule.chaos, first.end().max(second.end()));
        assert!(result.tried <= 400);
    }
    assert!(shrunk > 50, "{shrunk}");
}

#[test]
fn many_faults_shrink_to_few_with_small_budget() {
    let schedule = many_faults();
    let required = [0, 40, 80].map(|index| schedule.faults[index]);
    let fails = |smaller: &Schedule| {
        required.iter().all(|fault| {
            smaller
                .faults
                .iter()
                .any(|other| other.kind.name() == fault.kind.name() && other.at == fault.at)
        })
    };

    let result = shrink(schedule.clone(), 200, fails);
    println!(
        "{} faults to {} with {} tries",
        schedule.faults.len(),
        result.schedule.faults.len(),
        result.tried
    );

    assert!(
        result.schedule.faults.len() <= 12,
        "{}",
        result.schedule.faults.len()
    );
    assert_eq!(
        shrink(schedule.clone(), 200, fails),
        result,
        "nothing but the schedule matters"
    );
    assert_eq!(shrink(schedule, 2000, fails).schedule.faults.len(), 3);
}

#[test]
fn shrink_stays_within_budget() {
    for budget in [0, 1, 17] {
        let mut tried = 0;
        let result = shrink(many_faults(), budget, |_| {
            tried += 1;
            false
        });
        assert_eq!((result.tried, tried), (budget, budget));
        assert_eq!(result.schedule, many_faults());
    }
}

#[test]
fn schedule_shrinks_to_minimum_when_all_fail() {
    for seed in 0..50 {
        let Shrunk { schedule, tried } = shrink(Schedule::draw(seed, &Draw::default()), 10_000, |_| true);
        let minimum = Schedule {
            seed,
            hosts: 1,
            by_name: false,
            chaos: Duration::ZERO,
            ..Schedule::default()
        };
        assert_eq!(schedule, minimum);
        assert!(tried < 200, "{tried}");
    }
}

#[test]
fn seats_are_removed_with_their_voters() {
    let schedule = Schedule {
        hosts: 5,
        observers: 2,
        cluster_size: 3,
        ..Schedule::default()
    };
    for smaller in schedule.simpler() {
        assert!(
            [0, smaller.hosts - smaller.observers].contains(&smaller.cluster_size.into()),
            "{smaller}"
        );
    }
}

#[test]
fn later_hosts_are_renumbered_after_removal() {
    let text = "hosts 4\n1s +1s crash host=3\n1s +1s crash host=1\n1s +1s split left=1\n1s +1s split left=0,1,3\n\
                1s +1s loss from=* to=1,2 permille=9\n";
    let schedule: Schedule = text.parse().unwrap();
    let mut without = schedule.clone();
    without.remove_host(1);
    let faults: Vec<_> = without.faults.iter().map(ToString::to_string).collect();
    let expected = [
        "1s +1s crash host=2",
        "1s +1s split left=0,2",
        "1s +1s loss from=* to=1 permille=9",
    ];
    assert_eq!(faults, expected);
    assert_eq!(without.hosts, 3);
}

#[test]
fn faults_end_with_shorter_chaos() {
    let mut schedule: Schedule = "chaos 10s\n1s +9s ring\n5s rebind host=0\n4s +1s ring\n"
        .parse()
        .unwrap();
    schedule.end_chaos(Duration::from_secs(5));
    assert_eq!(schedule.validate(), Ok(()));
    let faults: Vec<_> = schedule.faults.iter().map(ToString::to_string).collect();
    assert_eq!(faults, ["1s +4s ring", "4s +1s ring"]);
}

quickcheck! {
    fn proposals_are_valid_and_different(schedule: Schedule) -> bool {
        schedule.simpler().all(|smaller| smaller != schedule && smaller.validate() == Ok(()))
    }

    /// For any predicate, the search ends, and no proposal for its result fails.
    fn search_ends_at_minimum(schedule: Schedule, salt: u64) -> bool {
        let fails = |run: &Schedule| {
            let hash = run.to_string().bytes().fold(salt, |hash, byte| {
                (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
            });
            hash >> 33 & 1 == 0
        };
        let result = shrink(schedule, usize::MAX, fails);
        !result.schedule.simpler().any(|smaller| fails(&smaller))
    }

    /// Every chain of proposals ends.
    fn every_chain_of_steps_ends(schedule: Schedule, choices: Vec<usize>) -> bool {
        let mut schedule = schedule;
        // Each fault may need a hundred steps.
        schedule.faults.truncate(10);
        for step in 0..3000 {
            let choice = choices.get(step % choices.len().max(1)).copied().unwrap_or(step);
            let steps: Vec<_> = schedule.steps().collect();
            let next = (0..steps.len()).find_map(|i| schedule.after(steps[(choice.wrapping_add(i)) % steps.len()]));
            match next {
                Some(next) => schedule = next,
                None => return true,
            }
        }
        false
    }
}

#[test]
fn simpler_schedules_keep_fault_kinds() {
    let run = many_faults();
    for smaller in run.simpler() {
        let mut remaining = run.faults.iter().map(|fault| fault.kind.name());
        let is_subset = smaller
            .faults
            .iter()
            .all(|fault: &Fault| remaining.any(|name| name == FaultKind::name(&fault.kind)));
        assert!(is_subset, "{smaller}");
    }
}
