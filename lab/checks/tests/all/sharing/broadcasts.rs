//! Broadcasts skip a receiver that holds up the others, and only such a receiver.

use super::{Dependency, assert_no_line, filler, first_line, number_of, numbered, only_line, with_window};
use crate::fixtures::replicas::{Replicas, at_fixed_rate, run};
use crate::logs::{Log, run_logged};
use crate::{ms, secs};
use bytes::Bytes;
use quorate_sim::quorate::messages::HandlerError;
use quorate_sim::quorate::{MessageError, Topic};
use quorate_sim::{Cluster, ClusterEvent, Duration, Env, NodeId};
use std::cell::RefCell;
use std::future::pending;
use std::ops::Range;
use std::rc::Rc;

const WINDOW_BYTES: usize = 16 << 10;
const MESSAGE_BYTES: usize = 2000;
/// An upper bound on the messages that fit into a receiver's queue, its window and its buffer at the sender.
const ROOM: u64 = (3 * 8 * WINDOW_BYTES / MESSAGE_BYTES) as u64;
/// The interval of casts that come almost at once, but still have an order.
const BURST: Duration = Duration::from_micros(10);

const SKIPPING_BEGAN: &str = "skipping a member in a topic's broadcasts until";
const SKIPPING_ENDED: &str = "stopped skipping a member";
const REFUSED: &str = "refusing broadcasts";
const STALLED: &str = "its handler is not taking messages";

/// A [`ClusterEvent::MessagesLost`].
#[derive(Clone, Debug, PartialEq)]
struct Report {
    from: Option<NodeId>,
    topic: Option<String>,
    /// The number of messages that had been handled by then.
    after: usize,
}

/// Handles the messages of [`chat`] one at a time, and records them along with the reports of losses.
#[derive(Debug, Default)]
struct Listener {
    database: Dependency,
    handled: RefCell<Vec<u64>>,
    reports: RefCell<Vec<Report>>,
}

impl Listener {
    /// Starts a listener that takes `step` for each message.
    fn start(node: &Cluster, step: Duration) -> Rc<Self> {
        let env = Env::current();
        let listener = Rc::<Self>::default();

        let own = Rc::clone(&listener);
        let handler = move |message, _| Rc::clone(&own).handle(message, step);
        env.spawn(chat(node).concurrency(1).serve(handler));

        let own = Rc::clone(&listener);
        let mut events = node.events();
        env.spawn(async move {
            while let Some(event) = events.next().await {
                if let ClusterEvent::MessagesLost { from, topic, .. } = event {
                    let after = own.count();
                    own.reports.borrow_mut().push(Report { from, topic, after });
                }
            }
        });
        listener
    }

    fn prompt(node: &Cluster) -> Rc<Self> {
        Self::start(node, ms(1))
    }

    /// Starts a hung listener. It is slow after its recovery, so a report could easily overtake its queue.
    fn hung(node: &Cluster) -> Rc<Self> {
        let listener = Self::start(node, ms(20));
        listener.database.hang();
        listener
    }

    async fn handle(self: Rc<Self>, message: Bytes, step: Duration) -> Result<Bytes, HandlerError> {
        self.database.call().await;
        Env::current().sleep(step).await;
        self.handled.borrow_mut().push(number_of(&message));
        Ok(Bytes::new())
    }

    fn count(&self) -> usize {
        self.handled.borrow().len()
    }

    fn reports(&self) -> Vec<Report> {
        self.reports.borrow().clone()
    }

    /// Checks that losses were reported while the handler hung, and again after all its messages were handled.
    #[track_caller]
    fn assert_told_before_and_after(&self, sender: &Cluster) {
        let reports = self.reports();
        assert!(reports.iter().all(|report| report.from == Some(sender.id())));
        assert_eq!(reports.first().map(|report| report.after), Some(0));

        let last = Report {
            from: Some(sender.id()),
            topic: Some("chat".into()),
            after: self.count(),
        };
        assert_eq!(reports.last(), Some(&last));
    }

