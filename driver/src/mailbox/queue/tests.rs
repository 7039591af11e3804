use super::*;
use crate::mailbox::Output;
use crate::mailbox::tests::{Sender, TOPIC, at, confirmed, failed, new_stream, replied, streamed, take_sent};
use DeliveryError::{Dropped, Full, Moved, NoHolder, NotServed};

const MAILBOX_BYTES: usize = 10_000;

/// One mailbox. All times are in seconds.
struct Fixture {
    queue: Queue,
    ledger: Ledger,
    sender: Sender,
}

impl Fixture {
    fn without_reader(address: Address) -> Self {
        Self {
            queue: Queue::new(QueueId(1), address),
            ledger: Ledger::new(MAILBOX_BYTES),
            sender: Sender::new(),
        }
    }

    fn new(address: Address) -> Self {
        let mut mailbox = Self::without_reader(address);
        mailbox.begin_reading(0);
        mailbox
    }

    fn begin_reading(&mut self, now: u64) -> ReaderId {
        self.queue.begin_reading(&mut self.ledger, at(now))
    }

    fn push_message(&mut self, payload_len: usize) -> ReplyTo {
        let message = self.sender.message(at(0), payload_len);
        let to = message.reply_to;
        self.queue.push(&mut self.ledger, at(0), message);
        to
    }

    fn push_request(&mut self, now: u64) -> ReplyTo {
        let request = self.sender.request(at(now), 0);
        let to = request.reply_to;
        self.queue.push(&mut self.ledger, at(now), request);
        to
    }

    fn poll_take(&mut self, now: u64) -> Poll<Option<ReplyTo>> {
        let polled = self.queue.poll_take(&mut self.ledger, at(now), Waker::noop());
        polled.map(|taken| taken.map(|(to, _)| to))
    }

    /// Pushes a request into the empty mailbox, and lets the reader take it.
    fn push_and_take(&mut self, now: u64) -> ReplyTo {
        let request = self.push_request(now);
        assert_eq!(self.poll_take(now), Poll::Ready(Some(request)));
        request
    }

    fn reply(&mut self, now: u64, to: ReplyTo) {
        self.queue
            .answer(&mut self.ledger, at(now), to, Ok("reply".into()));
    }

    fn subscribe(&mut self) -> ReplyTo {
        let request = self.push_and_take(0);
        self.queue
            .open_stream(&mut self.ledger, at(0), new_stream(request), "first".into());
        assert_eq!(self.sent(), [streamed(request, "first")]);
        request
    }

    fn handle_timeout(&mut self, now: u64) {
        while let Some((_, to)) = self.ledger.pop_due(at(now)) {
            self.queue.expire_or_reschedule(&mut self.ledger, at(now), to);
        }
    }

    fn sent(&mut self) -> Vec<Output> {
        take_sent(&mut self.ledger)
    }

    fn take_wake_ups(&mut self) -> usize {
        self.ledger.take_effects().wakers.len()
    }

    fn take_logged_errors(&mut self) -> Vec<DeliveryError> {
        let warnings = self.ledger.take_effects().warnings;
        let error_of = |warning| match warning {
            Warning::Unhandled { error, .. } => error,
            other => panic!("unexpected warning: {other:?}"),
        };
        warnings.into_iter().map(error_of).collect()
    }
}

fn topic(slots: usize) -> Address {
    Address::Topic(Box::new(TopicQueue::new(TOPIC, slots)))
}

fn named() -> Address {
    Address::Named {
        topic: TOPIC,
        lock: LockKey::new("lock").unwrap(),
        name: "name".into(),
        counts: Arc::default(),
    }
}

fn inbox() -> Address {
    Address::Inbox {
        topic: "topic".into(),
        lock: LockKey::new("lock").unwrap(),
    }
}

#[test]
fn messages_are_confirmed_up_to_the_count_capacity() {
    let mut mailbox = Fixture::new(topic(2));
    let first = mailbox.push_message(1);
    let second = mailbox.push_message(1);
    let third = mailbox.push_message(1);
    assert_eq!(mailbox.sent(), [confirmed(first), confirmed(second)]);

    assert_eq!(mailbox.poll_take(0), Poll::Ready(Some(first)));
    assert_eq!(mailbox.sent(), [confirmed(third)]);
    assert_eq!(mailbox.ledger.timer(), None);
}

