//! Tests of the table, one change at a time.

use super::{Change, Effect, MAX_RECORDS, Table};
use crate::base::{NodeId, RaftId};
use crate::locks::{Denial, Key, LockSpec, Offer, RequestNumber, Token};
use crate::wire::{Reader, Wire as _};
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;

fn raft_id(name: u8) -> RaftId {
    RaftId::first(NodeId::from_bytes([name; 16]))
}

fn spec(key: &str) -> LockSpec {
    LockSpec {
        key: Key::new(key).unwrap(),
        units: 1,
        capacity: 1,
        priority: 0,
        wait: true,
        ttl: 2000,
        metadata: Bytes::new(),
    }
}

/// A table that is checked after each change.
struct World {
    table: Table,
}

impl World {
    fn new() -> Self {
        let table = Table::new(100);
        Self { table }
    }

    fn apply(&mut self, change: Change) -> Vec<Effect> {
        let effects = self.table.apply(&change);
        // A snapshot contains the whole table, after any change.
        let mut buf = Vec::new();
        self.table.put(&mut buf);
        let mut reader = Reader::new(&buf);
        assert_eq!(Table::read(&mut reader).as_ref(), Some(&self.table));
        assert!(reader.is_empty());
        effects
    }

    fn acquire(&mut self, node: u8, request: u64, spec: LockSpec) -> Vec<Effect> {
        self.apply(Change::Acquire {
            owner: raft_id(node),
            request: RequestNumber(request),
            lowest_open: RequestNumber(0),
            spec,
            offer: Offer::default(),
        })
    }

    fn grant(&mut self, node: u8, request: u64, key: &str) -> Vec<Effect> {
        self.apply(Change::Grant {
            key: Key::new(key).unwrap(),
            owner: raft_id(node),
            request: RequestNumber(request),
            offer: Offer::default(),
        })
    }

    fn release(&mut self, node: u8, token: u64) -> Vec<Effect> {
        let owner = raft_id(node);
        self.apply(Change::Release {
            owner,
            token: Token(token),
        })
    }

    fn cancel(&mut self, node: u8, request: u64) -> Vec<Effect> {
        self.apply(Change::Cancel {
            owner: raft_id(node),
            request: RequestNumber(request),
            lowest_open: RequestNumber(0),
        })
    }

    fn holders(&self, key: &str) -> Vec<u64> {
        let lock = self.table.lock(key);
        lock.map_or_else(Vec::new, |lock| lock.tokens().map(|token| token.0).collect())
    }

    fn queue(&self, key: &str) -> Vec<(RaftId, u64)> {
        let lock = self.table.lock(key);
        let queue = |lock: &super::Lock| {
            lock.queue()
                .map(|waiter| (waiter.owner, waiter.request.0))
                .collect()
        };
        lock.map_or_else(Vec::new, queue)
    }
}

fn granted(effects: &[Effect]) -> Option<u64> {
    match effects {
        [Effect::Granted { token, .. }] => Some(token.0),
        _ => None,
    }
}

#[test]
fn free_lock_is_granted_and_held_lock_is_queued() {
    let mut world = World::new();
    assert_eq!(granted(&world.acquire(1, 1, spec("a"))), Some(101));
    assert!(matches!(
        world.acquire(2, 1, spec("a"))[..],
        [Effect::Queued { .. }]
    ));
    // The table grants nothing while the lock is held, and nothing by itself when it is free: the leader
    // decides.
    assert!(matches!(world.grant(2, 1, "a")[..], [Effect::NotGranted { .. }]));
    assert!(matches!(
        world.release(1, 101)[..],
        [Effect::Freed {
            token: Token(101),
            ..
        }]
    ));
    assert_eq!(world.holders("a"), []);
    assert_eq!(granted(&world.grant(2, 1, "a")), Some(102));
    assert_eq!(world.holders("a"), [102]);
    // A lock without holders and waiters takes no space.
    world.release(2, 102);
    assert_eq!((world.table.lock_count(), world.table.bytes()), (0, 0));
}