    /// Checks that exactly these messages were handled, in this order, and that no loss was reported.
    #[track_caller]
    fn assert_got(&self, numbers: impl IntoIterator<Item = u64>) {
        assert_eq!(*self.handled.borrow(), Vec::from_iter(numbers));
        assert_eq!(self.reports(), []);
    }
}

fn chat(node: &Cluster) -> Topic<Bytes, Bytes> {
    node.byte_topic("chat")
}

async fn start(count: usize) -> Replicas {
    Replicas::start(count, with_window(WINDOW_BYTES)).await
}

async fn cast(node: Cluster, number: u64) -> Result<(), MessageError> {
    chat(&node).cast_all(&numbered(number, MESSAGE_BYTES)).await
}

/// Starts a cast at each interval, whether or not the earlier ones have returned.
async fn cast_each(node: &Cluster, numbers: Range<u64>, interval: Duration) -> Vec<Result<(), MessageError>> {
    let node = node.clone();
    let count = u32::try_from(numbers.end - numbers.start).unwrap();
    let call = move |index| cast(node.clone(), numbers.start + u64::from(index));

    let calls = at_fixed_rate(count, interval, call).await;
    calls.into_iter().map(|call| call.result).collect()
}

#[track_caller]
fn assert_all_sent(results: &[Result<(), MessageError>]) {
    let failed = results.iter().enumerate().filter(|(_, result)| result.is_err());
    assert_eq!(Vec::from_iter(failed), []);
}

/// Replica 0 broadcasts to `count` replicas, of which the one with the number `hog` hangs for a while.
async fn skip_hung_receiver(log: &Log, count: usize, hog: usize) {
    const CASTS: u64 = 700;

    let replicas = start(count).await;
    let sender = &replicas[0];
    let hog_id = replicas[hog].id();
    let hung = Listener::hung(&replicas[hog]);
    let others = (0..count).filter(|&number| number != hog);
    let healthy = Vec::from_iter(others.map(|number| Listener::prompt(&replicas[number])));

    assert_all_sent(&cast_each(sender, 0..CASTS, ms(20)).await);

    // Both sides say what is going on.
    let began = only_line(log, SKIPPING_BEGAN);
    assert_eq!(began.fields["node"], sender.id().to_string());
    assert_eq!(began.fields["member"], hog_id.to_string());
    assert_eq!(began.fields["name"], replicas[hog].config().name);
    assert_eq!(began.fields["topic"], "chat");
    assert_eq!(replicas.stats(0).await.receivers_skipped, 1);

    let stalled = only_line(log, STALLED);
    assert_eq!(stalled.fields["node"], hog_id.to_string());
    assert_eq!(stalled.fields["topic"], "chat");
    assert_eq!(stalled.number("stalled_ms") / 1000, 10);

    assert_ne!(hung.reports(), []);

    // A call that collects answers does not wait for the skipped receiver.
    let asked_at = replicas.env.now();
    let message = numbered(CASTS, MESSAGE_BYTES);
    let answers = chat(sender).broadcast(&message).await.unwrap();
    assert!(replicas.env.now() - asked_at < ms(50));
    assert_eq!(answers.len(), count);
    assert!(!answers.all_ok());
    for answer in answers {
        let expected = (answer.from == hog_id).then_some(MessageError::Full);
        assert_eq!(answer.result.err(), expected);
    }

    // The last report has to follow all messages from before the gap.
    hung.database.recover();
    replicas.env.sleep(secs(6)).await;
    let kept = hung.count() as u64;
    assert!((ROOM / 2..=ROOM).contains(&kept), "{kept}");
    hung.assert_told_before_and_after(sender);

    let ended = only_line(log, SKIPPING_ENDED);
    assert_eq!(ended.fields["member"], hog_id.to_string());
    assert_eq!(ended.fields["topic"], "chat");
    assert_eq!(ended.number("missed"), CASTS + 1 - kept);
    assert_eq!(replicas.stats(0).await.receivers_skipped, 0);

    // Everyone gets the next broadcast.
    let last = CASTS + 1;
    let message = numbered(last, MESSAGE_BYTES);
    assert!(chat(sender).broadcast(&message).await.unwrap().all_ok());
    replicas.env.sleep(secs(1)).await;

    assert_eq!(*hung.handled.borrow(), Vec::from_iter((0..kept).chain([last])));
    for listener in healthy {
        listener.assert_got(0..=last);
    }
    assert_no_line(log, REFUSED);
}

