use super::{HANDSHAKE_WINDOW, REMEMBERED, Recent, SEALED, WINDOW, is_behind};
use crate::checkers::testing::{
    A, B, C, CheckerSet, cluster, datagram, expect_violation, member, secs, with_stranger,
};
use crate::fault::Difference;
use crate::observe::{Datagram, Fate, Provenance, SimEvent};
use crate::sim::Sim;
use crate::world::{ATTACKER, NodeIndex};
use quorate_core::{Duration, Locks};

#[test]
fn opened_datagram_is_reported_when_not_authentic_or_new() {
    type Change = fn(&mut Datagram);
    let changes: [(Change, &str); 4] = [
        (|datagram| datagram.provenance = Provenance::Altered, "altered"),
        (|datagram| datagram.sender = None, "no process sent"),
        (
            |datagram| (datagram.recipient, datagram.to) = (Some(C), "10.0.0.3:5000".parse().unwrap()),
            "sent to process 2",
        ),
        (|datagram| datagram.head[1] = 3, "not sealed"),
    ];
    for (change, expected) in changes {
        let mut sim = cluster();
        let mut datagram = datagram(&sim);
        change(&mut datagram);
        let sim_event = SimEvent::Arrived {
            node: A,
            datagram: &datagram,
            received_before: false,
            opened: true,
        };
        expect_violation(&mut sim, &sim_event, "session", expected);
    }
    let mut sim = cluster();
    let datagram = datagram(&sim);
    let sim_event = SimEvent::Arrived {
        node: A,
        datagram: &datagram,
        received_before: false,
        opened: true,
    };
    sim.notify(&sim_event);
    assert_eq!(sim.violations(), []);
    expect_violation(&mut sim, &sim_event, "session", "as it did before");
}

/// Shows the checkers that the first process has opened a replay of this datagram.
fn open_replay(sim: &mut Sim, original: Datagram) {
    sim.notify(&SimEvent::Sent {
        datagram: &original,
        fate: Fate::Lost,
    });
    let datagram = &Datagram {
        to: sim.addr(A),
        provenance: Provenance::Replayed,
        ..original
    };
    sim.notify(&SimEvent::Arrived {
        node: A,
        datagram,
        received_before: false,
        opened: true,
    });
}

#[test]
fn opened_replay_is_reported_when_original_was_for_another_process() {
    let mut sim = cluster();
    let mut original = datagram(&sim);
    (original.recipient, original.to) = (Some(C), sim.addr(C));
    open_replay(&mut sim, original);
    let violation = sim.violations().first().expect("a violation");
    assert!(violation.message.contains("sent to process 2"), "{violation}");
}

#[test]
fn opened_replay_is_allowed_when_original_went_to_earlier_address() {
    let mut sim = cluster();
    let mut original = datagram(&sim);
    sim.rebind(A, "10.0.0.1:6000".parse().unwrap());
    sim.rebind(C, original.to);
    original.recipient = Some(C);
    open_replay(&mut sim, original);
    assert_eq!(sim.violations(), []);
}

#[test]
fn new_datagram_is_reported_when_refused_as_replayed() {
    let mut sim = cluster();
    sim.capture(50);
    sim.run_for(secs(1));
    let old = sim
        .captured()
        .iter()
        .find(|old| old.datagram.recipient == Some(A))
        .cloned();
    let old = old.expect("a node sent it a datagram");
    sim.replay(A, old.datagram.from, &old);
    assert_eq!(sim.violations(), []);
    // The node has refused a copy. These checkers did not see the original, so they take the copy for it.
    let sim_event = SimEvent::Arrived {
        node: A,
        datagram: &old.datagram,
        received_before: false,
        opened: false,
    };
    CheckerSet::new(&sim).expect_violation(&sim, &sim_event, "session", "as replayed");
}

#[test]
fn replay_window_covers_its_size_exactly() {
    let newest = 1 << 40;
    assert!(!is_behind(newest - WINDOW + 1, newest) && is_behind(newest - WINDOW, newest));
}

#[test]
fn sealed_datagram_is_reported_when_peer_proved_nothing() {
    let mut sim = cluster();
    let stranger = sim.start(crate::config().locks(Locks::cluster_size(3)));
    let mut datagram = datagram(&sim);
    (datagram.sender, datagram.from) = (Some(stranger), sim.addr(stranger));
    let sim_event = SimEvent::Sent {
        datagram: &datagram,
        fate: Fate::Lost,
    };
    expect_violation(&mut sim, &sim_event, "session", "never proved");
}

