//! Tests of the checker of progress. Each shows it a query that the node has never received.

use crate::checkers::testing::{A, B, C, cluster, secs};
use crate::fault::{Delay, FaultKind, HostSet};
use crate::observe::{Command, SimEvent};
use crate::sim::Sim;
use quorate_core::{Duration, LockFilter};

/// Returns the message of the violation within three seconds, if there is one.
fn stuck_query(fault: Option<FaultKind>) -> Option<String> {
    let mut sim: Sim = cluster();
    if let Some(fault) = fault {
        sim.inject(fault, secs(60));
        sim.run_for(secs(5));
    }
    let mut followers = [A, B, C]
        .into_iter()
        .filter(|&node| sim.node_of(node).replica().leadership().is_none());
    let (node, other) = (followers.next().unwrap(), followers.next().unwrap());
    let result = sim.with(other, |cx| cx.list_locks(LockFilter::new(), None));
    let command = &Command::ListLocks {
        filter: LockFilter::new(),
        after: None,
        result,
    };
    sim.notify(&SimEvent::Command { node, command });
    match fault {
        Some(_) => sim.run_for(secs(3)),
        None => sim.run_quietly(secs(3)),
    }
    let violation = sim.violations().first()?;
    assert_eq!(violation.source, "progress", "{violation}");
    Some(violation.message.clone())
}

#[test]
fn slow_operation_is_reported_when_the_network_is_quiet() {
    assert!(stuck_query(None).unwrap().contains("on a quiet network"));
}

#[test]
fn silent_operation_is_reported_when_the_network_is_slow() {
    let (from, to, delay) = (
        HostSet::ALL,
        HostSet::ALL,
        Delay::Constant(Duration::from_millis(5)),
    );
    let message = stuck_query(Some(FaultKind::Delay { from, to, delay })).unwrap();
    assert!(message.contains("no longer sends"), "{message}");
}

#[test]
fn silent_operation_is_excused_when_there_is_no_leader() {
    let (from, to) = (HostSet::ALL, HostSet::ALL);
    assert_eq!(stuck_query(Some(FaultKind::OneWay { from, to })), None);
}
