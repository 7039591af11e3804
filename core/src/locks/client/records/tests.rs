//! Tests of the transfer of records to a group.

use super::*;
use crate::base::{NodeId, RaftId, WallTime};
use crate::locks::client::RESEND_AFTER;
use crate::locks::limits::MAX_BATCH_BYTES;
use crate::wire::Wire as _;
use alloc::vec::Vec;

const NOW: Instant = Instant::ZERO;

fn group(attempt: u64) -> GroupId {
    let creator = RaftId::first(NodeId::from_bytes([1; 16]));
    GroupId { creator, attempt }
}

fn finish(records: &mut Records, job: usize, due: u64) {
    let run = RunReport {
        key: Key::new(&alloc::format!("job {job}")).unwrap(),
        record: RunRecord {
            until: WallTime::from_unix_micros(due),
            ..RunRecord::default()
        },
    };
    records.finish(NOW, &run);
}

fn with_jobs(jobs: usize) -> Records {
    let mut records = Records::default();
    records.set_room(1 << 20);
    (0..jobs).for_each(|job| finish(&mut records, job, 1));
    records
}

fn send(records: &mut Records, now: Instant) -> Option<RunCall> {
    let mut out = Actions::default();
    records.send_due(now, &mut out);
    match out.calls.pop()? {
        LockCall::Run(call) => Some(call),
        call => panic!("{call:?}"),
    }
}

/// Acknowledges each batch. Returns the number of records in all of them, and the call that follows.
fn transfer(records: &mut Records, group: GroupId) -> (usize, Option<RunCall>) {
    let mut keys = Vec::new();
    loop {
        match send(records, NOW) {
            Some(RunCall::Record { number, batch }) => {
                assert!(batch.wire_len() <= MAX_BATCH_BYTES);
                keys.extend(batch.records);
                records.acknowledge(NOW, group, number);
            }
            call => return (keys.len(), call),
        }
    }
}

#[test]
fn each_group_gets_all_records_before_the_end_is_reported() {
    let mut records = with_jobs(100);
    assert_eq!(send(&mut records, NOW), None);
    records.set_target(NOW, Some(group(1)), false);
    assert_eq!(transfer(&mut records, group(1)), (100, None));
    // An election does not repeat the transfer.
    records.set_target(NOW, None, false);
    records.set_target(NOW, Some(group(1)), true);
    assert_eq!(
        transfer(&mut records, group(1)),
        (0, Some(RunCall::HandedOver { known_since: None }))
    );
    records.set_target(NOW, Some(group(2)), true);
    assert_eq!(
        transfer(&mut records, group(2)),
        (100, Some(RunCall::HandedOver { known_since: None }))
    );
}

#[test]
fn batch_is_repeated_until_its_group_acknowledges_it() {
    let mut records = with_jobs(1);
    records.set_target(NOW, Some(group(1)), true);
    let first = send(&mut records, NOW);
    assert!(matches!(first, Some(RunCall::Record { number: 1, .. })));
    records.acknowledge(NOW, group(2), 1);
    records.acknowledge(NOW, group(1), 0);
    assert_eq!(send(&mut records, NOW), None);
    assert_eq!(send(&mut records, NOW + RESEND_AFTER), first);
}

#[test]
fn record_stays_pending_when_a_later_run_finishes_meanwhile() {
    let mut records = with_jobs(1);
    records.set_target(NOW, Some(group(1)), false);
    send(&mut records, NOW);
    finish(&mut records, 0, 2);
    records.acknowledge(NOW, group(1), 1);
    assert_eq!(transfer(&mut records, group(1)), (1, None));
}
