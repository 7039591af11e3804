//! The table of pauses: how long a fresh cluster needs after one fault, and how much work it does without faults.
//!
//! `cargo lab pauses -- --nocapture` prints the table, which `docs/design/testing.md` explains.

mod bench;
mod shards;

use crate::{ms, secs};
use bench::{Bench, Setup};
use quorate_core::LockRequest;
use quorate_sim::{Delay, Duration, FaultKind, FrameType, Host, HostSet, Link, NodeIndex, WitnessFault};

const SEEDS: u64 = 50;
/// The columns of the table. Two voters have a witness.
const VOTERS: [usize; 4] = [2, 3, 5, 7];
const ALL: HostSet = HostSet::ALL;

/// The highest allowed median, and the highest allowed worst case. `None` if the column is left out.
type Limit = Option<(u32, u32)>;
/// A name, the limit of each column, and the measurement of one run.
type Row = (&'static str, [Limit; VOTERS.len()], fn(Setup) -> f64);

/// Returns one limit for all columns.
const fn all(median: u32, worst: u32) -> [Limit; 4] {
    [Some((median, worst)); 4]
}

/// Returns one limit for two voters, and another limit for three or more.
const fn two_and_more(two: Limit, more: (u32, u32)) -> [Limit; 4] {
    [two, Some(more), Some(more), Some(more)]
}

/// Leaves out five and seven voters, which take most of the time, for a row in which they would show nothing new.
const fn small([two, three, ..]: [Limit; 4]) -> [Limit; 4] {
    [two, three, None, None]
}

/// Returns limits for a count that hardly differs between seeds.
const fn counts([two, three, five, seven]: [u32; 4]) -> [Limit; 4] {
    [
        Some((two, two)),
        Some((three, three)),
        Some((five, five)),
        Some((seven, seven)),
    ]
}

/// A median is close to its limit. The limit of a worst case leaves room for bad luck, such as one split vote in an
/// election without hints, because each change of the protocol gives the seeds other runs.
#[rustfmt::skip]
const ROWS: &[Row] = &[
    ("Pause without a fault", all(3, 5), |setup| setup.start().pause(secs(1))),
    ("Pause when a follower leaves", all(3, 5), |setup| setup.start().follower(leave)),
    ("Pause when a follower fails", two_and_more(Some((450, 600)), (3, 5)), follower_fails),
    ("Pause when a follower is killed, with hints", small(two_and_more(Some((35, 75)), (3, 5))), |setup| setup.hints().start().follower(crash)),
    ("Pause when the leader leaves", all(6, 10), |setup| setup.start().leader(leave)),
    ("The same, with an observer", all(6, 10), |setup| setup.observer().start().leader(leave)),
    ("Pause when the leader fails", two_and_more(Some((950, 1100)), (620, 2000)), leader_fails),
    ("Pause when the leader is killed, with hints", two_and_more(Some((45, 100)), (30, 60)), |setup| setup.hints().start().leader(crash)),
    ("The same, with an observer", small(two_and_more(Some((45, 100)), (30, 60))), |setup| setup.hints().observer().start().leader(crash)),
    ("The same, with a witness", two_and_more(None, (45, 60)), |setup| setup.hints().witness().start().leader(crash)),
    ("Pause when the leader receives nothing", two_and_more(None, (1650, 3000)), |setup| setup.start().leader(deafen)),
    ("Pause of a follower without a link to the leader", two_and_more(None, (700, 1500)), link_is_cut),
    ("Pause when one optional type of frame is lost", small(all(3, 5)), optional_frames_are_lost),
    ("Pause when the leader leaves, and a type of frame is lost for 1 s", two_and_more(Some((10, 1500)), (1150, 3000)), |setup| without_frames(setup).leader(leave)),
    ("The same when the leader crashes", two_and_more(Some((950, 1500)), (1150, 3000)), |setup| without_frames(setup).leader(crash)),
    ("Pause when the witness is slow, or fails for the leader", small(all(3, 30)), witness_is_troubled),
    ("Next holder when a holding follower leaves", small(all(2, 5)), |setup| next_holder(setup, |bench| bench.follower)),
    ("Next holder when the holding leader leaves", small(all(2, 5)), |setup| next_holder(setup, |bench| bench.leader)),
    ("Pause of a shard when its replica leaves", all(8, 15), |setup| shards::pause(setup, leave)),
    ("Pause of a shard with a `ttl` of 2 s when its replica is killed, with hints", small(all(2200, 2700)), |setup| shards::pause(setup.hints(), crash)),
    ("The leader has left", small(two_and_more(Some((15, 25)), (3, 5))), |setup| time_to_leave(setup, |bench| vec![bench.leader])),
    ("All members have left", two_and_more(Some((20, 30)), (3, 5)), |setup| time_to_leave(setup, |bench| bench.sim.voters())),
    ("All members have noticed a crash", all(2900, 3200), crash_is_noticed),
    ("A restarted follower is ready and has its seat", two_and_more(Some((2400, 2600)), (150, 200)), follower_restarts),
    ("Time to replicate 5 rounds of 8 locks, with 10 % loss", all(40, 1500), locks_under_loss),
    ("Time for 100 locks on paths with 5 ms and 10 Mbit/s", small(all(85, 100)), locks_on_narrow_paths),
    ("Time for 200 kB when such paths are fast again", small(all(6, 20)), message_after_narrow_paths),
    ("Time for 200 kB with 3 % loss", small(all(6, 20)), message_under_loss),
    ("Count: members reported as failed in 20 s with 10 % loss", small(counts([0; 4])), false_failures),
    ("Count: datagrams of the busiest idle member in 10 s", counts([55, 100, 200, 300]), |setup| idle_work(setup, Bench::datagrams)),
    ("Count: wake-ups of the busiest idle member in 10 s", counts([85, 75, 75, 75]), |setup| idle_work(setup, Bench::wake_ups)),
    ("Count: datagrams of all members for 10 attempts", counts([180, 265, 440, 650]), |setup| busy_work(setup, Bench::datagrams)),
    ("Count: wake-ups of all members for 10 attempts", small(counts([95; 4])), |setup| busy_work(setup, Bench::wake_ups)),
    ("Count: calls of all members to the witness in 15 s", counts([14, 8, 10, 12]), |setup| witness_calls(setup, None)),
    ("The same while each call fails", counts([32, 44, 65, 88]), |setup| witness_calls(setup, Some(WitnessFault::Error))),
];

#[test]
fn pauses_stay_within_limits() {
    println!("| | 2 voters | 3 voters | 5 voters | 7 voters |\n|---|---|---|---|---|");
    let mut exceeded = Vec::new();
    for &(name, limits, run) in ROWS {
        let mut line = format!("| {name} |");
        for (voters, limit) in VOTERS.into_iter().zip(limits) {
            let Some((max_median, max_worst)) = limit else {
                line += " |";
                continue;
            };

            let results = measure(name, voters, run);
            let (median, _) = results[results.len() / 2];
            let (worst, seed) = results[results.len() - 1];
            line += &format!(" {median} / {worst} |");

            if median > max_median || worst > max_worst {
                exceeded.push(format!(
                    "{name}, {voters} voters: {median} / {worst} (seed {seed}) exceeds {max_median} / {max_worst}"
                ));
            }
        }
        println!("{line}");
    }

    assert!(exceeded.is_empty(), "{exceeded:#?}");
}

/// Returns the result of each seed, rounded up and with that seed, in ascending order.
fn measure(name: &str, voters: usize, run: fn(Setup) -> f64) -> Vec<(u32, u64)> {
    let result = |seed| {
        let value = std::panic::catch_unwind(|| run(Setup::new(seed, voters)));
        let value = value.unwrap_or_else(|_| panic!("{name}, {voters} voters: seed {seed} has no result"));
        (value.ceil() as u32, seed)
    };
    let mut results: Vec<_> = (0..SEEDS).map(result).collect();
    results.sort_unstable();
    results
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn only(host: Host) -> HostSet {
    HostSet::of([host.0])
}

const fn leave(host: Host) -> FaultKind {
    FaultKind::Leave { host }
}

const fn crash(host: Host) -> FaultKind {
    FaultKind::Crash { host }
}

const fn freeze(host: Host) -> FaultKind {
    FaultKind::Pause { host }
}

fn mute(host: Host) -> FaultKind {
    FaultKind::OneWay {
        from: only(host),
        to: ALL,
    }
}

fn deafen(host: Host) -> FaultKind {
    FaultKind::OneWay {
        from: ALL,
        to: only(host),
    }
}

fn lose(frame: &str) -> FaultKind {
    FaultKind::DropFrames {
        from: ALL,
        to: ALL,
        frame: FrameType::named(frame).unwrap(),
    }
}

fn follower_fails(setup: Setup) -> f64 {
    setup
        .start()
        .follower(setup.choose(&[crash, freeze, mute, deafen]))
}

fn leader_fails(setup: Setup) -> f64 {
    // A mute leader of two would go on alone, because it still reaches the witness.
    let faults: &[fn(Host) -> FaultKind] = match setup.voters {
        2 => &[crash, freeze],
        _ => &[crash, freeze, mute],
    };
    setup.start().leader(setup.choose(faults))
}

/// The follower needs a relay. It has to keep that route for longer than the leader remembers a relay.
fn link_is_cut(setup: Setup) -> f64 {
    let mut bench = setup.start();
    let up = (bench.follower, bench.leader);
    let down = (bench.leader, bench.follower);
    for &(from, to) in setup.choose::<&[_]>(&[&[up], &[down], &[up, down]]) {
        bench.sim.cut_one_way(from, to);
    }
    bench.pause(secs(5))
}

/// These frames only make the protocol faster, or have a substitute.
fn optional_frames_are_lost(setup: Setup) -> f64 {
    #[rustfmt::skip]
    let frame = setup.choose(&[
        "kept", "released", "cancelled", "unknown", "gossip", "digest", "probe-request", "pre-vote", "relay",
    ]);
    let mut bench = setup.start();
    bench.inject(lose(frame));
    bench.pause(secs(2))
}

/// Returns a cluster that begins to lose one type of the frames that a new leader or a lock needs.
fn without_frames(setup: Setup) -> Bench {
    #[rustfmt::skip]
    let frame = setup.choose(&[
        "pre-vote", "pre-vote-reply", "request-vote", "vote", "timeout-now", "announcement", "leave", "leave-ack",
        "seat", "acquire", "wait", "queued", "granted", "release", "entries",
    ]);
    let mut bench = setup.start();
    bench.sim.inject(lose(frame), secs(1));
    bench
}

/// A leader whose calls fail hands over before its mandate ends.
fn witness_is_troubled(setup: Setup) -> f64 {
    use WitnessFault::{Delayed, Error, ReadOnly, Silent, SilentWrites};
    let max_ttl = secs(10);
    let mut bench = Setup {
        max_ttl,
        ..setup.witness()
    }
    .start();
    let how = setup.choose(&[Delayed, Error, ReadOnly, Silent, SilentWrites]);
    let hosts = if how == Delayed {
        ALL
    } else {
        only(bench.sim.host(bench.leader))
    };
    bench.inject(FaultKind::Witness { hosts, how });
    bench.pause(max_ttl + secs(1))
}

/// Measures from the moment at which a holder begins to leave and releases its lock.
fn next_holder(setup: Setup, holder: fn(&Bench) -> NodeIndex) -> f64 {
    let mut bench = setup.start();
    let holder = holder(&bench);
    let sim = &mut bench.sim;
    let waiter = sim.voters().into_iter().find(|&node| node != holder).unwrap();
    let request = LockRequest::new("the lock").wait(Duration::MAX);
    let held = sim.acquire(holder, request.clone()).unwrap();
    let id = sim.queue(waiter, request).unwrap();
    let moment = sim.random_time(ms(200));
    sim.run_for(moment);
    sim.with(holder, |cx| cx.leave());
    sim.release(holder, held.id).unwrap();
    bench.time_until(|sim| sim.grant(waiter, id).is_some())
}

fn time_to_leave(setup: Setup, leavers: fn(&Bench) -> Vec<NodeIndex>) -> f64 {
    let mut bench = setup.start();
    let leavers = leavers(&bench);
    for &node in &leavers {
        bench.inject(leave(bench.sim.host(node)));
    }
    bench.time_until(|sim| !leavers.iter().any(|&node| sim.is_running(node)))
}

fn crash_is_noticed(setup: Setup) -> f64 {
    let mut bench = setup.start();
    let victim = setup.choose(&[bench.leader, bench.follower]);
    let id = bench.sim.id(victim);
    bench.inject(crash(bench.sim.host(victim)));
    bench.time_until(|sim| sim.apps().all(|(node, _)| sim.node_of(node).member(id).is_none()))
}

/// Measures from the start of the new process, 1 s after the crash.
fn follower_restarts(setup: Setup) -> f64 {
    let mut bench = setup.start();
    let host = bench.sim.host(bench.follower);
    bench.sim.kill(bench.follower, secs(1));
    bench.sim.run_for(secs(1));
    bench.time_until(|sim| {
        let node = sim.running_on(host);
        node.is_ok_and(|node| sim.replica(node).is_seated() && sim.node_of(node).is_settled())
    })
}

/// A loss may cost some round trips, but no timeout of a fixed length.
fn locks_under_loss(setup: Setup) -> f64 {
    let mut bench = setup.start();
    bench.locks(8);
    bench.sim.set_link(Link::default().loss(100));
    (0..5).map(|_| bench.locks(8)).sum()
}

fn on_narrow_paths(setup: Setup, queue: Duration) -> Bench {
    let mut bench = setup.start();
    bench.inject(FaultKind::Delay {
        from: ALL,
        to: ALL,
        delay: Delay::Constant(ms(5)),
    });
    bench.inject(FaultKind::Limit {
        from: ALL,
        to: ALL,
        kbit: 10_000,
        queue,
    });
    bench
}

fn locks_on_narrow_paths(setup: Setup) -> f64 {
    // Lock calls have no congestion control, so their burst needs a long queue.
    on_narrow_paths(setup, ms(100)).locks(100)
}

fn message_after_narrow_paths(setup: Setup) -> f64 {
    let mut bench = on_narrow_paths(setup, ms(20));
    bench.message();
    bench.sim.heal();
    bench.message()
}

fn message_under_loss(setup: Setup) -> f64 {
    let mut bench = setup.start();
    // The first message measures the path.
    bench.message();
    bench.sim.set_link(Link::default().loss(30));
    bench.message()
}

fn false_failures(setup: Setup) -> f64 {
    let mut bench = setup.start();
    bench.sim.set_link(Link::default().loss(100));
    let departures = bench.count(Bench::departures, |bench| bench.sim.run_for(secs(20)));
    departures.into_iter().sum()
}

fn idle_work(setup: Setup, counter: bench::Counter) -> f64 {
    let counts = setup.start().count(counter, |bench| bench.sim.run_for(secs(10)));
    counts.into_iter().fold(0.0, f64::max)
}

/// Nothing is lost, so nothing may be repeated or relayed.
fn busy_work(setup: Setup, counter: bench::Counter) -> f64 {
    let counts = setup.start().count(counter, |bench| {
        for _ in 0..10 {
            bench.attempt(bench.follower);
            bench.sim.run_for(ms(5));
        }
    });
    counts.into_iter().sum()
}

fn witness_calls(setup: Setup, fault: Option<WitnessFault>) -> f64 {
    let mut bench = setup.witness().start();
    if let Some(how) = fault {
        bench.inject(FaultKind::Witness { hosts: ALL, how });
    }
    let calls = bench.count(Bench::witness_calls, |bench| bench.sim.run_for(secs(15)));
    calls.into_iter().sum()
}