/// Delivers the last datagram of `sender` that matches to `receiver`, from the address of the attacker.
fn forward(sim: &mut Sim, sender: NodeIndex, receiver: NodeIndex, matches: impl Fn(&Datagram) -> bool) {
    let mut recorded = sim.captured().iter().rev();
    let last = recorded.find(|old| old.datagram.sender == Some(sender) && matches(&old.datagram));
    let last = last.expect("the process has sent such a datagram").clone();
    sim.replay(receiver, ATTACKER, &last);
    sim.run_for(Duration::from_millis(1));
}

/// Returns a cluster in which the first process has sent a path challenge for the second one to the attacker.
fn with_challenged_attacker() -> Sim {
    let mut sim = cluster();
    sim.capture(500);
    sim.cut(A, B);
    sim.run_for(secs(1));
    let addr = sim.addr(A);
    forward(&mut sim, B, A, |old| old.to == addr && old.head[1] == SEALED);
    sim
}

#[test]
fn attacker_that_forwards_a_challenge_has_the_path_until_the_peer_is_heard() {
    let mut sim = with_challenged_attacker();
    forward(&mut sim, A, B, |challenge| challenge.to == ATTACKER);
    forward(&mut sim, B, A, |response| response.to == ATTACKER);
    assert_eq!(member(&sim).addr, ATTACKER);
    sim.run_for(secs(1));
    sim.heal();
    sim.run_for(secs(2));
    for observer in [A, C] {
        let listed = sim.node_of(observer).member(sim.id(B));
        assert_eq!(listed.map(|member| member.addr), Some(sim.addr(B)));
    }
    sim.run_for(secs(30));
    assert_eq!(sim.violations(), []);
}

#[test]
fn sealed_datagram_is_reported_when_attacker_forwarded_no_challenge() {
    let mut sim = with_challenged_attacker();
    assert_eq!(sim.violations(), []);
    let datagram = Datagram {
        sender: Some(A),
        recipient: None,
        from: sim.addr(A),
        to: ATTACKER,
        ..datagram(&sim)
    };
    let sim_event = SimEvent::Sent {
        datagram: &datagram,
        fate: Fate::Lost,
    };
    expect_violation(&mut sim, &sim_event, "session", "never proved");
}

#[test]
fn unproved_address_may_get_a_prompt_answer_but_no_late_one() {
    let answer_after = |sim: &mut Sim, number, delay| {
        let received = Datagram {
            number,
            from: ATTACKER,
            ..datagram(sim)
        };
        sim.notify(&SimEvent::Arrived {
            node: A,
            datagram: &received,
            received_before: false,
            opened: true,
        });
        sim.run_for(delay);
        let answer = Datagram {
            sender: Some(A),
            recipient: None,
            from: sim.addr(A),
            to: ATTACKER,
            ..received
        };
        sim.notify(&SimEvent::Sent {
            datagram: &answer,
            fate: Fate::Lost,
        });
    };
    let mut sim = cluster();
    // The nodes have not counted these datagrams.
    sim.remove_checker("bounds");
    // The delays cover a whole window, so the checker removes old credits during one of them.
    for step in 1..=30 {
        answer_after(&mut sim, step << 40, HANDSHAKE_WINDOW / 20);
    }
    assert_eq!(sim.violations(), []);
    answer_after(&mut sim, 31 << 40, 2 * HANDSHAKE_WINDOW);
    assert!(sim.violations()[0].message.contains("never proved"));
}

#[test]
fn recent_numbers_are_known_and_old_ones_are_not() {
    let mut recent = Recent::default();
    assert!(!recent.mark(5));
    assert!(recent.mark(5));
    assert!(!recent.mark(5 + REMEMBERED * 3));
    assert!(!recent.mark(5), "too old to know");
    assert!(!recent.mark(4 + REMEMBERED * 3));
    assert!(recent.mark(5 + REMEMBERED * 3));
}