#[test]
fn messages_are_confirmed_in_order_up_to_the_byte_capacity() {
    let mut mailbox = Fixture::new(topic(10));
    let first = mailbox.push_message(6000);
    let second = mailbox.push_message(9000);
    let small = mailbox.push_message(1);
    assert_eq!(mailbox.sent(), [confirmed(first)]);

    assert_eq!(mailbox.poll_take(0), Poll::Ready(Some(first)));
    assert_eq!(mailbox.sent(), [confirmed(second), confirmed(small)]);
}

#[test]
fn requests_are_not_confirmed_and_use_no_capacity() {
    let mut mailbox = Fixture::new(topic(1));
    let request = mailbox.push_request(0);
    let message = mailbox.push_message(1);
    mailbox.push_message(1);
    assert_eq!(mailbox.sent(), [confirmed(message)]);

    assert_eq!(mailbox.poll_take(0), Poll::Ready(Some(request)));
    mailbox.reply(0, request);
    assert_eq!(mailbox.sent(), [replied(request, "reply")]);
}

#[test]
fn messages_are_not_confirmed_until_there_is_a_reader() {
    let mut mailbox = Fixture::without_reader(topic(1));
    let message = mailbox.push_message(1);
    assert_eq!(mailbox.sent(), []);

    mailbox.begin_reading(0);
    assert_eq!(mailbox.sent(), [confirmed(message)]);
}

#[test]
fn only_unconfirmed_messages_expire() {
    let mut mailbox = Fixture::new(topic(1));
    let first = mailbox.push_message(1);
    let second = mailbox.push_message(1);

    mailbox.handle_timeout(19);
    assert_eq!(mailbox.sent(), [confirmed(first)]);

    mailbox.handle_timeout(20);
    assert_eq!(mailbox.sent(), [failed(second, Full)]);
    assert_eq!(mailbox.poll_take(100), Poll::Ready(Some(first)));
}

#[test]
fn failure_of_a_confirmed_message_is_logged_instead_of_answered() {
    let mut mailbox = Fixture::new(topic(1));
    let taken = mailbox.push_message(1);
    let waiting = mailbox.push_message(1);
    let unconfirmed = mailbox.push_message(1);
    assert_eq!(mailbox.poll_take(0), Poll::Ready(Some(taken)));
    assert_eq!(mailbox.sent(), [confirmed(taken), confirmed(waiting)]);

    mailbox.queue.release(&mut mailbox.ledger);
    assert_eq!(mailbox.take_logged_errors(), [Dropped, NotServed]);
    assert_eq!(mailbox.sent(), [failed(unconfirmed, NotServed)]);
    assert_eq!(mailbox.ledger.backlog(), crate::mailbox::Backlog::Empty);
}

#[test]
fn undecodable_message_is_not_logged_again() {
    let mut mailbox = Fixture::new(topic(1));
    let message = mailbox.push_message(1);
    assert_eq!(mailbox.poll_take(0), Poll::Ready(Some(message)));

    let result = Err(DeliveryError::BadRequest("not JSON".into()));
    mailbox.queue.answer(&mut mailbox.ledger, at(0), message, result);
    assert_eq!(mailbox.take_logged_errors(), []);
}

#[test]
fn request_is_shed_after_four_fifths_of_its_time() {
    let mut mailbox = Fixture::new(inbox());
    let request = mailbox.push_request(0);

    mailbox.handle_timeout(15);
    assert_eq!(mailbox.sent(), []);
    assert_eq!(mailbox.ledger.timer(), Some(at(16)));

    mailbox.handle_timeout(16);
    assert_eq!(mailbox.sent(), [failed(request, Full)]);
    assert_eq!(mailbox.queue.bytes(), 0);
}

#[test]
fn overloaded_mailbox_sheds_requests_early() {
    let mut mailbox = Fixture::new(inbox());
    mailbox.push_and_take(0);
    let old = mailbox.push_request(0);
    let recent = mailbox.push_request(10);

    mailbox.handle_timeout(16);
    assert_eq!(mailbox.sent(), [failed(old, Full), failed(recent, Full)]);
}

