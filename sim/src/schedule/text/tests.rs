use super::*;
use crate::fault::{Delay, Host, HostSet};
use crate::frame::FrameType;
use crate::schedule::{Crypto, Workload};
use quickcheck::{Arbitrary, Gen, quickcheck};

fn parse(text: &str) -> Result<Schedule, String> {
    text.parse().map_err(|error: ParseError| error.to_string())
}

/// A schedule with any allowed values, many of which are never drawn.
#[derive(Clone, Debug)]
struct AnySchedule(Schedule);

impl Arbitrary for AnySchedule {
    fn arbitrary(g: &mut Gen) -> Self {
        let hosts = 1 + usize::arbitrary(g) % 64;
        let chaos = time(g, crate::schedule::MAX_CHAOS);

        // The printer and the parser use `each_field`. This must not, or a field that it lacks would not vary.
        let witness = bool::arbitrary(g);
        let mut schedule = Schedule {
            seed: u64::arbitrary(g),
            hosts,
            observers: usize::arbitrary(g) % hosts,
            zones: u8::arbitrary(g) % (crate::schedule::MAX_ZONES + 1),
            cluster_size: if witness { 0 } else { u8::arbitrary(g) % 16 },
            voters: bool::arbitrary(g),
            witness,
            max_ttl: time(g, Duration::from_secs(300)).max(Duration::from_secs(1)),
            fast: bool::arbitrary(g),
            small: bool::arbitrary(g),
            tuned: bool::arbitrary(g),
            crypto: *g.choose(&[Crypto::Simulated, Crypto::Real]).unwrap(),
            seeds: bool::arbitrary(g),
            by_name: bool::arbitrary(g),
            hints: bool::arbitrary(g),
            program: bool::arbitrary(g),
            deployments: bool::arbitrary(g),
            single_faults: u8::arbitrary(g) % 101,
            chaos,
            workload: Workload {
                messages: u32::arbitrary(g) % 60_001,
                requests: u32::arbitrary(g) % 60_001,
                locks: u32::arbitrary(g) % 60_001,
                max_size: u32::arbitrary(g) % ((1 << 20) + 1),
            },
            faults: Vec::new(),
        };

        for _ in 0..usize::arbitrary(g) % 20 {
            let mut kind = *g.choose(&FaultKind::blanks()).unwrap();
            kind.each_field(&mut |_, field| fill(g, field, hosts));
            let at = time(g, chaos);
            let duration = time(g, chaos - at);
            let frame = FrameType::named(g.choose(FrameType::NAMES).unwrap());
            let on = frame.filter(|_| bool::arbitrary(g));
            schedule.faults.push(Fault {
                at,
                duration,
                kind,
                on,
            });
        }

        // A fault may name a zone that the schedule doesn't have.
        Self(schedule.without_invalid_faults())
    }
}

fn time(g: &mut Gen, max: Duration) -> Duration {
    let nanos = u64::arbitrary(g) % (max.as_nanos() as u64 + 1);
    let unit = *g.choose(&[1, 1_000, 1_000_000, 500_000_000]).unwrap();
    Duration::from_nanos(nanos / unit * unit)
}

fn fill(g: &mut Gen, field: Field<'_>, hosts: usize) {
    match field {
        Field::Seed(seed) => *seed = u64::arbitrary(g),
        Field::Number(number, range) => {
            let span = (range.end() - range.start() + 1) as u64;
            let drawn = range.start() + (u64::arbitrary(g) % span) as i64;
            number.set(*g.choose(&[drawn, drawn, *range.start(), *range.end()]).unwrap());
        }
        Field::Time(value, max) => *value = time(g, max),
        Field::Delay(delay) => {
            let b = time(g, Duration::from_secs(60));
            let a = time(g, b);
            let delays = [
                Delay::Constant(a),
                Delay::Uniform(a, b),
                Delay::Exponential(a),
                Delay::LongTail(a),
                Delay::Bursts(a, b),
            ];
            *delay = *g.choose(&delays).unwrap();
        }
        Field::Flag(flag) => *flag = bool::arbitrary(g),
        Field::Choice(choice) => {
            let name = g.choose(choice.names()).unwrap();
            assert!(choice.choose(name));
        }
        Field::Host(host) => *host = Host(usize::arbitrary(g) % hosts),
        Field::Hosts(set) => {
            let some = HostSet::of((0..hosts).filter(|_| bool::arbitrary(g)));
            *set = *g.choose(&[some, some, HostSet::ALL, HostSet::NONE]).unwrap();
        }
    }
}

