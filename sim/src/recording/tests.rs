use super::*;
use crate::observe::Command;
use crate::sim::Sim;
use crate::{Corruption, Cx, FaultKind, Host, HostSet, config};
use bytes::Bytes;
use quorate_core::Target;

const ALL: HostSet = HostSet::ALL;

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Returns a simulation with three members that know each other.
fn three_members(limit: usize) -> Sim {
    let mut sim = Sim::builder()
        .seed(3)
        .hosts(3)
        .observer(Recording::new(limit))
        .build();
    sim.run_for(secs(2));
    sim
}

fn recording(sim: &Sim) -> &Recording {
    sim.observer().expect("the recording is enabled")
}

fn outcomes(sim: &Sim) -> Vec<FlightOutcome> {
    recording(sim).flights.iter().map(Flight::outcome).collect()
}

/// Returns the number of datagrams with this outcome during a fault.
fn count_outcomes(kind: FaultKind, outcome: FlightOutcome) -> usize {
    let mut sim = three_members(10_000);
    let before = outcomes(&sim).len();
    sim.inject(kind, secs(4));
    sim.run_for(secs(4));
    outcomes(&sim)[before..]
        .iter()
        .filter(|&&item| item == outcome)
        .count()
}

#[test]
fn latest_items_are_kept_without_faults() {
    let mut all = three_members(100_000);
    let mut few = three_members(50);
    for sim in [&mut all, &mut few] {
        sim.run_for(secs(10));
    }
    assert_eq!(all.trace_hash(), few.trace_hash());

    let all_items = recording(&all);
    let few_items = recording(&few);
    assert_eq!(all_items.removed_count(), 0);
    assert_eq!(few_items.datagrams(), 50);
    assert!(
        few_items.events.items.len() <= 50
            && few_items.traffic.items.len() <= 50
            && few_items.changes.items.len() <= 50
    );
    assert_eq!(
        few_items.flights.removed_count() + 50,
        all_items.datagrams() as u64,
        "removed entries were counted"
    );

    let numbers = |recording: &Recording| {
        recording
            .flights
            .iter()
            .map(|flight| flight.datagram.number)
            .collect::<Vec<_>>()
    };
    assert!(
        numbers(all_items).ends_with(&numbers(few_items)),
        "the last entries are kept"
    );
    assert!(few_items.in_transit.len() <= 50);

    let fates = |recording: &Recording| recording.flights.iter().map(Flight::outcome).collect::<Vec<_>>();
    assert!(
        fates(all_items).ends_with(&fates(few_items)),
        "removed entries do not affect the others"
    );
}

#[test]
fn datagrams_are_kept_around_faults() {
    let mut sim = three_members(200);
    sim.run_for(secs(58));
    sim.inject(FaultKind::Pause { host: Host(1) }, secs(60));
    sim.run_for(secs(120));
    let is_kept = |recording: &Recording, at| {
        !recording
            .flights
            .gaps()
            .any(|(from, to)| from < secs(at) && secs(at) < to)
    };
    assert_eq!(recording(&sim).datagrams(), 200);
    assert!([60, 120, 180].iter().all(|&at| is_kept(recording(&sim), at)));
    assert!(![30, 90, 150].iter().any(|&at| is_kept(recording(&sim), at)));
}

#[test]
fn busy_users_displace_no_other_events() {
    let mut sim = three_members(100);
    for _ in 0..200 {
        let sent = sim.with(NodeIndex(0), |cx| cx.send(Target::Others, "hello", None));
        assert!(sent.is_ok());
        sim.run_for(Duration::from_millis(20));
    }
    assert!(recording(&sim).traffic.removed_count() > 500);
    assert_eq!(recording(&sim).events.removed_count(), 0);
    let starts = recording(&sim)
        .events
        .iter()
        .filter(|item| item.label == "started");
    assert_eq!(starts.count(), 3);
}

#[test]
fn zero_limit_keeps_nothing() {
    let sim = three_members(0);
    assert_eq!((recording(&sim).datagrams(), recording(&sim).events()), (0, 0));
    assert!(recording(&sim).removed_count() > 50 && recording(&sim).in_transit.is_empty());
}

