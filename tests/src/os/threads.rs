//! Handles in threads without a runtime.

use crate::locks::{acquire, group_with_holder};
use crate::messages::echo;
use crate::{Runtime, TIMEOUT, finish, shutdown, wait_until};

/// A guard that is dropped in a thread without a runtime releases its lock.
pub async fn guard_releases_lock_outside_runtime<R: Runtime>() {
    let (nodes, guard) = group_with_holder::<R>().await;
    std::thread::spawn(move || drop(guard)).join().expect("no panic");
    drop(acquire::<R>(&nodes[1], "k").await);
    shutdown::<R>(nodes).await;
}

/// A thread without a runtime can send requests, receive events and take locks.
pub async fn calls_work_outside_runtime<R: Runtime>() {
    let (nodes, guard) = group_with_holder::<R>().await;
    echo::<R>(&nodes[1]);
    let (node, to) = (nodes[2].clone(), nodes[1].id());
    let (done, token) = std::sync::mpsc::sync_channel(1);
    let thread = std::thread::spawn(move || {
        smol::future::block_on(async {
            let mut events = node.events();
            let answer = node.request(to, "over there?", TIMEOUT).await;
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
    wait_until::<R>("the end of the thread", || thread.is_finished()).await;
    thread.join().expect("no panic");
    assert!(token.recv().expect("a token") > first);
    shutdown::<R>(nodes).await;
}

/// Work that blocks its thread beyond the lease learns of the loss and returns. That does not end the campaign.
pub async fn candidate_leads_again_when_lease_ends_during_step<R: Runtime>() {
    let (nodes, guard) = group_with_holder::<R>().await;
    drop(guard);
    let mut terms = 0;
    let lead = nodes[0].elect("boss").lead(|lease| {
        terms += 1;
        let (term, node) = (terms, nodes[1].clone());
        async move {
            if term == 1 {
                let token = lease.token();
                R::spawn(async move { _ = node.revoke(token).await });
                while !lease.should_finish() {
                    std::thread::sleep(core::time::Duration::from_millis(10));
                }
            }
            term
        }
    });
    assert_eq!(finish::<R, _>("two terms", lead).await, Ok(2));
    shutdown::<R>(nodes).await;
}