quickcheck! {
    fn drawn_schedules_are_unchanged_after_parsing(schedule: Schedule) -> bool {
        parse(&schedule.to_string()) == Ok(schedule)
    }

    fn valid_schedules_are_unchanged_after_parsing(any: AnySchedule) -> bool {
        any.0.validate() == Ok(()) && parse(&any.0.to_string()) == Ok(any.0)
    }

    fn faults_are_unchanged_after_parsing(any: AnySchedule) -> bool {
        any.0.faults.iter().all(|fault| fault.to_string().parse() == Ok(*fault))
    }

    fn arbitrary_text_never_panics(schedule: Schedule, changes: Vec<(usize, String)>) -> bool {
        let mut text: Vec<char> = schedule.to_string().chars().collect();
        for (at, other) in changes {
            let at = at % (text.len() + 1);
            text.splice(at..text.len().min(at + at % 3), other.chars());
        }
        let text: String = text.into_iter().collect();
        match text.parse::<Schedule>() {
            Ok(read) => read.validate().is_ok(),
            Err(error) => error.line >= 1 && error.column >= 1 && !error.message.is_empty(),
        }
    }
}

#[test]
fn blank_faults_have_order_of_names() {
    let names = FaultKind::blanks().map(|kind| kind.name());
    assert_eq!(names, FaultKind::NAMES);
}

#[test]
fn schedule_is_parsed_from_text() {
    let text = "
        # Two hosts do not hear the third one.
        seed 42          # or 0x2a
        hosts 3
        crypto real
        chaos 2min
        messages 60

        1500ms +3s loss to=0,1 permille=300
        10s crash host=2 # gone
        0.5min +250us delay from=2 to=* delay=uniform:1ms-2.5ms
        20s +1s replay count=3 spoofed=true
    ";

    let schedule = parse(text).unwrap();
    assert_eq!(
        schedule.to_string(),
        "seed 0x2a\nhosts 3\nobservers 0\nzones 0\ncluster_size 0\nvoters false\nwitness false\nmax_ttl 30s\n\
         fast false\nsmall false\ntuned false\ncrypto real\nseeds true\nby_name true\nhints false\nprogram false\ndeployments false\nsingle_faults 0\nchaos 120s\n\
         messages 60\nrequests 0\nlocks 0\nmax_size 0\n\
         1.5s +3s loss from=* to=0,1 permille=300\n\
         10s crash host=2\n\
         30s +250us delay from=2 to=* delay=uniform:1ms-2.5ms\n\
         20s +1s replay count=3 elsewhere=false spoofed=true\n"
    );
    assert_eq!((schedule.seed, schedule.crypto), (42, Crypto::Real));
    let workload = Workload {
        messages: 60,
        ..Workload::default()
    };
    assert_eq!(schedule.workload, workload);

    assert_eq!(parse(""), Ok(Schedule::default()));
    assert_eq!(parse("seed 0xffffffffffffffff").unwrap().seed, u64::MAX);
}

