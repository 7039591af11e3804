//! The open call to the witness.

use super::Node;
use quorate_core::{Instant, WitnessAnswer, WitnessCall, WitnessCallId};
use quorate_witness::{AnyWitness, Witness as _};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

type Answer = Pin<Box<dyn Future<Output = WitnessAnswer> + Send>>;

/// Passes the calls of a node to its witness. The node gives up a call that takes too long.
pub(super) struct WitnessCaller {
    witness: AnyWitness,
    /// The address that the socket of the node is bound to.
    bound: SocketAddr,
    open: Option<(WitnessCallId, Answer)>,
}

impl WitnessCaller {
    pub(super) const fn new(witness: AnyWitness, bound: SocketAddr) -> Self {
        Self {
            witness,
            bound,
            open: None,
        }
    }

    /// Starts the call that the node requests, and passes an answer to the node. Returns whether there was an answer.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, now: impl Fn() -> Instant, node: &mut Node) -> bool {
        if let Some((id, call)) = node.poll_witness() {
            self.open = Some((id, Box::pin(answer(self.witness.clone(), call))));
        }
        let Some((id, future)) = &mut self.open else {
            return false;
        };
        let Poll::Ready(answer) = future.as_mut().poll(cx) else {
            return false;
        };
        // Each write follows an answer, so it has the present addresses of this machine.
        node.set_local_addrs(&reachable_addrs(self.bound, &self.witness));
        // SAFETY (takeover): the wait for the leases of another group counts from this time. A time from before the
        // poll could be earlier than the record, if the process was stopped in between.
        node.handle_witness(now(), *id, answer);
        self.open = None;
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
    let ips = crate::os::local_ips(bound.ip(), witness.server());
    #[cfg(not(feature = "os"))]
    let ips = [];
    ips.into_iter()
        .map(|ip| SocketAddr::new(ip, bound.port()))
        .collect()
}

async fn answer(witness: AnyWitness, call: WitnessCall) -> WitnessAnswer {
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