#[test]
fn request_without_wait_is_denied_with_owner() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    let mut no_wait = spec("a");
    no_wait.wait = false;
    let held = |waiting| Effect::Denied {
        owner: raft_id(2),
        request: RequestNumber(1 + u64::from(waiting)),
        reason: Denial::Held {
            token: Token(101),
            owner: raft_id(1).node,
            left: 0,
            waiting,
        },
    };

    assert_eq!(world.acquire(2, 1, no_wait.clone()), [held(0)]);
    world.acquire(3, 1, spec("a"));
    assert_eq!(world.acquire(2, 2, no_wait.clone()), [held(1)]);

    world.acquire(4, 1, spec("a"));
    world.release(1, 101);
    let reason = Denial::Held {
        token: Token(0),
        owner: raft_id(3).node,
        left: 0,
        waiting: 2,
    };
    let owner = raft_id(2);
    let request = RequestNumber(3);
    let first = Effect::Denied {
        owner,
        request,
        reason,
    };
    assert_eq!(
        world.acquire(2, 3, no_wait),
        [first],
        "the lock is free, and this request is first"
    );
}

#[test]
fn first_waiter_is_not_overtaken() {
    let mut world = World::new();
    let units = |units| LockSpec {
        units,
        capacity: 3,
        ..spec("s")
    };
    world.acquire(1, 1, units(2));
    world.acquire(2, 1, units(3));
    // One unit is free, but another request is first.
    assert!(matches!(
        world.acquire(3, 1, units(1))[..],
        [Effect::Queued { .. }]
    ));
    assert!(matches!(world.grant(3, 1, "s")[..], [Effect::NotGranted { .. }]));
    world.release(1, 101);
    assert_eq!(granted(&world.grant(2, 1, "s")), Some(102));
}

#[test]
fn queue_is_ordered_by_priority_then_arrival() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    for (node, priority) in [(2, 0), (3, 7), (4, 0), (5, 7)] {
        let spec = LockSpec {
            priority,
            ..spec("a")
        };
        world.acquire(node, 1, spec);
    }
    let order = [3, 5, 2, 4].map(|node| (raft_id(node), 1));
    assert_eq!(world.queue("a"), order);
    // A copy of a request does not move it.
    let copy = LockSpec {
        priority: 0,
        ..spec("a")
    };
    assert_eq!(world.acquire(2, 1, copy), []);
    assert_eq!(world.queue("a"), order);
}

#[test]
fn readers_share_lock_and_writer_takes_all() {
    let mut world = World::new();
    let units = |units| LockSpec {
        units,
        capacity: u32::MAX,
        ..spec("rw")
    };
    world.acquire(1, 1, units(1));
    world.acquire(2, 1, units(1));
    assert_eq!(world.holders("rw"), [101, 102]);
    assert!(matches!(
        world.acquire(3, 1, units(u32::MAX))[..],
        [Effect::Queued { .. }]
    ));
    world.release(1, 101);
    assert!(matches!(world.grant(3, 1, "rw")[..], [Effect::NotGranted { .. }]));
    world.release(2, 102);
    assert_eq!(granted(&world.grant(3, 1, "rw")), Some(103));
    assert!(matches!(
        world.acquire(1, 2, units(1))[..],
        [Effect::Queued { .. }]
    ));
}

#[test]
fn request_is_denied_when_capacity_differs() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));

    let other = LockSpec {
        capacity: 4,
        ..spec("a")
    };
    let reason = Denial::OtherCapacity(1);
    let owner = raft_id(2);
    let request = RequestNumber(1);
    assert_eq!(
        world.acquire(2, 1, other),
        [Effect::Denied {
            owner,
            request,
            reason
        }]
    );

    let no_units = LockSpec {
        units: 0,
        ..spec("b")
    };
    assert!(matches!(
        world.acquire(2, 2, no_units)[..],
        [Effect::Denied {
            reason: Denial::Invalid,
            ..
        }]
    ));
}

#[test]
fn release_is_ignored_when_token_is_stale() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    world.release(1, 101);
    world.acquire(2, 1, spec("a"));
    // Neither the old token nor the token of another holder works.
    assert_eq!(world.release(1, 101), []);
    assert_eq!(world.release(1, 102), []);
    assert_eq!(world.holders("a"), [102]);
}