#[test]
fn error_has_position_and_allowed_values() {
    let cases = [
        (
            "hosts",
            "line 1, column 1: missing value for hosts, expected 1 to 64",
        ),
        ("\n hosts 0", "line 2, column 8: hosts must be 1 to 64, got 0"),
        (
            "hosts 3 4",
            "line 1, column 9: unexpected '4': hosts takes one value",
        ),
        (
            "hosts 3\n# x\nhosts 3",
            "line 3, column 1: duplicate setting 'hosts'",
        ),
        ("hosts -1", "line 1, column 7: hosts must be 1 to 64, got -1"),
        (
            "hosts 99999999999999999999",
            "line 1, column 7: hosts must be 1 to 64, got 99999999999999999999",
        ),
        (
            "hosts 2\nobservers 2",
            "line 2, column 1: observers must be 0 to 1 (fewer than hosts), got 2",
        ),
        (
            "seed 0xg",
            "line 1, column 6: seed must be a 64-bit number such as 42 or 0x2a, got 0xg",
        ),
        (
            "seed 0x+1",
            "line 1, column 6: seed must be a 64-bit number such as 42 or 0x2a, got 0x+1",
        ),
        (
            "crypto none",
            "line 1, column 8: crypto must be one of simulated, real, got none",
        ),
        (
            "fast yes",
            "line 1, column 6: fast must be true or false, got yes",
        ),
        (
            "chaos 25h",
            "line 1, column 7: chaos must be a time from 0s to 86400s such as 1.5s or 200ms, got 25h",
        ),
        (
            "cluster_size 16",
            "line 1, column 14: cluster_size must be 0 to 15, got 16",
        ),
        (
            "max_size 1048577",
            "line 1, column 10: max_size must be 0 to 1048576, got 1048577",
        ),
        (
            "host 3",
            "line 1, column 1: unknown setting 'host', expected a fault's start time or one of seed, \
             hosts, observers, zones, cluster_size, voters, witness, max_ttl, fast, small, tuned, crypto, seeds, by_name, hints, program, deployments, single_faults, chaos, messages, requests, locks, max_size",
        ),
        (
            "1 crash host=0",
            "line 1, column 1: start time must be a time from 0s to 86400s such as 1.5s or 200ms, got 1",
        ),
        (
            "1s +x crash host=0",
            "line 1, column 4: duration must be a time from 0s to 86400s such as 1.5s or 200ms, got x",
        ),
        (
            "1s +2s loss permille=1300",
            "line 1, column 13: permille must be 0 to 1000, got 1300",
        ),
        (
            "1s +2s burst-loss permille=901",
            "line 1, column 19: permille must be 0 to 900, got 901",
        ),
        (
            "1s +2s loss",
            "line 1, column 8: missing field 'permille' for loss, expected 0 to 1000",
        ),
        (
            "1s +2s loss permille=1 permille=1",
            "line 1, column 24: duplicate field 'permille'",
        ),
        (
            "1s +2s loss permille 1",
            "line 1, column 13: expected name=value without spaces, got 'permille'",
        ),
        (
            "1s +2s loss permil=1",
            "line 1, column 13: unknown field 'permil' for loss, expected one of from, to, permille",
        ),
        (
            "1s +2s ring left=1",
            "line 1, column 13: unknown field 'left' for ring, which has no fields",
        ),
        (
            "1s split",
            "line 1, column 4: missing field 'left' for split, expected hosts such as 0,2 (0 to 63), \
             * for all, or - for none",
        ),
        (
            "1s split left=0,,1",
            "line 1, column 10: left must be hosts such as 0,2 (0 to 63), * for all, or - for none, got 0,,1",
        ),
        (
            "1s split left=0,3",
            "line 1, column 1: left must be among the 3 hosts (numbered from 0), got 0,3",
        ),
        (
            "\n1s crash host=64",
            "line 2, column 10: host must be 0 to 63, got 64",
        ),
        (
            "\n1s crash host=3",
            "line 2, column 1: host must be among the 3 hosts (numbered from 0), got 3",
        ),
        (
            "1s dns how=never",
            "line 1, column 8: how must be one of error, timeout, stale, partial, empty, wrong, got never",
        ),
        (
            "1s delay delay=uniform:2s-1s",
            "line 1, column 10: delay must be constant:T, uniform:T-T, exponential:T, long-tail:T or \
             bursts:T-T, with times from 0s to 60s, the shorter one first, got uniform:2s-1s",
        ),
        (
            "1s drift host=0 ppm=-900000",
            "line 1, column 17: ppm must be -899999 to 10000000, got -900000",
        ),
        (
            "50s +11s ring",
            "line 1, column 1: end time must be no later than the end of chaos (60s), got 61s",
        ),
        (
            "witness true\ncluster_size 4",
            "line 2, column 1: cluster_size must be 0 with a witness, got 4",
        ),
        (
            "max_ttl 999ms",
            "line 1, column 1: max_ttl must be at least 1s, got 999ms",
        ),
    ];

    for (text, expected) in cases {
        assert_eq!(parse(text).unwrap_err(), expected, "{text}");
    }

    let unknown = parse("\u{e9}t\u{e9} 1\n").unwrap_err();
    assert!(
        unknown.starts_with("line 1, column 1: unknown setting '\u{e9}t\u{e9}'"),
        "{unknown}"
    );
    let unknown = parse("1s \u{e9}\u{e9} x").unwrap_err();
    assert!(
        unknown.starts_with("line 1, column 4: unknown fault kind '\u{e9}\u{e9}', expected one of loss, "),
        "{unknown}"
    );
    let wide = "1s crash \u{e9}=1".parse::<Fault>().unwrap_err();
    assert_eq!(
        wide.to_string(),
        "line 1, column 10: unknown field '\u{e9}' for crash, expected one of host"
    );
}

#[test]
fn number_of_faults_is_limited() {
    let text = "1s ring\n".repeat(MAX_FAULTS);
    assert_eq!(parse(&text).map(|schedule| schedule.faults.len()), Ok(MAX_FAULTS));
    let error = parse(&(text + "1s ring\n")).unwrap_err();
    assert_eq!(
        error,
        "line 20001, column 1: a schedule can have at most 20000 faults"
    );
}

#[test]
fn documentation_lists_all_settings_and_faults() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/schedules.md")).unwrap();
    let (_, example) = page.split_once("```schedule\n").unwrap();
    let (example, _) = example.split_once("```").unwrap();
    let schedule = parse(example).unwrap();
    assert_eq!((schedule.seed, schedule.hosts, schedule.faults.len()), (42, 5, 4));

    let row = |name: &str| page.lines().find(|line| line.starts_with(&format!("| `{name}`")));
    for mut kind in FaultKind::blanks() {
        let row = row(kind.name()).unwrap_or_else(|| panic!("{kind} has a row"));
        kind.each_field(&mut |name, field| {
            assert!(row.contains(&format!("`{name}`")), "{row} names {name}");
            // The types of frames are too many for a row.
            if let Field::Choice(choice) = field
                && name != "frame"
            {
                let missing = choice
                    .names()
                    .iter()
                    .find(|name| !row.contains(&format!("`{name}`")));
                assert_eq!(missing, None, "{row}");
            }
        });
    }

    Schedule::default().each_field(&mut |name, _| {
        assert!(
            row(name).is_some() || matches!(name, "requests" | "locks"),
            "{name}"
        )
    });
}