#[test]
fn hung_receiver_is_skipped() {
    run_logged(async |log| skip_hung_receiver(log, 3, 2).await);
}

#[test]
fn broadcast_that_times_out_is_reported_again_after_the_older_messages() {
    run(async {
        let replicas = start(2).await;
        let sender = &replicas[0];
        let hung = Listener::hung(&replicas[1]);

        // One broadcast at a time never fills the sender's buffer, so the receiver is not skipped.
        let others = chat(sender).without_self();
        let message = numbered(0, MESSAGE_BYTES);
        let mut queued = 0;
        while others.broadcast(&message).await.unwrap().all_ok() {
            queued += 1;
        }

        replicas.env.sleep(secs(3)).await;
        hung.database.recover();
        replicas.env.sleep(secs(6)).await;

        assert_eq!(hung.count(), queued);
        hung.assert_told_before_and_after(sender);
    });
}

#[test]
fn second_report_waits_for_the_messages_in_the_senders_buffer() {
    run(async {
        let replicas = start(2).await;
        let sender = &replicas[0];
        let hung = Listener::hung(&replicas[1]);

        // These fill the receiver's queue and its window, and a part of its buffer.
        let casts = ROOM * 3 / 4;
        let others = chat(sender).without_self();
        let message = numbered(0, MESSAGE_BYTES);
        for _ in 0..casts {
            others.cast_all(&message).await.unwrap();
        }

        let answers = others.broadcast(&message).await.unwrap();
        assert!(!answers.all_ok());

        replicas.env.sleep(secs(2)).await;
        hung.database.recover();
        replicas.env.sleep(secs(10)).await;

        assert_eq!(hung.count(), casts as usize);
        hung.assert_told_before_and_after(sender);
    });
}

#[test]
fn gap_is_reported_although_one_older_handler_never_returns() {
    run(async {
        let replicas = start(2).await;
        let sender = &replicas[0];
        Listener::prompt(sender);

        let database = Dependency::default();
        database.hang();
        let own = database.clone();
        replicas
            .env
            .spawn(chat(&replicas[1]).concurrency(4).serve(move |message, _| {
                let database = own.clone();
                async move {
                    database.call().await;
                    if number_of(&message) == 0 {
                        pending::<()>().await;
                    }
                    Ok(Bytes::new())
                }
            }));
        assert_all_sent(&cast_each(sender, 0..2 * ROOM, ms(20)).await);
        assert_eq!(replicas.stats(0).await.receivers_skipped, 1);

        let mut events = replicas[1].events();
        database.recover();
        let loss = Some(ClusterEvent::messages_lost(
            Some(sender.id()),
            Some("chat".into()),
        ));
        let mut next_loss = async || while events.next().await != loss {};
        assert!(replicas.env.timeout(secs(12), next_loss()).await.is_some());
        assert!(replicas.env.timeout(secs(30), next_loss()).await.is_none());
    });
}

#[test]
fn hung_receiver_is_skipped_for_a_replica_that_joins_later() {
    run(async {
        let replicas = start(2).await;
        let sender = &replicas[0];
        Listener::hung(&replicas[1]);
        let results = cast_each(sender, 0..2 * ROOM, ms(20)).await;
        assert_eq!(results.last(), Some(&Err(MessageError::Full)));

        let config = with_window(WINDOW_BYTES).seed(sender.local_addr().to_string());
        let newcomer = replicas.env.start(config).await.unwrap();
        let listener = Listener::prompt(&newcomer);
        newcomer.ready().await.unwrap();

        assert_all_sent(&cast_each(sender, 0..20, ms(100)).await);
        replicas.env.sleep(secs(1)).await;
        assert_eq!(*listener.handled.borrow(), Vec::from_iter(0..20));
    });
}