#[test]
fn views_are_equal_with_small_limit() {
    let final_views = |limit| {
        let mut sim = three_members(limit);
        sim.inject(
            FaultKind::Split {
                left: HostSet::of([0]),
            },
            secs(8),
        );
        sim.run_for(secs(20));

        let mut final_views: BTreeMap<_, _> = recording(&sim)
            .processes
            .iter()
            .map(|(&n, process)| (n, process.before.clone()))
            .collect();
        for change in recording(&sim).changes.iter() {
            final_views.entry(change.node).or_default().apply(change.update);
        }

        for (&node, process) in &recording(&sim).processes {
            assert_eq!(final_views[&node], process.now);
            assert_eq!(process.now.listed.len(), sim.node_of(node).members().count());
        }
        (final_views, recording(&sim).changes.removed_count())
    };

    let (all_views, all_removed) = final_views(10_000);
    let (few_views, few_removed) = final_views(4);
    assert_eq!((all_removed, all_views), (0, few_views));
    assert!(few_removed > 4, "suspicions, failures and reunions came and went");
}

#[test]
fn datagram_outcomes_match_faults() {
    let permille = 500;
    let from = ALL;
    let to = ALL;
    let how = Corruption::Flip;

    assert!(count_outcomes(FaultKind::Loss { from, to, permille }, FlightOutcome::Lost) > 10);
    assert!(
        count_outcomes(
            FaultKind::OneWay {
                from,
                to: HostSet::of([1])
            },
            FlightOutcome::Cut
        ) > 10
    );
    assert!(count_outcomes(FaultKind::Mtu { from, to, bytes: 20 }, FlightOutcome::Cut) > 10);
    assert!(
        count_outcomes(
            FaultKind::Duplicate { from, to, permille },
            FlightOutcome::Duplicate
        ) > 10
    );
    assert!(
        count_outcomes(
            FaultKind::Corrupt {
                from,
                to,
                permille,
                how
            },
            FlightOutcome::Altered
        ) > 10
    );
    assert!(count_outcomes(FaultKind::Crash { host: Host(2) }, FlightOutcome::Undelivered) > 10);
    assert_eq!(
        count_outcomes(FaultKind::Freeze { host: Host(0) }, FlightOutcome::Lost),
        0
    );
}

#[test]
fn clogged_datagrams_are_under_way_until_arrival() {
    let mut sim = three_members(10_000);
    let waits = |sim: &Sim| {
        outcomes(sim)
            .iter()
            .filter(|&&item| item == FlightOutcome::InTransit)
            .count()
    };
    assert!(waits(&sim) < 4);
    sim.inject(FaultKind::Clog { from: ALL, to: ALL }, secs(2));
    sim.run_for(Duration::from_millis(1_900));
    assert!(waits(&sim) > 10);
    sim.run_for(Duration::from_millis(200));
    assert!(waits(&sim) < 4);
    let late = |flight: &&Flight| {
        flight
            .arrival
            .as_ref()
            .is_some_and(|a| a.at - flight.sent > secs(1))
    };
    assert!(recording(&sim).flights.iter().filter(late).count() > 3);
}

#[test]
fn forged_and_replayed_datagrams_come_from_outside() {
    let mut sim = three_members(10_000);
    sim.capture(10);
    sim.run_for(secs(2));
    let (victim, old) = (NodeIndex(0), sim.captured()[0].clone());
    let from = "203.0.113.9:1".parse().expect("an address");
    sim.replay(victim, from, &old);
    sim.inject_datagram(victim, from, b"not of quorate");
    let last: Vec<_> = recording(&sim)
        .flights
        .iter()
        .filter(|flight| flight.from.is_none())
        .collect();
    let outcomes: Vec<_> = last.iter().map(|flight| flight.outcome()).collect();
    assert_eq!(outcomes, [FlightOutcome::Replayed, FlightOutcome::Foreign]);
    let dropped = |flight: &Flight| flight.arrival.as_ref().map(|arrival| arrival.dropped.clone());
    assert_eq!(dropped(last[1]), Some(vec![DropReason::Malformed]));
}

