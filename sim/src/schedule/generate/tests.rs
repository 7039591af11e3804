use super::*;
use crate::fault::Host;
use std::collections::BTreeMap;

const SEEDS: u64 = 2000;

fn drawn_schedules() -> impl Iterator<Item = Schedule> {
    (0..SEEDS).map(|seed| Schedule::draw(seed, &Draw::default()))
}

fn share(of: usize) -> f64 {
    of as f64 / SEEDS as f64
}

#[test]
fn same_seed_draws_same_schedule() {
    let schedules: Vec<_> = drawn_schedules().collect();
    assert!(drawn_schedules().eq(schedules.iter().cloned()));
    assert!(
        schedules
            .windows(2)
            .all(|pair| pair[0].faults != pair[1].faults || pair[0].faults.is_empty())
    );
}

#[test]
fn every_kind_has_one_plan() {
    let mut names: Vec<_> = draws::PLANS.iter().map(|plan| plan.name).collect();
    let run = drawn_schedules()
        .find(|run| run.witness && run.seeds && run.hosts > 3 && run.zones > 0)
        .unwrap();
    for plan in draws::PLANS {
        let drawn = (0..100).find_map(|number| plan.draw(&mut Random::new(1, "test", number), &run));
        assert_eq!(drawn.unwrap().1.name(), plan.name);
    }
    let mut known = FaultKind::NAMES.to_vec();
    names.sort_unstable();
    known.sort_unstable();
    assert_eq!(names, known);
}

#[test]
fn drawn_schedules_are_valid() {
    let options = [
        Draw::default(),
        Draw {
            hosts: 1..=1,
            ..Draw::default()
        },
        Draw {
            hosts: 2..=64,
            chaos: Duration::from_secs(600),
            ..Draw::default()
        },
        Draw {
            chaos: Duration::ZERO,
            ..Draw::default()
        },
        Draw {
            chaos: Duration::from_millis(700),
            loss: Some(1000),
            ..Draw::default()
        },
    ];

    for options in options {
        assert_eq!(options.validate(), Ok(()));
        for seed in 0..300 {
            let schedule = Schedule::draw(seed, &options);
            assert_eq!(schedule.validate(), Ok(()), "seed {seed}");
            assert!(options.hosts.contains(&schedule.hosts));
            assert!(schedule.faults.iter().all(|fault| fault.end() <= schedule.chaos));
        }
    }
}

#[test]
fn options_out_of_range_are_refused_or_clamped() {
    #[expect(clippy::reversed_empty_ranges, reason = "it must be refused")]
    let bad = [
        (
            0..=3,
            1,
            None,
            "hosts must be an ascending range within 1-64, got 0-3",
        ),
        (
            5..=3,
            1,
            None,
            "hosts must be an ascending range within 1-64, got 5-3",
        ),
        (
            3..=65,
            1,
            None,
            "hosts must be an ascending range within 1-64, got 3-65",
        ),
        (3..=3, 86_401, None, "chaos must be at most 86400s, got 86401s"),
        (3..=3, 1, Some(1001), "loss must be 0 to 1000 permille, got 1001"),
    ];

    for (hosts, chaos, loss, expected) in bad {
        let draw = Draw {
            hosts,
            chaos: Duration::from_secs(chaos),
            kinds: "loss".parse().unwrap(),
            loss,
            ..Draw::default()
        };
        assert_eq!(draw.validate().unwrap_err().to_string(), expected);
        assert_eq!(Schedule::draw(1, &draw).validate(), Ok(()));
    }
}

#[test]
fn long_run_has_many_faults() {
    let options = Draw {
        hosts: 7..=7,
        chaos: MAX_CHAOS,
        ..Draw::default()
    };
    let schedule = Schedule::draw(3, &options);
    assert_eq!(schedule.validate(), Ok(()));
    assert!(schedule.faults.len() > 3000, "{}", schedule.faults.len());
}

#[test]
fn excluded_kind_changes_no_other_faults() {
    for seed in 0..50 {
        let all = Schedule::draw(seed, &Draw::default());
        if all.deployments {
            continue;
        }
        for name in FaultKind::NAMES {
            let kinds: Vec<_> = Kinds::ALL.names().filter(|other| other != name).collect();
            let options = Draw {
                kinds: kinds.join(",").parse().unwrap(),
                ..Draw::default()
            };
            let without = Schedule::draw(seed, &options);
            let mut expected = all.clone();
            expected.single_faults = 0;
            expected.faults.retain(|fault| fault.kind.name() != *name);
            assert_eq!(without, expected, "seed {seed} without {name}");
        }
    }
}

