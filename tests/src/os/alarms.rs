//! Alarms on a node that runs on its own thread.

use crate::TIMEOUT;
use quorate::{Alarm, Bytes, Config, Locks};
use std::future::pending;
use std::sync::mpsc;
use std::thread;

#[test]
fn alarms_return_when_the_node_closes_in_the_middle_of_a_query() {
    let (sender, returned) = mpsc::sync_channel(1);

    // The loop gets its own thread, so that the test fails even if it never yields.
    thread::spawn(move || {
        let config = Config::default().locks(Locks::alone());
        let cluster = smol::block_on(quorate::smol::start(config)).unwrap();
        let entities = cluster.byte_topic("clocks").entities();

        let alarms = entities.alarms(&Bytes::new(), |_| {
            smol::block_on(async {
                cluster.shutdown().await;
                cluster.closed().await.unwrap();
            });
            pending::<Result<Vec<Alarm>, String>>()
        });
        sender.send(smol::block_on(alarms)).unwrap();
    });

    assert_eq!(returned.recv_timeout(TIMEOUT), Ok(Ok(())));
}
