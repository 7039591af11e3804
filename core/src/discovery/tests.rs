//! Tests of lookups, dials and readiness.

use super::*;
use crate::crypto::Stream;
use crate::event::ClusterEvent;
use crate::event::Event;
use crate::outbox::Outbox;
use crate::stats::Stats;
use alloc::vec;

struct Rig {
    discovery: Discovery,
    config: Config,
    outbox: Outbox,
    events: VecDeque<Event>,
    stats: Stats,
}

const fn at(ms: u64) -> Instant {
    Instant::from_millis(ms)
}

fn addr(last: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, last], 5000))
}

const fn silent(addr: SocketAddr) -> NotReady {
    NotReady::NoAnswer { addr, others: 0 }
}

impl Rig {
    fn new(config: Config) -> Self {
        let rng = Rng::new(&[3; 32], Stream::Discovery);
        let discovery = Discovery::new(&config, rng, at(0));
        Self {
            discovery,
            config,
            outbox: Outbox::default(),
            events: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    fn with<T>(&mut self, now: Instant, f: impl FnOnce(&mut Discovery, &mut Context<'_>) -> T) -> T {
        let mut cx = Context {
            now,
            config: &self.config,
            outbox: &mut self.outbox,
            events: &mut self.events,
            stats: &mut self.stats,
        };
        f(&mut self.discovery, &mut cx)
    }

    fn dials(&mut self) -> Vec<SocketAddr> {
        core::iter::from_fn(|| self.discovery.poll_dial()).collect()
    }
}

#[test]
fn name_is_resolved_and_each_address_dialled_once() {
    let mut rig = Rig::new(Config::default().seed("db.local"));
    let request = rig.discovery.poll_resolve().unwrap();
    assert_eq!((request.host.as_str(), request.port), ("db.local", 5000));
    let answer = [
        addr(1),
        addr(2),
        addr(1),
        "[::ffff:10.0.0.2]:0".parse().unwrap(),
        "0.0.0.0:1".parse().unwrap(),
    ];
    rig.with(at(1), |d, cx| d.resolved(cx, request.id, Ok(&answer)));
    assert_eq!(rig.dials(), [addr(1), addr(2)]);
    rig.with(at(2), |d, cx| d.resolved(cx, request.id, Ok(&[addr(9)])));
    assert_eq!(rig.dials(), [], "a second answer to the same request is ignored");
}

#[test]
fn empty_answers_keep_earlier_addresses() {
    let mut rig = Rig::new(Config::default().seed("db.local"));
    let first = rig.discovery.poll_resolve().unwrap();
    rig.with(at(1), |d, cx| d.resolved(cx, first.id, Ok(&[addr(1)])));
    rig.dials();
    rig.with(at(1_500), |d, cx| d.handle_timeout(cx, true, |_, _| false));
    let second = rig.discovery.poll_resolve().unwrap();
    rig.with(at(1_501), |d, cx| d.resolved(cx, second.id, Ok(&[])));
    assert_eq!(
        rig.events.pop_front(),
        Some(Event::Cluster(ClusterEvent::ResolveFailed {
            host: "db.local".into(),
            reason: "no usable address found".into(),
        }))
    );
    assert!(rig.discovery.is_seed(addr(1)));
}

#[test]
fn resolution_fails_after_timeout_and_is_repeated() {
    let mut rig = Rig::new(
        Config::default()
            .seed("db.local")
            .tune(|tuning| tuning.refresh_interval(None)),
    );
    assert!(rig.discovery.poll_resolve().is_some());
    let due = rig.discovery.poll_timeout().unwrap();
    assert!(due <= at(200));
    rig.with(at(15_000), |d, cx| d.handle_timeout(cx, true, |_, _| false));
    assert_eq!(rig.events.len(), 1);
    let config = rig.config.clone();
    rig.discovery.refresh(&config, at(16_000));
    assert!(rig.discovery.poll_resolve().is_some());
}

#[test]
fn late_answer_is_used_unless_a_newer_lookup_has_succeeded() {
    let mut rig = Rig::new(Config::default().seed("db.local"));
    let [first, second, third] = [10_000, 20_000, 30_000].map(|now| {
        let request = rig.discovery.poll_resolve().unwrap();
        rig.with(at(now), |d, cx| d.handle_timeout(cx, true, |_, _| false));
        request.id
    });
    assert_eq!(rig.events.len(), 3);
    assert!(rig.discovery.check_ready(at(30_000), false));

    // A newer lookup that fails says nothing against an older answer.
    rig.with(at(30_001), |d, cx| d.resolved(cx, third, Err("refused")));
    rig.with(at(30_002), |d, cx| d.resolved(cx, second, Ok(&[addr(2)])));
    rig.with(at(30_003), |d, cx| d.resolved(cx, first, Ok(&[addr(1)])));

    assert_eq!(rig.dials(), [addr(2)]);
}

#[test]
fn requests_do_not_pile_up_while_the_adapter_is_busy() {
    let mut rig = Rig::new(Config::default().seed("a.local").seed("b.local"));
    for now in (0..300_000).step_by(1_000) {
        rig.with(at(now), |d, cx| d.handle_timeout(cx, true, |_, _| false));
    }

    let requests = core::iter::from_fn(|| rig.discovery.poll_resolve());
    let hosts: Vec<_> = requests.map(|request| request.host).collect();
    assert_eq!(hosts, ["a.local", "b.local"]);
}

#[test]
fn ready_waits_for_seeds_and_exchanges() {
    let mut rig = Rig::new(Config::default().seed("10.0.0.1").seed("10.0.0.2"));
    assert_eq!(rig.dials(), [addr(1), addr(2)]);
    rig.discovery.reached(at(1), addr(1), NodeId::MIN);
    assert!(!rig.discovery.check_ready(at(300), false));
    rig.with(at(1_500), |d, cx| d.dial_failed(cx, addr(2), silent(addr(2))));
    assert!(!rig.discovery.check_ready(at(1_500), true));
    assert!(!rig.discovery.check_ready(at(9_999), true));
    assert!(
        rig.discovery.check_ready(at(10_000), true),
        "an unfinished exchange does not block readiness for ever"
    );
    assert!(!rig.discovery.check_ready(at(10_001), false), "only once");
}

#[test]
fn node_without_seeds_is_ready_after_delay() {
    let mut rig = Rig::new(Config::default());
    assert_eq!(rig.discovery.poll_timeout(), Some(at(200)));
    rig.with(at(200), |d, cx| d.handle_timeout(cx, true, |_, _| false));
    assert!(rig.discovery.check_ready(at(200), false));
    let next = rig.discovery.poll_timeout();
    assert!(next > Some(at(200)), "{next:?}");
}

#[test]
fn only_silent_seeds_are_redialled_with_backoff() {
    let mut rig = Rig::new(
        Config::default()
            .seed("10.0.0.1")
            .seed("10.0.0.2")
            .tune(|tuning| tuning.refresh_interval(None)),
    );
    rig.dials();
    rig.discovery.reached(at(1), addr(2), NodeId::MIN);
    rig.with(at(1_500), |d, cx| d.dial_failed(cx, addr(1), silent(addr(1))));

    let mut dialled = vec![];
    let mut now = at(1_500);
    while now < at(200_000) {
        now = rig.discovery.poll_timeout().unwrap().max(now);
        rig.with(now, |d, cx| d.handle_timeout(cx, false, |_, a| a == addr(2)));
        for target in rig.dials() {
            assert_eq!(target, addr(1));
            dialled.push(now);
            rig.with(now, |d, cx| d.dial_failed(cx, target, silent(target)));
        }
    }

    assert!(dialled.len() >= 4, "{dialled:?}");
    let pauses: Vec<_> = dialled.windows(2).map(|w| w[1] - w[0]).collect();
    assert!(pauses.last() > pauses.first(), "{pauses:?}");
}

#[test]
fn configuration_faults_are_reported_before_timeouts() {
    let late = addr(2);
    let moved = addr(3);
    let mut rig = Rig::new(
        Config::default()
            .seed("10.0.0.1")
            .seed("10.0.0.2")
            .seed("10.0.0.3")
            .seed("10.0.0.4"),
    );
    rig.discovery.dialed_self(at(1), addr(1));
    assert_eq!(rig.discovery.problem(), None, "three are being dialled");

    let mut fail = |addr, reason| {
        rig.with(at(1_500), |d, cx| d.dial_failed(cx, addr, reason));
        rig.discovery.problem()
    };
    fail(addr(4), NotReady::NoRoute { addr: addr(4) });
    assert_eq!(fail(late, silent(late)), Some(silent(late)));

    let others = Some(NotReady::NoAnswer {
        addr: late,
        others: 1,
    });
    assert_eq!(fail(moved, silent(moved)), others);

    let elsewhere = NotReady::OtherAddress {
        addr: moved,
        from: addr(9),
    };
    assert_eq!(fail(moved, elsewhere.clone()), Some(elsewhere));
}

#[test]
fn own_and_unresolved_seeds_are_reported() {
    let mut rig = Rig::new(Config::default().seed("10.0.0.1"));
    rig.discovery.dialed_self(at(1), addr(1));
    assert_eq!(
        rig.discovery.problem(),
        Some(NotReady::OnlyItself { addr: addr(1) })
    );
    let mut rig = Rig::new(Config::default().seed("db.local"));
    assert_eq!(rig.discovery.problem(), None);
    let request = rig.discovery.poll_resolve().unwrap();
    rig.with(at(1), |d, cx| d.resolved(cx, request.id, Err("no such host")));
    let host = "db.local".into();
    let reason = "no such host".into();
    assert_eq!(
        rig.discovery.problem(),
        Some(NotReady::NotResolved { host, reason })
    );
}

#[test]
fn second_address_of_member_is_not_dialled() {
    let mut rig = Rig::new(
        Config::default()
            .seed("10.0.0.1")
            .seed("10.0.0.2")
            .tune(|tuning| tuning.refresh_interval(None)),
    );
    rig.dials();
    for seed in [1, 2] {
        rig.discovery.reached(at(1), addr(seed), NodeId::MIN);
    }
    let mut dials = |now, member: bool| {
        rig.with(now, |d, cx| {
            d.handle_timeout(cx, false, |peer, at| member && (peer.is_some() || at == addr(1)));
        });
        rig.dials()
    };
    assert_eq!(dials(at(60_000), true), []);
    assert_eq!(dials(at(120_000), false), [addr(1)]);
}

#[test]
fn own_address_is_redialled_without_members() {
    let mut rig = Rig::new(
        Config::default()
            .seed("10.0.0.1")
            .tune(|tuning| tuning.refresh_interval(None)),
    );
    rig.dials();
    rig.discovery.dialed_self(at(10), addr(1));
    let mut dials = |now, alone| {
        rig.with(now, |d, cx| d.handle_timeout(cx, alone, |_, _| false));
        assert!(rig.discovery.check_ready(now, false) || now > at(10_000));
        rig.dials()
    };
    assert_eq!(dials(at(10_000), true), []);
    assert_eq!(dials(at(60_000), false), []);
    assert_eq!(dials(at(120_000), true), [addr(1)]);
}

#[test]
fn seed_without_port_uses_own_port() {
    for (bind, advertise, port) in [
        ("7946", None, 7946),
        ("0.0.0.0:0", None, 5000),
        ("7946", Some(8000), 8000),
    ] {
        let mut config = Config::default()
            .seed("db.local")
            .seed("10.0.0.1")
            .seed("10.0.0.2:5000")
            .bind(bind);
        config.advertise = advertise.map(|port| SocketAddr::new(addr(9).ip(), port));

        let mut rig = Rig::new(config);
        assert_eq!(rig.discovery.poll_resolve().unwrap().port, port);
        assert_eq!(rig.dials(), [SocketAddr::new(addr(1).ip(), port), addr(2)]);
    }
}

/// Returns the listing of a node with these seeds, whose only member is at `addr(2)`.
fn listing(seeds: &[SocketAddr], own_addr: Option<SocketAddr>, dialed_self: &[SocketAddr]) -> Listing {
    let mut config = Config::default();
    config.seeds = seeds.iter().map(|seed| format!("{seed}")).collect();
    let mut rig = Rig::new(config);
    for &own in dialed_self {
        rig.discovery.dialed_self(at(1), own);
    }
    rig.discovery
        .listing(own_addr, |_, other| (other == addr(2)).then_some(NodeId::MIN))
}

fn ipv6(last: u16) -> SocketAddr {
    SocketAddr::from(([0xfd00, 0, 0, 0, 0, 0, 0, last], 5000))
}

#[test]
fn advertised_address_is_listed_although_node_cannot_dial_it() {
    let seeds = [addr(1), addr(2), addr(3)];
    let listed = listing(&seeds, Some(addr(1)), &[]);
    assert_eq!((listed.is_listed, listed.silent), (true, vec![addr(3)]));

    let unlisted = listing(&seeds, Some(addr(4)), &[]);
    assert_eq!(
        (unlisted.is_listed, unlisted.silent),
        (false, vec![addr(1), addr(3)])
    );
}

#[test]
fn only_one_address_family_counts() {
    let seeds = [addr(1), addr(2), addr(3), ipv6(1), ipv6(2), ipv6(3)];
    let silent = |own_addr, dialed_self| listing(&seeds, own_addr, dialed_self).silent;

    let [own_ipv4, own_ipv6, both] = [&[addr(1)][..], &[ipv6(1)], &[addr(1), ipv6(1)]];
    assert_eq!(silent(None, own_ipv4), [addr(3)]);
    assert_eq!(silent(None, own_ipv6), [ipv6(2), ipv6(3)]);
    assert_eq!(silent(Some(addr(1)), both), [addr(3)]);
    assert_eq!(silent(Some(ipv6(1)), both), [ipv6(2), ipv6(3)]);
    assert_eq!(silent(Some(addr(4)), &[]), [addr(1), addr(3)]);
}

#[test]
fn larger_family_counts_when_both_list_the_node() {
    let seeds = [addr(1), addr(2), ipv6(1), ipv6(2), ipv6(3)];
    let listing = listing(&seeds, Some(addr(1)), &[ipv6(1)]);
    assert_eq!(listing.silent, [ipv6(2), ipv6(3)]);
}

#[test]
fn loopback_answer_for_own_host_name_lists_the_node_but_chooses_no_family() {
    let alias = SocketAddr::from(([127, 0, 1, 1], 5000));
    for dialed_self in [&[][..], &[alias]] {
        let on_ipv4 = listing(&[alias, addr(2), addr(3)], Some(addr(1)), dialed_self);
        assert_eq!((on_ipv4.is_listed, on_ipv4.silent), (true, vec![addr(3)]));

        let on_ipv6 = listing(&[alias, ipv6(2), ipv6(3)], Some(ipv6(1)), dialed_self);
        assert_eq!(on_ipv6.silent, [ipv6(2), ipv6(3)]);
    }

    // On one machine, other loopback addresses are other voters.
    let local = SocketAddr::from(([127, 0, 0, 1], 5000));
    assert_eq!(listing(&[local, alias], Some(local), &[]).silent, [alias]);
}

#[test]
fn urgent_seeds_are_resolved_and_dialled_every_second() {
    let config = Config::default().seed("db.local");
    let mut rig = Rig::new(config.tune(|tuning| tuning.refresh_interval(None)));
    let answer = [addr(1), addr(2)];

    for second in 1..=20 {
        let request = rig.discovery.poll_resolve().expect("a lookup");
        let before = at(second * 1000 - 1000);
        rig.with(before, |d, cx| d.resolved(cx, request.id, Ok(&answer)));
        assert_eq!(rig.dials(), answer, "second {second}");

        for addr in answer {
            rig.with(before, |d, cx| d.dial_failed(cx, addr, silent(addr)));
        }
        let need = if second < 20 { Need::Urgent } else { Need::None };
        rig.discovery.set_need(before, need);
        rig.with(at(second * 1000), |d, cx| {
            d.handle_timeout(cx, false, |_, _| false)
        });
    }

    // The lookup that was already planned is the last one.
    let request = rig.discovery.poll_resolve().expect("a lookup");
    rig.with(at(20_000), |d, cx| d.resolved(cx, request.id, Ok(&answer)));
    rig.with(at(100_000), |d, cx| d.handle_timeout(cx, false, |_, _| false));
    assert!(rig.discovery.poll_resolve().is_none());
}

#[test]
fn urgent_lookups_overlap_when_the_resolver_is_slow() {
    const LOOKUP_MS: u64 = 5_000;

    let config = Config::default().seed("db.local");
    let mut rig = Rig::new(config.locks(crate::config::Locks::cluster_size(3)));
    let mut in_flight = VecDeque::new();
    let mut now = 0;
    while rig.discovery.listing(None, |_, _| None).answers != Answers::Complete {
        rig.discovery.set_need(at(now), Need::Urgent);
        rig.with(at(now), |d, cx| d.handle_timeout(cx, false, |_, _| false));
        in_flight.extend(rig.discovery.poll_resolve().map(|request| (now, request.id)));

        if let Some((_, id)) = in_flight.pop_front_if(|(sent, _)| *sent + LOOKUP_MS <= now) {
            rig.with(at(now), |d, cx| d.resolved(cx, id, Ok(&[addr(1)])));
        }
        now += 100;
        assert!(now <= 2 * LOOKUP_MS + 10_000, "the lookups did not overlap");
    }
}
