//! Tests of the steps of the replica `a`.

use super::*;

fn id(letter: u8) -> NodeId {
    NodeId::from_bytes([letter; 16])
}

/// One list, as text.
#[derive(Clone, Copy, Debug, Default)]
struct List {
    /// A word for each replica, in the order for ties: its letter, and `n` if it is new, `f` if it finishes, `l`
    /// if it is lost, `o` if it has other names, `e` if it has none, `x` if it is failing.
    replicas: &'static str,
    /// The holder of each shard, or `-`.
    holders: &'static str,
    /// The first waiter of each shard, or `-`. It may end early.
    waiters: &'static str,
    at_ms: u64,
    took_ms: u64,
    has_suspect: bool,
    /// The number of shards, from the first on, that `a` has given up already.
    stopping: usize,
    /// The number of shards, from the first on, that are failing on `a`. Its backoff ends after 1 s.
    failing: usize,
    /// The number of held shards that `a` does not know.
    unknown: usize,
}

fn list(replicas: &'static str, holders: &'static str, waiters: &'static str) -> List {
    List {
        replicas,
        holders,
        waiters,
        ..List::default()
    }
}

fn decide(memory: &mut Memory, list: List) -> Decision {
    let set_id = Names::numbered(list.holders.len()).id;

    let mut replicas = Vec::new();
    let mut lost = BTreeSet::new();
    for word in list.replicas.split(' ') {
        let id = id(word.as_bytes()[0]);
        let mut replica = ReplicaInfo {
            releases: Default::default(),
            id,
            since: None,
            set_id,
            stage: Stage::Settled,
        };
        match &word[1..] {
            "n" => replica.stage = Stage::New,
            "f" => replica.stage = Stage::Finishing,
            "o" => replica.set_id.names_hash = Some(1),
            "e" => replica.set_id = Names::new([""; 0]).id,
            "x" => replica.stage = Stage::Failing,
            "l" => lost.extend([id]),
            mark => assert_eq!(mark, ""),
        }
        replicas.push(replica);
    }

    let node = |text: &str, index: usize| {
        text.as_bytes()
            .get(index)
            .copied()
            .filter(|&letter| letter != b'-')
            .map(id)
    };
    let to_lock = |index| ShardLock {
        holder: node(list.holders, index),
        next: node(list.waiters, index),
        moves: 3,
    };
    let listed = Listed {
        locks: (0..set_id.count).map(to_lock).collect(),
        unknown: list.unknown,
    };
    let failing = Failing {
        retry_at: Instant::from_millis(1000),
        recovers_at: None,
    };

    memory.decide(&ListFacts {
        me: id(b'a'),
        now: Instant::from_millis(list.at_ms),
        set_id,
        replicas: &replicas,
        lost,
        has_suspect: list.has_suspect,
        listed: &listed,
        failing: (0..set_id.count)
            .map(|index| (index < list.failing).then_some(failing))
            .collect(),
        took: Duration::from_millis(list.took_ms),
        kept: (0..set_id.count).map(|index| index >= list.stopping).collect(),
        stopping: list.stopping,
    })
}

/// Returns the decision after the last of the lists.
fn decide_all(lists: &[List]) -> Decision {
    let mut memory = Memory::new(&Names::numbered(lists[0].holders.len()));
    let mut decisions: Vec<_> = lists.iter().map(|&list| decide(&mut memory, list)).collect();
    decisions.pop().unwrap()
}

/// Returns a letter for each step after the last of the lists: `R` requests, `.` cancels, `G` gives up, `w`
/// waits.
fn steps(lists: &[List]) -> String {
    let letter = |step| match step {
        Step::Request { .. } => 'R',
        Step::CancelRequest => '.',
        Step::GiveUp => 'G',
        Step::Wait => 'w',
    };
    decide_all(lists).steps.into_iter().map(letter).collect()
}

#[test]
fn steps_follow_the_plan_when_one_list_is_known() {
    for (case, list, expected) in [
        ("alone", list("an", "----", ""), "RRRR"),
        ("free shards", list("a b", "----", ""), "RR.."),
        ("even loads", list("a b", "abab", ""), "R.R."),
        ("a has too few", list("a b", "bbbb", ""), "RR.."),
        ("b does not wait yet", list("a b", "aaaa", ""), "wwRR"),
        ("b waits for one shard", list("a b", "aaaa", "---b"), "wRRG"),
        ("b is new", list("a bn", "aaaa", "bb"), "RRRR"),
        ("all are new", list("an bn", "aaaa", "bb"), "GGRR"),
        ("b finishes", list("a bf", "aabb", ""), "RRRR"),
        ("the holder is not a replica", list("a", "ax", ""), "RR"),
        ("a lost holder keeps its shards", list("a bl", "abb-", ""), "R..R"),
        ("a lost waiter does not count", list("a bl", "--", "bb"), "RR"),
        ("b has other names", list("a bo", "b---", ""), ".RRR"),
        ("other names are balanced too", list("a bo", "bbbb", ""), "RR.."),
        ("c has no names", list("a b ce", "bbbbbb", ""), "RRR..."),
        ("b is failing", list("a bx", "aa--", ""), "RRRR"),
        ("a is failing", list("ax b", "bbb-", ""), "...."),
        ("all are failing", list("ax bx", "----", ""), "RR.."),
    ] {
        assert_eq!(steps(&[list]), expected, "{case}");
    }
}

