//! Leases in shared state.

use super::{KEY, expect_handover, start};
use crate::fixtures::replicas::{run, with_replicas};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::Env;
use quorate_sim::quorate::{Inbox, Lease, LockError};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

#[test]
fn weak_lease_and_its_clones_keep_no_lock_until_they_are_upgraded() {
    run(async {
        let (replicas, resource) = start().await;
        for thread_time in [secs(0), secs(40)] {
            let guard = replicas[1].lock(KEY).await.unwrap();
            let stored = [guard.weak(), guard.lease().weak().clone()];
            for weak in &stored {
                assert_eq!((weak.key(), weak.check()), (KEY, Ok(guard.token())));
            }

            resource.spawn(stored[1].upgrade().unwrap(), thread_time);
            drop(guard);
            for weak in &stored {
                assert_eq!(weak.upgrade().unwrap_err(), LockError::Released);
            }
            expect_handover(&replicas[2], thread_time..thread_time + ms(100)).await;
        }
    });
}

#[test]
fn weak_lease_of_an_entity_ends_with_its_instance() {
    with_replicas(1, async |replicas| {
        let entities = replicas[0].byte_topic("rows").entities().shards(1);
        let stored = Rc::new(RefCell::new(Vec::new()));

        let leases = Rc::clone(&stored);
        replicas
            .env
            .spawn(entities.clone().run(move |_, mut inbox: Inbox<Bytes, Bytes>| {
                leases.borrow_mut().push(inbox.lease().weak());
                async move {
                    while let Some((request, reply)) = inbox.next().await {
                        reply.send(Bytes::new());
                        if request == "fail" {
                            return Err("connection reset".into());
                        }
                    }
                    Ok(())
                }
            }));
        for request in ["fail", "read"] {
            entities.request("key", &Bytes::from(request)).await.unwrap();
        }

        let [old, new] = stored.take().try_into().unwrap();
        assert_eq!(old.clone().upgrade().unwrap_err(), LockError::Released);
        assert!(!old.is_held() && new.is_held());
    });
}

#[test]
fn shard_that_watches_for_the_cue_gets_to_remove_its_lease_from_a_registry() {
    const SHARDS: usize = 6;

    run(async {
        let (replicas, _) = start().await;
        let registry = Rc::new(RefCell::new(BTreeMap::new()));

        for number in 1..3 {
            let registry = Rc::clone(&registry);
            let work = move |shard: usize, lease: Lease| {
                let registry = Rc::clone(&registry);
                async move {
                    registry.borrow_mut().insert((number, shard), lease.clone());
                    while !lease.should_finish() {
                        Env::current().sleep(secs(7)).await;
                    }
                    registry.borrow_mut().remove(&(number, shard));
                    Ok(())
                }
            };
            replicas.env.spawn(replicas[number].shards("s", SHARDS).run(work));
            replicas.env.sleep(secs(90)).await;
        }

        assert_eq!(registry.borrow().len(), SHARDS);
        for number in 1..3 {
            assert_eq!(replicas.stats(number).await.shards_running, SHARDS as u64 / 2);
        }
    });
}
