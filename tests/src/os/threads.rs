//! Using handles from threads without a runtime.

use crate::locks::{acquire, group_with_holder};
use crate::messages::echo;
use crate::{Runtime, finish, shutdown, wait_until};

scenarios! {
    on [tokio, smol, async_std]:
    guard_releases_lock_outside_runtime,
    calls_work_outside_runtime,
    candidate_leads_again_when_lease_ends_during_step,
}

/// A guard that is dropped in a thread without a runtime releases its lock.
async fn guard_releases_lock_outside_runtime(rt: Runtime) {
    let (nodes, guard) = group_with_holder(rt).await;
    std::thread::spawn(move || drop(guard)).join().expect("no panic");
    drop(acquire(rt, &nodes[1], "k").await);
    shutdown(rt, nodes).await;
}

/// A thread without a runtime can send requests, receive events and take locks.
async fn calls_work_outside_runtime(rt: Runtime) {
    let (nodes, guard) = group_with_holder(rt).await;
    echo(rt, &nodes[1]);

    let node = nodes[2].clone();
    let to = nodes[1].id();
    let (done, token) = std::sync::mpsc::sync_channel(1);
    let thread = std::thread::spawn(move || {
        smol::future::block_on(async {
            let mut events = node.events();
            let answer = node.byte_topic("echo").request(to, &"over there?".into()).await;
            assert_eq!(answer.expect("answered"), "over there?");
            let guard = node.lock("k").acquire().await.expect("granted");
            let _ = done.send(guard.token());
            guard.release().await.expect("held");
            node.shutdown().await;
            while events.next().await.is_some() {}
        });
    });

    let first = guard.token();
    drop(guard);
    wait_until(rt, "the end of the thread", || thread.is_finished()).await;
    thread.join().expect("no panic");

    assert!(token.recv().expect("a token") > first);
    shutdown(rt, nodes).await;
}

/// Work that blocks its thread until the lease expires sees the loss and returns, but the campaign continues.
async fn candidate_leads_again_when_lease_ends_during_step(rt: Runtime) {
    let (nodes, guard) = group_with_holder(rt).await;
    drop(guard);

    let mut terms = 0;
    let lead = nodes[0].elect("boss").lead(|lease| {
        terms += 1;
        let term = terms;
        let node = nodes[1].clone();
        let leader = &nodes[0];
        async move {
            if term == 1 {
                let token = lease.token();
                rt.spawn(async move { _ = node.revoke(token).await });
                while !lease.should_finish() {
                    std::thread::sleep(core::time::Duration::from_millis(10));
                }
            } else {
                let leader = leader.clone();
                rt.spawn(async move { leader.shutdown().await });
                lease.finish_requested().await;
            }
            Ok(())
        }
    });

    assert_eq!(finish(rt, "two terms", lead).await, Ok(()));
    assert_eq!(terms, 2);

    shutdown(rt, nodes).await;
}