#[test]
fn hung_receiver_of_two_is_skipped() {
    run_logged(async |log| skip_hung_receiver(log, 2, 1).await);
}

#[test]
fn hung_sender_skips_itself() {
    run_logged(async |log| skip_hung_receiver(log, 2, 0).await);
}

/// Unlike casts, these calls expire, so the hung receiver's buffer drains and skipping starts again and again.
#[test]
fn hung_receiver_is_skipped_by_calls_that_expire() {
    const CALLS: u32 = 1500;

    run_logged(async |log| {
        let replicas = start(3).await;
        let healthy = [0, 1].map(|number| Listener::prompt(&replicas[number]));
        let hog_id = replicas[2].id();
        let hung = Listener::hung(&replicas[2]);

        let topic = chat(&replicas[0]);
        let ask = move |number| {
            let topic = topic.clone();
            async move {
                topic
                    .request_all(&numbered(u64::from(number), MESSAGE_BYTES))
                    .await
            }
        };
        for call in at_fixed_rate(CALLS, ms(10), ask).await {
            for answer in call.result.unwrap() {
                assert_eq!(answer.result.is_ok(), answer.from != hog_id, "{answer:?}");
            }
        }

        for listener in healthy {
            listener.assert_got(0..u64::from(CALLS));
        }
        assert_eq!(hung.reports(), [], "requests are no losses");
        assert_eq!(
            first_line(log, SKIPPING_BEGAN).fields["member"],
            hog_id.to_string()
        );
        assert_eq!(replicas.stats(0).await.receivers_skipped, 0);
    });
}

#[test]
fn hung_receiver_is_skipped_if_direct_messages_have_filled_its_buffer() {
    run_logged(async |log| {
        let replicas = start(3).await;
        let healthy = Listener::prompt(&replicas[1]);
        let hung = Listener::hung(&replicas[2]);
        let hog_id = replicas[2].id();

        // New messages replace those that expire.
        let topic = chat(&replicas[0]);
        let send = move |_| {
            let topic = topic.clone();
            async move { topic.send(hog_id, &filler(MESSAGE_BYTES)).await }
        };
        let direct = at_fixed_rate(1000, ms(20), send);
        replicas.env.sleep(secs(6)).await;

        assert_all_sent(&cast_each(&replicas[0], 0..10, secs(1)).await);
        assert_eq!(
            only_line(log, SKIPPING_BEGAN).fields["member"],
            hog_id.to_string()
        );

        direct.await;
        hung.database.recover();
        replicas.env.sleep(secs(5)).await;
        cast(replicas[0].clone(), 10).await.unwrap();
        replicas.env.sleep(secs(1)).await;

        healthy.assert_got(0..=10);
        assert_eq!(hung.handled.borrow().last(), Some(&10));
    });
}

#[test]
fn skipping_ends_when_the_receiver_crashes() {
    run_logged(async |log| {
        let replicas = start(3).await;
        let healthy = Listener::prompt(&replicas[1]);
        Listener::hung(&replicas[2]);

        assert_all_sent(&cast_each(&replicas[0], 0..300, ms(20)).await);
        assert_eq!(replicas.stats(0).await.receivers_skipped, 1);

        replicas.env.crash(replicas[2].id());
        assert_all_sent(&cast_each(&replicas[0], 300..400, ms(100)).await);
        replicas.env.sleep(secs(1)).await;

        assert_eq!(*healthy.handled.borrow(), Vec::from_iter(0..400));
        let senders = Vec::from_iter(healthy.reports().into_iter().map(|report| report.from));
        assert_eq!(senders, [Some(replicas[2].id())], "only the crash is a loss");
        assert_eq!(replicas.stats(0).await.receivers_skipped, 0);
        let ended = only_line(log, SKIPPING_ENDED);
        assert_eq!(ended.fields["member"], replicas[2].id().to_string());
    });
}