#[test]
fn late_acquire_is_not_granted_when_request_has_ended() {
    let mut world = World::new();
    let ended = |request| Effect::Ended {
        owner: raft_id(1),
        request,
        key: None,
    };

    world.acquire(1, 1, spec("a"));
    world.release(1, 101);
    assert_eq!(world.acquire(1, 1, spec("a")), [ended(RequestNumber(1))]);

    // The same holds for a request that was cancelled before it arrived.
    world.cancel(1, 2);
    assert_eq!(world.acquire(1, 2, spec("a")), [ended(RequestNumber(2))]);

    // The same holds for a request below `lowest_open`.
    world.apply(Change::Acquire {
        owner: raft_id(1),
        request: RequestNumber(9),
        lowest_open: RequestNumber(9),
        spec: spec("b"),
        offer: Offer::default(),
    });
    assert_eq!(world.acquire(1, 8, spec("a")), [ended(RequestNumber(8))]);
    assert_eq!(world.holders("a"), []);
    assert!(
        world.table.has_ended(raft_id(1), RequestNumber(8))
            && !world.table.has_ended(raft_id(1), RequestNumber(10))
    );
}

#[test]
fn ended_requests_below_lowest_open_are_not_stored() {
    let mut world = World::new();
    for request in 1..=1000 {
        let lowest_open = request;
        world.apply(Change::Acquire {
            owner: raft_id(1),
            request: RequestNumber(request),
            lowest_open: RequestNumber(lowest_open),
            spec: spec("a"),
            offer: Offer::default(),
        });
        world.release(1, 100 + request);
    }
    let known = world.table.owners.get(&raft_id(1)).unwrap();
    assert_eq!(known.requests.len(), 1);
}

#[test]
fn cancel_ends_waiting_and_granted_requests() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    world.acquire(2, 1, spec("a"));
    world.acquire(3, 1, spec("a"));
    world.cancel(2, 1);
    assert_eq!(world.queue("a"), [(raft_id(3), 1)]);
    let effects = world.cancel(1, 1);
    assert!(matches!(
        effects[0],
        Effect::Freed {
            token: Token(101),
            ..
        }
    ));
    assert_eq!(world.holders("a"), []);
    // A second cancel changes nothing, but is answered.
    assert!(matches!(
        world.cancel(1, 1)[..],
        [Effect::Ended { key: None, .. }]
    ));
}

#[test]
fn locks_and_requests_end_when_owner_leaves() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    world.acquire(1, 2, spec("b"));
    world.acquire(2, 1, spec("c"));
    world.acquire(1, 3, spec("c"));
    let node = raft_id(1).node;
    let effects = world.apply(Change::DropOwner { node });
    assert_eq!(effects.len(), 3);
    assert_eq!((world.holders("a"), world.holders("b")), (vec![], vec![]));
    assert_eq!((world.holders("c"), world.queue("c")), (vec![103], vec![]));
    assert!(!world.table.contains_node(node));
}

#[test]
fn revoked_lock_is_held_until_holder_has_stopped() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    let by = raft_id(9).node;
    let revoke = Change::Revoke {
        by,
        token: Token(101),
    };
    assert!(matches!(
        world.apply(revoke.clone())[..],
        [Effect::Revoked {
            token: Token(101),
            ..
        }]
    ));
    assert_eq!(world.holders("a"), [101]);
    assert!(world.table.holder(Token(101)).unwrap().1.revoked);
    world.apply(revoke);
    assert_eq!(
        (world.holders("a"), world.table.records().count()),
        (vec![101], 1)
    );
}

#[test]
fn lease_is_lengthened_but_never_shortened() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    for (ttl, expected) in [(5000, 5000), (1000, 5000)] {
        world.apply(Change::Raise {
            owner: raft_id(1),
            token: Token(101),
            ttl,
        });
        assert_eq!(world.table.holder(Token(101)).unwrap().1.ttl, expected);
    }
    let other = Change::Raise {
        owner: raft_id(2),
        token: Token(101),
        ttl: 9000,
    };
    assert_eq!(world.apply(other), []);
}

