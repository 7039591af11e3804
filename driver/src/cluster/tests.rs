//! Tests of the queues between the driver and the application.

use super::messages::{Inbox, InboxMessage};
use super::shared::{Command, Handle, Shared, View};
use super::{Answers, Call, Messages, OpKey, Outcome, Wake, slot};
use crate::driver::LockCommand;
use crate::error::SendError;
use crate::io::SteadyClock;
use alloc::sync::Arc;
use alloc::vec::Vec;
use bytes::Bytes;
use futures_lite::future::{block_on, poll_once};
use quorate_core::{DeliveryError, Instant, NodeId};

/// A clock that never advances.
#[derive(Debug)]
struct StoppedClock;

impl SteadyClock for StoppedClock {
    fn now(&self) -> Instant {
        Instant::ZERO
    }
}

fn handle() -> (Arc<Handle>, async_channel::Receiver<Command>) {
    let (sender, receiver) = async_channel::bounded(4);
    let shared = Arc::new(Shared::new(View::default(), 1000, Arc::new(StoppedClock)));
    (Arc::new(Handle::new(shared, sender)), receiver)
}

fn message(len: usize) -> InboxMessage {
    InboxMessage {
        from: NodeId::from_bytes([1; 16]),
        payload: Bytes::from(alloc::vec![0; len]),
        reply_to: None,
        remaining: None,
    }
}

fn fill(inbox: &Inbox, len: usize) -> usize {
    (0..)
        .take_while(|_| {
            inbox.has_room() && {
                inbox.push(message(len));
                true
            }
        })
        .count()
}

#[test]
fn inbox_is_bounded_in_count_and_bytes() {
    let (handle, _commands) = handle();
    let inbox = &handle.shared.inbox;
    assert_eq!(fill(inbox, 0), 256);
    let mut messages = Messages::new(Arc::clone(&handle));
    while messages.try_next().is_some() {}
    assert_eq!(
        fill(inbox, 300),
        4,
        "room is checked before each message, so one message may exceed the limit"
    );
    while messages.try_next().is_some() {}
    assert_eq!(fill(inbox, 5000), 1, "there is room for one message of any size");
}

#[test]
fn driver_is_woken_once_when_inbox_is_half_free() {
    let (handle, _commands) = handle();
    let shared = &handle.shared;
    let mut messages = Messages::new(Arc::clone(&handle));
    assert_eq!(fill(&shared.inbox, 1), 256);
    for left in (0..256).rev() {
        shared.doorbell.reset(core::task::Waker::noop());
        let is_rung = |shared: &Shared| shared.doorbell.is_rung();
        assert!(messages.try_next().is_some());
        assert_eq!(is_rung(shared), left == 128, "{left} left");
    }
}

#[test]
fn readers_share_inbox_and_drain_it_after_stop() {
    let (handle, _commands) = handle();
    let mut one = Messages::new(Arc::clone(&handle));
    let mut two = one.clone();
    for len in 1..=3 {
        handle.shared.inbox.push(message(len));
    }
    block_on(async {
        assert_eq!(one.next().await.map(|m| m.payload.len()), Some(1));
        assert_eq!(two.next().await.map(|m| m.payload.len()), Some(2));
        handle.shared.stop(Ok(()));
        assert_eq!(two.next().await.map(|m| m.payload.len()), Some(3));
        assert!(one.next().await.is_none() && two.next().await.is_none());
    });
}

#[test]
fn answers_report_error_once_and_then_end() {
    let (handle, _commands) = handle();
    let (writer, reader) = slot(Wake::Each);
    let mut answers = Answers::new(Call { reader, handle });
    let from = NodeId::from_bytes([1; 16]);
    block_on(async {
        writer.push(Outcome::Target(Some(from), Ok(Bytes::from_static(b"yes"))));
        let answer = answers.next().await.unwrap().unwrap();
        assert_eq!(
            (answer.from, answer.result),
            (from, Ok(Bytes::from_static(b"yes")))
        );
        assert!(poll_once(answers.next()).await.is_none());
        writer.finish(Some(Outcome::Target(None, Err(DeliveryError::NoQuorum))));
        let error = SendError::Undelivered(DeliveryError::NoQuorum);
        assert_eq!(answers.next().await, Some(Err(error)));
        assert_eq!(answers.next().await, None);
    });
}

#[test]
fn finished_call_leaves_no_operation_to_cancel() {
    let (handle, _commands) = handle();
    let (writer, reader) = slot::<Outcome>(Wake::End);
    let call = Call {
        reader,
        handle: Arc::clone(&handle),
    };
    writer.finish(None);
    drop(call);
    assert_eq!(handle.shared.take_abandoned(), Vec::<OpKey>::new());
}

#[test]
fn only_revoke_unsafely_frees_lock_at_once() {
    let (sender, commands) = async_channel::bounded(4);
    let shared = Arc::new(Shared::new(View::default(), 1000, Arc::new(StoppedClock)));
    let addr = core::net::SocketAddr::from(([127, 0, 0, 1], 1));
    let config = quorate_core::Config::default();
    let cluster = super::Cluster::new(
        Handle::new(shared, sender),
        NodeId::from_bytes([1; 16]),
        addr,
        config,
    );
    let was_requested = |at_once: bool| {
        let command = commands.try_recv();
        matches!(command, Ok(Command::Lock(LockCommand::Revoke { token: 7, at_once: value, .. })) if value == at_once)
    };
    block_on(async {
        assert!(poll_once(core::pin::pin!(cluster.revoke(7))).await.is_none());
        assert!(was_requested(false));
        assert!(
            poll_once(core::pin::pin!(cluster.revoke_unsafely(7)))
                .await
                .is_none()
        );
        assert!(was_requested(true));
    });
}