#[test]
fn single_allowed_kind_occurs_often() {
    for name in FaultKind::NAMES {
        let options = Draw {
            kinds: name.parse().unwrap(),
            ..Draw::default()
        };
        let mut runs_with_fault = 0;
        let mut faults = 0;
        let has_effect = |run: &Schedule| match *name {
            "witness" | "witness-failover" | "delete-record" | "max-ttl" => run.witness,
            "dns" | "rebind" | "swap" => run.seeds,
            "zone-outage" => run.zones > 0,
            _ => run.hosts > 3,
        };

        let schedules = (0..).map(|seed| Schedule::draw(seed, &options));
        for schedule in schedules.filter(has_effect).take(40) {
            assert!(schedule.faults.iter().all(|fault| fault.kind.name() == *name));
            runs_with_fault += usize::from(!schedule.faults.is_empty());
            faults += schedule.faults.len();
        }
        assert!(
            runs_with_fault >= 16,
            "{name} in {runs_with_fault} of 40 runs, {faults} times"
        );
    }

    let none = Draw {
        kinds: Kinds::NONE,
        loss: Some(50),
        ..Draw::default()
    };
    let faults = Schedule::draw(1, &none).faults;
    let [only] = faults.as_slice() else {
        panic!("{faults:?}");
    };
    assert!(only.to_string().ends_with("s loss from=* to=* permille=50"));
    assert_eq!(only.duration, Schedule::draw(1, &none).chaos);
}

#[test]
fn number_of_faults_follows_its_distribution() {
    let mut counts: Vec<_> = drawn_schedules()
        .filter(|schedule| !schedule.deployments)
        .map(|schedule| schedule.faults.len())
        .collect();
    counts.sort_unstable();
    let at = |permille: usize| counts[permille * counts.len() / 1000];
    let percentiles = [at(0), at(50), at(100), at(500), at(900), at(940), at(999)];
    println!("faults in a run, 0 5 10 50 90 94 99.9 %: {percentiles:?}");
    assert!(at(50) <= 25 && at(100) >= 20 && (45..=60).contains(&at(500)) && at(900) <= 95 && at(970) >= 90);
    assert!(at(999) <= 600);
}

#[test]
fn every_kind_occurs_in_some_runs_only() {
    let mut runs = BTreeMap::new();
    for schedule in drawn_schedules() {
        let names: std::collections::BTreeSet<_> = schedule
            .faults
            .iter()
            .filter(|fault| fault.on.is_none())
            .map(|fault| fault.kind.name())
            .collect();
        names
            .into_iter()
            .for_each(|name| *runs.entry(name).or_insert(0) += 1);
    }
    println!("{runs:?}");
    for name in FaultKind::NAMES {
        let share = share(runs.get(name).copied().unwrap_or(0));
        assert!((0.005..0.8).contains(&share), "{name} in {share} of the runs");
    }
}

#[test]
fn cluster_settings_have_expected_shares() {
    type Matches = fn(&Schedule) -> bool;
    let witness = 7.0 / 8.0 * 2.0 / 3.0 + 1.0 / 8.0 / 4.0;
    let cases: [(&str, Matches, f64); 10] = [
        ("a witness", |run| run.witness, witness),
        ("no seeds", |run| !run.seeds, witness / 2.0),
        ("two replicas", |run| run.witness && run.hosts == 2, 0.3),
        (
            "the default max_ttl",
            |run| run.max_ttl == Duration::from_secs(30),
            0.5,
        ),
        ("the default timers", |run| !run.fast, 0.5),
        ("zones", |run| run.zones > 0, 5.0 / 8.0),
        ("voters", |run| run.voters, 0.12),
        ("real cryptography", |run| run.crypto == Crypto::Real, 1.0 / 16.0),
        ("no load", |run| run.workload == Workload::default(), 1.0 / 16.0),
        ("the program", |run| run.program, 0.5),
    ];

    let runs: Vec<_> = drawn_schedules().collect();
    for (name, matches, expected) in cases {
        let share = share(runs.iter().filter(|run| matches(run)).count());
        assert!((share - expected).abs() < 0.04, "{name} in {share} of the runs");
    }
    assert!((2..=7).all(|hosts| share(runs.iter().filter(|run| run.hosts == hosts).count()) > 0.08));
}

#[test]
fn one_run_in_eight_is_exotic_and_has_no_single_faults() {
    let mut exotic = 0;
    for run in drawn_schedules() {
        let is_best_effort = run.cluster_size == 0 && !run.witness;
        if is_best_effort || run.has_surplus_voters() || run.faults.iter().any(|fault| fault.kind.is_exotic())
        {
            assert_eq!(run.single_faults, 0, "{run}");
            exotic += 1;
        }
    }
    assert!((0.1..0.14).contains(&share(exotic)), "{exotic}");
}