/// A process that counts as failed may come back and still hold its locks. So none of them is freed.
#[test]
fn owner_is_kept_while_it_holds_or_waits() {
    let mut world = World::new();
    let forget = |node| Change::ForgetOwner {
        node: raft_id(node).node,
    };
    world.acquire(1, 1, spec("a"));
    world.acquire(2, 1, spec("a"));
    for node in [1, 2] {
        assert_eq!(world.apply(forget(node)), []);
        assert!(world.table.contains_node(raft_id(node).node));
    }
    assert_eq!(world.holders("a"), [101]);
    world.release(1, 101);
    world.apply(forget(1));
    assert!(!world.table.contains_node(raft_id(1).node));
}

#[test]
fn open_requests_below_lowest_open_are_kept() {
    let mut world = World::new();
    world.acquire(1, 1, spec("a"));
    world.acquire(2, 1, spec("a"));
    for node in [1, 2] {
        world.apply(Change::Acquire {
            owner: raft_id(node),
            request: RequestNumber(9),
            lowest_open: RequestNumber(9),
            spec: spec("b"),
            offer: Offer::default(),
        });
    }
    assert_eq!(
        world.table.granted(raft_id(1), RequestNumber(1)),
        Some(Token(101))
    );
    assert!(world.table.waits_for(raft_id(2), RequestNumber(1)).is_some());

    // A cancel frees the lock, also below `lowest_open`. Requests that end below `lowest_open` are not
    // stored.
    let effects = world.apply(Change::Cancel {
        owner: raft_id(1),
        request: RequestNumber(1),
        lowest_open: RequestNumber(9),
    });
    assert!(matches!(
        effects[0],
        Effect::Freed {
            token: Token(101),
            ..
        }
    ));

    assert_eq!(granted(&world.grant(2, 1, "a")), Some(103));
    world.release(2, 103);
    for node in [1, 2] {
        assert!(world.table.has_ended(raft_id(node), RequestNumber(1)));
        assert!(
            !world.table.owners[&raft_id(node)]
                .requests
                .contains_key(&RequestNumber(1))
        );
    }
    assert_eq!(world.holders("a"), []);
}

#[test]
fn replicas_of_process_are_distinct_and_leave_together() {
    let mut world = World::new();
    let owner = RaftId {
        generation: 1,
        ..raft_id(1)
    };
    world.acquire(1, 1, spec("a"));
    let request = RequestNumber(1);
    let lowest_open = RequestNumber(0);
    world.apply(Change::Acquire {
        owner,
        request,
        lowest_open,
        spec: spec("b"),
        offer: Offer::default(),
    });

    // A later replica cannot release the locks of an earlier one.
    assert_eq!(
        world.apply(Change::Release {
            owner,
            token: Token(101)
        }),
        []
    );

    world.apply(Change::DropOwner { node: owner.node });
    assert_eq!(world.table.lock_count(), 0);
    assert!(!world.table.contains_node(owner.node));
}

#[test]
fn newest_records_are_kept_and_lowest_open_ends_requests() {
    let mut world = World::new();
    let by = raft_id(2).node;
    for request in 1..=MAX_RECORDS as u64 + 1 {
        world.acquire(1, request, spec("a"));
        let token = Token(100 + request);
        world.apply(Change::Revoke { by, token });
        world.apply(Change::Expire { token });
    }

    let tokens: Vec<u64> = world.table.records().map(|record| record.token.0).collect();
    assert_eq!(tokens, (102..=101 + MAX_RECORDS as u64).collect::<Vec<_>>());

    let owner = raft_id(1);
    let request = RequestNumber(900);
    let lowest_open = RequestNumber(900);
    world.apply(Change::Cancel {
        owner,
        request,
        lowest_open: RequestNumber(0),
    });
    world.apply(Change::Cancel {
        owner,
        request: RequestNumber(901),
        lowest_open,
    });
    assert!(
        !world.table.has_ended(owner, RequestNumber(902)) && world.table.has_ended(owner, RequestNumber(899))
    );

    let lowest_open = RequestNumber(902);
    world.apply(Change::Cancel {
        owner,
        request: RequestNumber(903),
        lowest_open,
    });
    assert!(
        !world.table.has_ended(owner, RequestNumber(902)) && world.table.has_ended(owner, RequestNumber(901))
    );
}