#[test]
fn slow_receiver_is_skipped() {
    const CASTS: u64 = 2000;

    run_logged(async |log| {
        let replicas = start(3).await;
        let healthy = [0, 1].map(|number| Listener::prompt(&replicas[number]));
        let slow = Listener::start(&replicas[2], ms(40));

        assert_all_sent(&cast_each(&replicas[0], 0..CASTS, ms(10)).await);
        replicas.env.sleep(secs(15)).await;
        for listener in healthy {
            listener.assert_got(0..CASTS);
        }

        // Each gap is given as the number of messages that were handled before it.
        let handled = slow.handled.borrow().clone();
        assert!(handled.is_sorted());
        let next = |count: usize| handled.get(count).copied().unwrap_or(CASTS);
        let gaps = Vec::from_iter((1..=handled.len()).filter(|&count| next(count) != handled[count - 1] + 1));
        assert!((2..=4).contains(&gaps.len()), "{gaps:?}");

        // A report with the topic follows the messages before each gap. It can also wait for later ones, as far
        // as they fit into the queue.
        let reports = slow.reports();
        let ends = Vec::from_iter(reports.iter().filter(|report| report.topic.is_some()));
        assert_eq!(ends.len(), gaps.len(), "{gaps:?} {reports:?}");
        for (end, &gap) in ends.iter().zip(&gaps) {
            assert!(
                (gap..gap + ROOM as usize).contains(&end.after),
                "{gaps:?} {reports:?}"
            );
        }

        let began = first_line(log, SKIPPING_BEGAN);
        assert_eq!(began.fields["member"], replicas[2].id().to_string());
        let ended = log.containing(SKIPPING_ENDED);
        let missed: u64 = ended.iter().map(|line| line.number("missed")).sum();
        assert_eq!(missed, CASTS - handled.len() as u64);
        assert_eq!(replicas.stats(0).await.receivers_skipped, 0);
        assert_no_line(log, STALLED);
    });
}

#[test]
fn task_that_awaits_each_cast_is_slowed_down_and_loses_nothing() {
    const CASTS: u64 = 4 * ROOM;
    const STEP: Duration = ms(20);

    run_logged(async |log| {
        let replicas = start(3).await;
        let listeners = [
            Listener::prompt(&replicas[0]),
            Listener::prompt(&replicas[1]),
            Listener::start(&replicas[2], STEP),
        ];

        let began = replicas.env.now();
        for number in 0..CASTS {
            cast(replicas[0].clone(), number).await.unwrap();
        }
        assert!(replicas.env.now() - began > STEP * (CASTS - ROOM) as u32);

        replicas.env.sleep(secs(5)).await;
        for listener in listeners {
            listener.assert_got(0..CASTS);
        }
        assert_no_line(log, SKIPPING_BEGAN);
    });
}