#[test]
fn voters_exceed_seats_with_beyond() {
    let options = Draw {
        hosts: 2..=7,
        beyond: true,
        ..Draw::default()
    };
    let mut initial_splits = 0;
    for seed in 0..300 {
        let schedule = Schedule::draw(seed, &options);
        assert_eq!(schedule.validate(), Ok(()));
        let voters = schedule.hosts - schedule.observers;
        let seats = usize::from(schedule.cluster_size);
        assert!(voters == 1 || (1..voters).contains(&seats), "{schedule}");
        let first = faults_of(&schedule, "split").next();
        initial_splits += usize::from(first.is_some_and(|split| split.at.is_zero()));
    }
    assert!(initial_splits > 150, "{initial_splits}");
}

#[test]
fn many_fixed_groups_lose_a_quorum_at_once() {
    let runs: Vec<_> = drawn_schedules().filter(|run| run.cluster_size > 0).collect();
    // At least a quorum of hosts crash within half a second.
    let together = |run: &Schedule| {
        let crashes: Vec<_> = faults_of(run, "crash").map(|fault| fault.at).collect();
        let quorum = usize::from(run.cluster_size) / 2 + 1;
        let close = |window: &[Duration]| window[quorum - 1] - window[0] <= Duration::from_millis(500);
        quorum > 1 && crashes.windows(quorum).any(close)
    };
    assert!(runs.iter().filter(|run| together(run)).count() > 60);
}

fn faults_of<'a>(schedule: &'a Schedule, name: &'a str) -> impl Iterator<Item = &'a Fault> {
    schedule
        .faults
        .iter()
        .filter(move |fault| fault.kind.name() == name)
}

#[test]
fn faults_of_one_process_do_not_overlap() {
    let mut pairs = 0;
    for schedule in drawn_schedules() {
        let stopping: Vec<_> = schedule
            .faults
            .iter()
            .filter(|fault| fault.on.is_none() && stopped_hosts(&fault.kind).is_some())
            .collect();

        for (i, a) in stopping.iter().enumerate() {
            for b in &stopping[..i] {
                let (Some(hosts), Some(others)) = (stopped_hosts(&a.kind), stopped_hosts(&b.kind)) else {
                    continue;
                };
                let shared = (0..7)
                    .map(Host)
                    .any(|host| hosts.contains(host) && others.contains(host));
                if shared {
                    pairs += 1;
                    assert!(a.end() < b.at || b.end() < a.at, "{a} and {b}");
                }
            }
        }
    }
    assert!(pairs > 1000, "{pairs}");
}

#[test]
fn rotations_do_not_overlap_pauses() {
    let mut rotations = 0;
    for schedule in drawn_schedules() {
        for rotation in faults_of(&schedule, "rotate") {
            rotations += 1;
            assert!(rotation.duration / 3 >= draws::ROTATION_STEP);
            for pause in faults_of(&schedule, "pause")
                .chain(faults_of(&schedule, "freeze"))
                .chain(faults_of(&schedule, "rotate"))
            {
                let is_apart = pause.end() < rotation.at || rotation.end() < pause.at;
                assert!(is_apart || pause == rotation, "{rotation} and {pause}");
            }
        }
    }
    assert!(rotations > 100, "{rotations}");
}

#[test]
fn drifts_are_drawn_inside_and_beyond_limit() {
    let limit = i32::from(quorate_core::Config::default().drift_permille) * 1000;
    assert_eq!(limit, MAX_DRIFT);

    let (mut within_limit, mut at_limit, mut beyond_limit) = (0, 0, 0);
    for fault in drawn_schedules().flat_map(|schedule| schedule.faults) {
        if let FaultKind::Drift { ppm, .. } = fault.kind {
            match ppm.abs() {
                ppm if ppm < limit => within_limit += 1,
                ppm if ppm == limit => at_limit += 1,
                _ => beyond_limit += 1,
            }
        }
    }
    assert!(
        within_limit > 200 && at_limit > 50 && beyond_limit > 20,
        "{within_limit} {at_limit} {beyond_limit}"
    );
}

#[test]
fn draws_stay_in_range() {
    let mut random = Random::new(1, "test", 0);
    for _ in 0..1000 {
        assert!((5..=9).contains(&random.between(5, 9)));
        assert!((5..=1000).contains(&random.scale(5, 1000)));
        assert!((3..=3).contains(&random.scale(3, 3)));
    }
    assert_eq!(random.between(7, 7), 7);
    assert_eq!(random.below(0), 0);
    // The distribution is log-uniform, so half of the numbers are below 1,024.
    let small = (0..1000).filter(|_| random.scale(1, 1 << 20) < 1 << 10).count();
    assert!((400..600).contains(&small), "{small}");
}

#[test]
fn most_runs_have_a_leader_that_leaves_and_one_that_is_held_back() {
    let aims = |line: &str| {
        let has_it = |run: &Schedule| {
            run.faults
                .iter()
                .any(|fault| fault.on.is_some() && fault.to_string().contains(line))
        };
        share(drawn_schedules().filter(has_it).count())
    };
    assert!(aims("leave host=0 on=append") > 0.6 && aims("clog from=0") > 0.6);
}
