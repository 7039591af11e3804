//! Messages arrive whole and at most once, or the receiver is notified that one was lost.

use super::*;

#[test]
fn request_runs_once_when_session_opens_again() {
    let mut net = Net::new(2);
    net.request(0, 1, 1, named(1), ms(5000));
    net.run(ms(100));
    for (at, other) in [(0, 1), (1, 0)] {
        net.act(at, |m, cx| m.link_up(cx, id(other)));
    }
    net.send(0, 2, 1, named(2), ms(5000));
    net.run(ms(1000));
    assert_eq!(net.payloads(1), [named(1), named(2)]);
}

#[test]
fn message_arrives_whole_when_last_fragment_is_full() {
    let mut net = Net::new(2);
    let payload = pattern(2 * MAX_FRAGMENT - TOPIC.len(), 1);
    net.send(0, 1, 1, payload.clone(), ms(1000));
    net.run(ms(1000));
    assert_eq!(net.payloads(1), [payload]);
}

#[test]
fn receiver_is_notified_when_message_expires() {
    let mut net = Net::new(2);
    net.filter = Some(Box::new(|_, kind, _| kind != kind::DATA));
    net.send(0, 1, 1, named(1), ms(300));
    net.run(ms(1000));
    assert_eq!(
        net.peers[1].events,
        [Event::Cluster(ClusterEvent::MessagesLost {
            from: id(0),
            topic: None
        })]
    );
}