/// A member that used to keep up shows nothing about the others once it no longer takes the broadcasts.
#[test]
fn only_receiver_loses_nothing_however_the_others_stop_receiving() {
    const CASTS: u64 = 2 * ROOM;

    #[derive(Clone, Copy, Debug)]
    enum Ending {
        StopsServing,
        Leaves,
        Crashes,
    }

    for ending in [Ending::StopsServing, Ending::Leaves, Ending::Crashes] {
        run_logged(async |log| {
            let replicas = start(3).await;
            let env = &replicas.env;
            let listener = Listener::hung(&replicas[1]);
            let former = env.spawn(chat(&replicas[2]).serve(|_, _| async { Ok(Bytes::new()) }));

            // Some of these stay open at the hung receiver, so the sender remembers who has kept up.
            let before = ROOM / 2;
            assert_all_sent(&cast_each(&replicas[0], 0..before, ms(1)).await);
            env.sleep(ms(10)).await;
            match ending {
                Ending::StopsServing => former.cancel(),
                Ending::Leaves => replicas[2].shutdown().await,
                Ending::Crashes => env.crash(replicas[2].id()),
            }

            // The receiver hangs for more than half of the timeout, but recovers before any broadcast fails.
            let sender = replicas[0].clone();
            let casts = env.spawn(async move {
                for number in before..CASTS {
                    cast(sender.clone(), number).await.unwrap();
                }
            });
            env.sleep(secs(4)).await;
            listener.database.recover();

            casts.await;
            env.sleep(secs(5)).await;
            assert_eq!(*listener.handled.borrow(), Vec::from_iter(0..CASTS), "{ending:?}");
            assert_no_line(log, SKIPPING_BEGAN);
        });
    }
}

#[test]
fn burst_with_one_slower_receiver_loses_nothing() {
    const CASTS: u64 = 900;

    run_logged(async |log| {
        let replicas = start(3).await;
        let listeners = [
            Listener::prompt(&replicas[0]),
            Listener::prompt(&replicas[1]),
            Listener::start(&replicas[2], ms(5)),
        ];

        // The last casts wait for more than half of their timeout.
        let began = replicas.env.now();
        assert_all_sent(&cast_each(&replicas[0], 0..CASTS, BURST).await);
        assert!(replicas.env.now() - began > secs(3));

        replicas.env.sleep(secs(2)).await;
        for listener in listeners {
            listener.assert_got(0..CASTS);
        }
        assert_no_line(log, SKIPPING_BEGAN);
    });
}

/// Neither the sender nor a member that does not serve the topic shows that the others could be faster.
#[test]
fn burst_beyond_all_receivers_is_refused() {
    run_logged(async |log| {
        let replicas = start(4).await;
        let listeners = [
            Listener::prompt(&replicas[0]),
            Listener::start(&replicas[1], ms(20)),
            Listener::start(&replicas[2], ms(20)),
        ];

        let results = cast_each(&replicas[0], 0..700, BURST).await;
        let sent = Vec::from_iter((0..700).filter(|&number| results[number as usize].is_ok()));
        assert!((ROOM as usize..600).contains(&sent.len()), "{}", sent.len());
        for error in results.into_iter().filter_map(Result::err) {
            assert_eq!(error, MessageError::Full);
        }

        replicas.env.sleep(secs(5)).await;
        for listener in listeners {
            listener.assert_got(sent.clone());
        }
        assert_eq!(first_line(log, REFUSED).fields["topic"], "chat");
        assert_no_line(log, SKIPPING_BEGAN);
    });
}

#[test]
fn broadcast_is_refused_while_all_receivers_hang() {
    run_logged(async |log| {
        let replicas = start(3).await;
        let sender = &replicas[0];
        let listeners = [0, 1].map(|number| Listener::hung(&replicas[number]));

        let mut sent = 0;
        let error = loop {
            assert!(sent <= ROOM);
            match cast(sender.clone(), sent).await {
                Ok(()) => sent += 1,
                Err(error) => break error,
            }
            replicas.env.sleep(ms(1)).await;
        };
        assert_eq!(error, MessageError::Full);

        let warning = only_line(log, REFUSED);
        assert_eq!(warning.fields["topic"], "chat");
        let mut full = [0, 1].map(|number| replicas[number].id());
        full.sort();
        assert_eq!(warning.fields["full"], format!("{},{}", full[0], full[1]));

        // The refused message has reached nobody, so it can be sent again.
        for listener in &listeners {
            listener.database.recover();
        }
        cast(sender.clone(), sent).await.unwrap();
        replicas.env.sleep(secs(5)).await;

        for listener in listeners {
            listener.assert_got(0..=sent);
        }
        assert_no_line(log, SKIPPING_BEGAN);
    });
}