#[test]
fn answer_is_reported_when_challenge_is_old_or_stolen() {
    for (elsewhere, waits, expected) in [
        (true, secs(1), "whose challenge went to"),
        (false, secs(11), "that was sent 11"),
    ] {
        let mut sim = cluster();
        let mut m1 = datagram(&sim);
        (m1.number, m1.head[1]) = (5, 3);
        m1.recipient = Some(A);
        let fate = Fate::Arrives(sim.now());
        sim.notify(&SimEvent::Sent { datagram: &m1, fate });
        sim.run_for(waits);
        if elsewhere {
            m1.from = ATTACKER;
        }
        sim.notify(&SimEvent::Arrived {
            node: A,
            datagram: &m1,
            received_before: false,
            opened: false,
        });
        let mut m2 = datagram(&sim);
        (m2.number, m2.head[1]) = (6, 4);
        (m2.sender, m2.to) = (Some(A), m1.from);
        let fate = Fate::Arrives(sim.now());
        sim.notify(&SimEvent::Sent { datagram: &m2, fate });
        expect_violation(&mut sim, &SimEvent::Settled { node: A }, "session", expected);
    }
}

#[test]
fn repeated_unknown_key_event_is_reported() {
    let mut sim = cluster();
    let (addr, key) = (sim.addr(B), quorate_core::SecretKey::from_bytes([1; 32]).id());
    let event = quorate_core::Event::Cluster(quorate_core::ClusterEvent::UnknownKey { addr, key });
    let sim_event = SimEvent::Event {
        node: A,
        event: &event,
    };
    sim.notify(&sim_event);
    sim.run_for(secs(10));
    sim.notify(&sim_event);
    assert_eq!(sim.violations(), []);
    sim.run_for(secs(9));
    expect_violation(&mut sim, &sim_event, "session", "reports an unknown key again");
}

#[test]
#[ignore = "needs deliberate bugs: lab/README.md"]
fn old_session_is_reported_when_never_rekeyed() {
    use crate::mutant::plant;
    for (bug, expected) in [(None, false), (Some("sessions-never-rekeyed"), true)] {
        let _planted = plant(bug);
        let mut sim = Sim::builder().hosts(2).collect_violations().build();
        sim.run_for(secs(400));
        let found = sim
            .violations()
            .iter()
            .any(|violation| violation.message.contains("completed no handshake"));
        assert_eq!(found, expected, "{bug:?}: {:?}", sim.violations());
    }
}

#[test]
fn authentic_datagram_is_reported_when_refused_as_forged() {
    let mut sim = cluster();
    let mut checkers = CheckerSet::new(&sim);
    let (datagram, from) = (datagram(&sim), sim.addr(B));
    sim.capture(50);
    sim.run_for(secs(1));
    let old = sim
        .captured()
        .iter()
        .find(|old| old.datagram.recipient == Some(A) && old.datagram.head[1] == 5)
        .cloned();
    let mut bytes = old.expect("a node sent it a datagram").payload.to_vec();
    // Changes the counter to one that was not used yet.
    bytes[12] += 1;
    sim.inject_datagram(A, from, &bytes);
    let sim_event = SimEvent::Arrived {
        node: A,
        datagram: &datagram,
        received_before: false,
        opened: false,
    };
    checkers.expect_violation(&sim, &sim_event, "session", "as forged");
}

#[test]
fn datagram_sealed_with_another_key_is_reported() {
    let mut sim = with_stranger(Difference::Key);
    let stranger = NodeIndex(3);
    let mut datagram = datagram(&sim);
    (datagram.sender, datagram.from) = (Some(stranger), sim.addr(stranger));
    let sim_event = SimEvent::Arrived {
        node: A,
        datagram: &datagram,
        received_before: false,
        opened: true,
    };
    expect_violation(&mut sim, &sim_event, "session", "with another key");
}

#[test]
fn storm_of_handshakes_is_reported() {
    let mut sim = Sim::builder().seed(1).hosts(2).checkers(false).build();
    sim.run_for(secs(5));
    let mut checkers = CheckerSet::new(&sim);
    let (mut last, addr) = (B, sim.addr(B));
    let config = sim.world().process(B).config.clone();
    let config = config.key(quorate_core::SecretKey::from_bytes([7; 32]));
    while sim.node_of(A).stats().handshakes < 200 {
        sim.crash(last);
        last = sim.start_at(addr, config.clone());
        sim.run_for(secs(1));
    }
    sim.run_for(secs(20));
    checkers.expect_violation(
        &sim,
        &SimEvent::Settled { node: A },
        "session",
        "handshakes within",
    );
}