#[test]
fn slow_start_does_not_count_as_overload() {
    let mut mailbox = Fixture::new(inbox());
    let old = mailbox.push_request(0);
    let recent = mailbox.push_request(10);

    mailbox.handle_timeout(16);
    assert_eq!(mailbox.sent(), [failed(old, Full)]);
    assert_eq!(mailbox.poll_take(16), Poll::Ready(Some(recent)));
}

#[test]
fn late_reply_counts_as_overload() {
    let mut mailbox = Fixture::new(inbox());
    let slow = mailbox.push_and_take(0);
    let recent = mailbox.push_request(15);

    mailbox.reply(20, slow);
    assert_eq!(mailbox.poll_take(20), Poll::Pending);
    assert_eq!(mailbox.sent(), [replied(slow, "reply"), failed(recent, Full)]);
}

#[test]
fn reader_skips_an_expired_request_even_if_the_timer_is_late() {
    let mut mailbox = Fixture::new(inbox());
    let expired = mailbox.push_request(0);
    let fresh = mailbox.push_request(16);

    assert_eq!(mailbox.poll_take(16), Poll::Ready(Some(fresh)));
    assert_eq!(mailbox.sent(), [failed(expired, Full)]);
}

#[test]
fn cancel_removes_a_request_only_until_it_is_taken() {
    let mut mailbox = Fixture::new(inbox());
    let taken = mailbox.push_and_take(0);
    let waiting = mailbox.push_request(0);

    mailbox
        .queue
        .cancel(&mut mailbox.ledger, at(0), taken, GaveUp::Caller);
    mailbox
        .queue
        .cancel(&mut mailbox.ledger, at(0), waiting, GaveUp::Caller);
    assert_eq!(mailbox.sent(), [failed(waiting, NotServed)]);
    assert_eq!(mailbox.ledger.timer(), None);

    mailbox.reply(0, taken);
    assert_eq!(mailbox.sent(), [replied(taken, "reply")]);
}

#[test]
fn reader_is_stuck_from_a_futile_wait_until_it_asks_again() {
    let mut mailbox = Fixture::new(named());
    let request = mailbox.push_request(0);

    mailbox
        .queue
        .cancel(&mut mailbox.ledger, at(2), request, GaveUp::Caller);
    assert_eq!(mailbox.queue.stuck_since(), Some(at(2)));
    assert!(mailbox.queue.take_found_stuck());
    assert!(!mailbox.queue.take_found_stuck());

    assert_eq!(mailbox.poll_take(3), Poll::Pending);
    assert_eq!(mailbox.queue.stuck_since(), None);
}

#[test]
fn reader_that_is_held_back_is_not_stuck_even_while_it_is_probed() {
    let mut mailbox = Fixture::new(named());
    mailbox.push_and_take(0);
    assert!(
        mailbox
            .queue
            .poll_stopped(&mut mailbox.ledger, at(0), Waker::noop())
            .is_pending()
    );

    let request = mailbox.push_request(0);
    mailbox
        .queue
        .cancel(&mut mailbox.ledger, at(2), request, GaveUp::Caller);
    assert_eq!(mailbox.queue.stuck_since(), None);

    mailbox.queue.probe_reader(&mut mailbox.ledger);
    let request = mailbox.push_request(2);
    mailbox
        .queue
        .cancel(&mut mailbox.ledger, at(4), request, GaveUp::Caller);
    assert_eq!(mailbox.queue.stuck_since(), None);
}

#[test]
fn probed_reader_counts_as_busy_until_it_asks_again() {
    let mut mailbox = Fixture::new(named());
    mailbox.push_and_take(0);
    assert_eq!(mailbox.poll_take(1), Poll::Pending);
    assert_eq!(mailbox.queue.busy_since(), None);

    mailbox.queue.probe_reader(&mut mailbox.ledger);
    assert_eq!(mailbox.take_wake_ups(), 1);
    assert_eq!(mailbox.queue.busy_since(), Some(at(1)));

    assert_eq!(mailbox.poll_take(2), Poll::Pending);
    assert_eq!(mailbox.queue.busy_since(), None);
}