#[test]
fn restarts_and_departures_are_recorded() {
    let mut sim = three_members(10_000);
    sim.inject(FaultKind::Crash { host: Host(1) }, secs(1));
    sim.run_for(secs(2));
    sim.inject(FaultKind::Leave { host: Host(2) }, secs(2));
    sim.inject(FaultKind::Pause { host: Host(0) }, secs(1));
    sim.run_for(secs(5));

    let labels_on = |host| {
        let processes = recording(&sim)
            .processes
            .values()
            .filter(|process| process.host == Host(host));
        processes
            .map(|process| {
                (
                    process.label.clone(),
                    process.ended.is_some(),
                    process.leaving.is_some(),
                )
            })
            .collect::<Vec<_>>()
    };
    assert_eq!(
        labels_on(1),
        [("1a".into(), true, false), ("1b".into(), false, false)]
    );
    assert_eq!(
        labels_on(2),
        [("2a".into(), true, true), ("2b".into(), false, false)]
    );

    let labels: Vec<_> = recording(&sim)
        .events
        .iter()
        .map(|item| item.label.as_str())
        .collect();
    for label in [
        "started",
        "crashed",
        "leaves",
        "has left",
        "gone",
        "paused",
        "goes on",
        "−2a left",
        "+1b",
    ] {
        assert!(labels.contains(&label), "{label} is not in {labels:?}");
    }

    let pauses: Vec<_> = recording(&sim)
        .pauses
        .iter()
        .map(|pause| pause.to.map(|to| to - pause.from))
        .collect();
    assert_eq!(pauses, [Some(secs(1))]);

    let periods: Vec<_> = recording(&sim)
        .faults
        .iter()
        .map(|period| period.ended.map(|end| end - period.began))
        .collect();
    assert_eq!(periods, [Some(secs(1)), Some(secs(2)), Some(secs(1))]);
}

#[test]
fn texts_are_short_and_name_processes() {
    let mut sim = Sim::builder().hosts(0).observer(Recording::new(1_000)).build();
    let a = sim.start(config());
    let b = sim.start(config().seed(sim.addr(a).to_string()));
    sim.run_for(secs(1));

    let payload = vec![0xff; 100_000];
    let to = Target::Node(sim.id(b));
    assert!(sim.with(a, |cx| cx.send(to, payload, None)).is_ok());
    sim.run_for(secs(1));

    let find = |label: &str| recording(&sim).traffic.iter().find(|item| item.label == label);
    let sent = find(&format!("send {:?} to 1a", Cx::TOPIC)).expect("the command was seen");
    assert!(sent.detail.contains("100000 bytes \"\\xff"), "{}", sent.detail);
    assert!(find("reply from 1a").is_some_and(|item| item.class == Class::Outcome));
    assert!(find(&format!("message {:?} from 0a", Cx::TOPIC)).is_some_and(|item| item.node == Some(b)));
    assert!(recording(&sim).events.iter().all(|item| item.detail.len() <= 410));

    let long = text::short("é".repeat(1_000));
    assert!(long.len() <= 410 && long.ends_with('…'));

    let all = Command::Send {
        to: Target::All,
        message: quorate_core::NewMessage::new(quorate_core::MessageKind::Cast, "t", Bytes::new()),
        result: Err(quorate_core::SendRefusal::Leaving),
    };
    let Description { class, label, .. } = text::command(&all, |_| unreachable!("all have no name"));
    assert_eq!(
        (class, label.as_str()),
        (Class::Failure, r#"send "t" to all: refused"#)
    );

    assert_eq!(text::label(Host(3), 25), "3z");
    assert_eq!(text::label(Host(3), 26), "3.27");
}

#[test]
fn label_says_what_happened_when_event_is_rare() {
    use quorate_core::{ClusterEvent, LostReason};
    let describe = |event| text::event(&Event::Cluster(event), |_| unreachable!("no process is named"));
    let lost = ClusterEvent::lock_lost("report".into(), 7, LostReason::Expired);
    assert_eq!(describe(lost).label, "loses report");
    assert_eq!(describe(ClusterEvent::Lagged(3)).label, "lagged");
    let Description { label, detail, .. } = describe(ClusterEvent::WitnessRecovered);
    assert_eq!(label, "witness recovered");
    assert_eq!(detail, "the witness recovered");
}

#[test]
fn change_of_watched_lock_is_not_trouble() {
    use quorate_core::{LockEvent, LockRequest};
    let mut sim = three_members(100);
    let id = sim
        .with(NodeIndex(0), |cx| cx.lock(LockRequest::new("report")))
        .unwrap();
    let changed = Event::Lock(LockEvent::Changed { id });
    let Description { class, label, .. } = text::event(&changed, |_| unreachable!("no process is named"));
    assert_eq!((class, label.as_str()), (Class::Outcome, "watched lock changed"));
}