#[test]
fn replicas_plan_together_only_if_they_share_half_of_their_names() {
    for (unknown, expected) in [(2, "RR.."), (3, "....")] {
        let list = List {
            unknown,
            ..list("a bo", "bbbb", "")
        };
        assert_eq!(steps(&[list]), expected, "{list:?}");
    }
}

#[test]
fn failing_shard_is_requested_after_its_backoff_and_moves_no_others() {
    for (holders, at_ms, expected) in [
        ("-abab", 999, "wR.R."),
        ("-abab", 1000, "RR.R."),
        ("babab", 1000, ".R.R."),
        ("babb", 0, ".R.."),
    ] {
        let list = List {
            failing: 1,
            at_ms,
            ..list("a b", holders, "")
        };
        assert_eq!(steps(&[list]), expected, "{list:?}");

        let decision = decide_all(&[list]);
        assert_eq!((decision.unowned, decision.unsettled), (0, 0), "{list:?}");
        assert_eq!(decision.next_retry.is_some(), at_ms < 1000, "{list:?}");
    }
}

#[test]
fn shard_that_has_failed_here_is_the_last_to_be_taken_back() {
    let recovered = list("a b", "babb", "");
    let failing = List {
        failing: 1,
        ..recovered
    };
    assert_eq!(steps(&[recovered]), "RR..");
    assert_eq!(steps(&[failing, recovered]), ".RR.");
}

#[test]
fn few_shards_are_given_up_at_a_time_unless_all_replicas_are_new() {
    for (replicas, stopping, expected) in [
        ("a b", 0, "GGGGwwRRRRRR"),
        ("a b", 1, "wGGGwwRRRRRR"),
        ("a b", 4, "wwwwwwRRRRRR"),
        ("an bn", 0, "GGGGGGRRRRRR"),
    ] {
        let list = List {
            stopping,
            ..list(replicas, "aaaaaaaaaaaa", "bbbbbb")
        };
        assert_eq!(steps(&[list]), expected, "{list:?}");
    }
}

#[test]
fn new_replica_adopts_no_shards_when_a_replica_has_died() {
    let free = list("b an", "bb--", "");
    let suspect = List {
        has_suspect: true,
        ..free
    };
    let lost = list("b cl an", "bbcc", "");
    for (case, lists, expected) in [
        ("no death", &[free][..], "..RR"),
        ("suspected", &[suspect], "...."),
        ("lost in one list", &[lost, free], "..RR"),
        ("lost in two lists", &[lost, lost, free], "...."),
        (
            "all shards had owners since",
            &[suspect, list("b an", "bbbb", ""), free],
            "..RR",
        ),
        ("no settled replica", &[suspect, list("an", "----", "")], "RRRR"),
    ] {
        assert_eq!(steps(lists), expected, "{case}");
    }
}

#[test]
fn shards_of_others_are_requested_when_they_stay_unclaimed() {
    for (holders, at_ms, took_ms, expected) in [
        ("aa--", 499, 0, "RR.."),
        ("aa--", 500, 0, "RRRR"),
        ("aab-", 500, 0, "RR.."),
        ("aa--", 799, 100, "RR.."),
        ("aa--", 800, 100, "RRRR"),
    ] {
        let later = List {
            at_ms,
            took_ms,
            ..list("a b", holders, "")
        };
        assert_eq!(steps(&[list("a b", "aa--", ""), later]), expected, "{later:?}");
    }
}

#[test]
fn unowned_and_unsettled_are_counted_when_shards_or_replicas_may_change() {
    for (list, unowned, unsettled) in [
        (list("a b", "aabb", ""), 0, 0),
        (list("a b", "aab-", ""), 1, 1),
        (list("a b", "aaaa", ""), 0, 2),
        (list("a bl", "aabb", ""), 2, 1),
        (list("a bo", "aabb", ""), 0, 1),
    ] {
        let decision = decide_all(&[list]);
        assert_eq!(
            (decision.unowned, decision.unsettled),
            (unowned, unsettled),
            "{list:?}"
        );
    }
}

#[test]
fn moves_are_remembered_when_the_holder_leaves_and_the_names_change() {
    let old = Names::new(["p", "q", "r"]);
    let mut memory = Memory::new(&old);
    decide(&mut memory, list("a b", "bab", ""));
    memory.follow_names(&old, &Names::new(["q", "r", "s"]));
    let request = |moves, source| Step::Request { moves, source };
    assert_eq!(
        decide(&mut memory, list("a", "---", "")).steps,
        [
            request(3, Source::Here),
            request(3, Source::Adopted),
            request(0, Source::Here)
        ]
    );
}