#[test]
fn reader_is_idle_once_it_waits_and_owes_no_reply() {
    let mut mailbox = Fixture::new(named());
    assert_eq!(mailbox.queue.idle_since(&mailbox.ledger), None);

    let request = mailbox.push_and_take(0);
    assert_eq!(mailbox.poll_take(1), Poll::Pending);
    assert_eq!(mailbox.queue.idle_since(&mailbox.ledger), None);

    // Another poll must not restart the idle time.
    mailbox.reply(2, request);
    assert_eq!(mailbox.poll_take(3), Poll::Pending);
    assert_eq!(mailbox.queue.idle_since(&mailbox.ledger), Some(at(2)));
}

#[test]
fn stop_wakes_the_reader_and_starts_its_last_step() {
    let mut mailbox = Fixture::new(named());
    assert_eq!(mailbox.poll_take(0), Poll::Pending);

    mailbox.queue.stop(&mut mailbox.ledger);
    assert_eq!(mailbox.take_wake_ups(), 1);

    mailbox.push_request(1);
    assert_eq!(mailbox.poll_take(1), Poll::Ready(None));
    assert_eq!(mailbox.queue.busy_since(), Some(at(1)));
    assert!(
        mailbox
            .queue
            .poll_stopped(&mut mailbox.ledger, at(1), Waker::noop())
            .is_ready()
    );
    assert_eq!(mailbox.sent(), []);
}

#[test]
fn next_reader_gets_the_waiting_requests_but_not_the_taken_ones() {
    let mut mailbox = Fixture::without_reader(named());
    let first_reader = mailbox.begin_reading(0);
    let taken = mailbox.push_and_take(0);
    let waiting = mailbox.push_request(0);

    mailbox.queue.stop(&mut mailbox.ledger);
    mailbox.queue.release(&mut mailbox.ledger);
    assert_eq!(mailbox.sent(), [failed(taken, Dropped)]);
    assert!(!mailbox.queue.is_unused(&mailbox.ledger));

    let second_reader = mailbox.begin_reading(1);
    assert!(mailbox.queue.is_read_by(second_reader));
    assert!(!mailbox.queue.is_read_by(first_reader));
    assert!(!mailbox.queue.has_taken());
    assert_eq!(mailbox.poll_take(1), Poll::Ready(Some(waiting)));
}

#[test]
fn close_refuses_waiting_requests_and_lets_taken_ones_finish() {
    for (address, error) in [(topic(1), NotServed), (inbox(), NoHolder), (named(), NoHolder)] {
        let mut mailbox = Fixture::new(address);
        let taken = mailbox.push_and_take(0);
        let waiting = mailbox.push_request(0);

        mailbox.queue.close(&mut mailbox.ledger);
        assert_eq!(mailbox.sent(), [failed(waiting, error)]);
        assert_eq!(mailbox.poll_take(0), Poll::Ready(None));
        assert!(!mailbox.queue.is_unused(&mailbox.ledger));

        mailbox.reply(0, taken);
        assert_eq!(mailbox.sent(), [replied(taken, "reply")]);
        assert!(mailbox.queue.is_unused(&mailbox.ledger));
    }
}

#[test]
fn streams_end_with_dropped_when_their_reader_is_released() {
    let mut mailbox = Fixture::new(named());
    let stream = mailbox.subscribe();

    mailbox.queue.release(&mut mailbox.ledger);
    assert_eq!(mailbox.sent(), [failed(stream, Dropped)]);
}

#[test]
fn streams_end_with_moved_when_their_holder_moves() {
    let mut mailbox = Fixture::new(named());
    let stream = mailbox.subscribe();
    let taken = mailbox.push_and_take(0);

    // Removing the holder closes the mailbox a second time, which must not erase the reason.
    mailbox.queue.close_for_move(&mut mailbox.ledger);
    mailbox.queue.close(&mut mailbox.ledger);
    assert_eq!(mailbox.sent(), []);

    mailbox.queue.release(&mut mailbox.ledger);
    assert_eq!(mailbox.sent(), [failed(taken, Dropped), failed(stream, Moved)]);
}
