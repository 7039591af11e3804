//! Makes the node's calls to its witness, one at a time.

use super::Node;
use crate::concurrent::CatchPanic;
use quorate_core::{Instant, WitnessAnswer, WitnessCall, WitnessCallId};
use quorate_witness::{AnyWitness, Witness as _};
use std::net::SocketAddr;
use std::task::{Context, Poll};

/// A call to the witness that has not been answered yet.
struct InFlight {
    id: WitnessCallId,
    future: CatchPanic<WitnessAnswer>,
}

/// Passes a node's calls to its witness. There is no timeout here, because the node itself gives up on a slow
/// call.
pub(super) struct WitnessCaller {
    witness: AnyWitness,
    /// The address that the node's socket is bound to.
    bound: SocketAddr,
    in_flight: Option<InFlight>,
}

impl WitnessCaller {
    pub(super) const fn new(witness: AnyWitness, bound: SocketAddr) -> Self {
        Self {
            witness,
            bound,
            in_flight: None,
        }
    }

    /// Starts the call that the node requests, and passes an answer to the node. Returns whether there was an
    /// answer.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, now: impl Fn() -> Instant, node: &mut Node) -> bool {
        // A new call replaces the one in flight.
        if let Some((id, call)) = node.poll_witness() {
            let future = CatchPanic::new(|| Box::pin(call_witness(self.witness.clone(), call)));
            self.in_flight = Some(InFlight { id, future });
        }

        let Some(InFlight { id, future }) = &mut self.in_flight else {
            return false;
        };
        let Poll::Ready(answer) = future.poll(cx) else {
            return false;
        };
        let answer =
            answer.unwrap_or_else(|panic| WitnessAnswer::Failed(format!("client panicked: {panic}")));

        // Every write follows an answer, so refreshing the addresses here keeps them current in each write.
        node.set_local_addrs(&reachable_addrs(self.bound, &self.witness));

        // SAFETY (takeover): the wait for another group's leases counts from this time. A time from before
        // the poll could be earlier than the record, if the process was stopped in between.
        node.handle_witness(now(), *id, answer);
        self.in_flight = None;
        true
    }
}

/// Returns the addresses at which other machines may reach the socket, the likeliest first.
#[cfg_attr(not(feature = "os"), expect(unused_variables))]
fn reachable_addrs(bound: SocketAddr, witness: &AnyWitness) -> Vec<SocketAddr> {
    if !bound.ip().is_unspecified() {
        return [bound].into();
    }

    #[cfg(feature = "os")]
    let ips = {
        let server = crate::concurrent::catch_panic(|| witness.server());
        crate::os::local_ips(bound.ip(), server.unwrap_or(None))
    };
    #[cfg(not(feature = "os"))]
    let ips = [];
    ips.into_iter()
        .map(|ip| SocketAddr::new(ip, bound.port()))
        .collect()
}

async fn call_witness(witness: AnyWitness, call: WitnessCall) -> WitnessAnswer {
    let result = match call {
        WitnessCall::Read => witness.read().await.map(WitnessAnswer::Read),
        WitnessCall::Check => witness.check().await.map(|()| WitnessAnswer::Checked),
        WitnessCall::Swap { old, new } => witness
            .swap(old.as_deref(), &new)
            .await
            .map(WitnessAnswer::Swapped),
    };
    result.unwrap_or_else(|error| WitnessAnswer::Failed(error.to_string()))
}
