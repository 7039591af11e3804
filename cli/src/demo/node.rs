//! A node of the demo: it reports its events, answers requests, and takes locks.

use super::log::Log;
use anyhow::Context as _;
use core::time::Duration;
use quorate::{Cluster, ClusterEvent, LeaveReason, LockGuard};
use std::sync::Arc;
use std::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) name: &'static str,
    pub(super) cluster: Cluster,
    pub(super) log: Arc<Log>,
}

/// A lock that a node holds.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) node: Node,
    pub(super) guard: LockGuard,
    pub(super) since: Instant,
}

/// The time from the grant of a lock to its release, or to the end of its lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) node: &'static str,
    pub(super) token: u64,
    pub(super) since: Instant,
    pub(super) until: Instant,
}

impl Node {
    pub(super) fn say(&self, text: impl Into<String>) -> anyhow::Result<()> {
        self.log.say(self.name, text.into())
    }

    /// Waits for a lock.
    pub(super) async fn acquire(self, key: &str, ttl: Duration) -> anyhow::Result<Held> {
        self.say(format!("waits for the lock {key:?}"))?;
        let guard = self.cluster.lock(key).ttl(ttl).acquire().await?;
        let since = Instant::now();
        self.say(format!("holds {key:?} with token {}", guard.token()))?;
        let node = self;
        Ok(Held { node, guard, since })
    }

    /// Reports the events that the demo shows.
    pub(super) async fn report(self) -> anyhow::Result<()> {
        let mut events = self.cluster.events();
        while let Some(event) = events.next().await {
            match event {
                ClusterEvent::MemberJoined(member) => {
                    self.say(format!("reports that {} has joined", self.log.name(member.id)))?;
                }
                ClusterEvent::MemberLeft { member, reason } => {
                    let left = reason == LeaveReason::Left;
                    let verb = if left { "left" } else { "failed" };
                    self.say(format!("reports that {} has {verb}", self.log.name(member.id)))?;
                }
                ClusterEvent::QuorumChanged { has_quorum, present } => {
                    let verb = if has_quorum { "has a" } else { "has lost the" };
                    self.say(format!("{verb} quorum: {present} of 3 nodes are present"))?;
                }
                ClusterEvent::LeaderChanged { leader, term, .. } if leader == Some(self.cluster.id()) => {
                    self.say(format!("is the leader in term {term}"))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Answers requests with the length of an imaginary queue.
    pub(super) async fn serve(self) -> anyhow::Result<()> {
        let mut messages = self.cluster.messages();
        while let Some(message) = messages.next().await {
            let text = String::from_utf8_lossy(&message.payload);
            self.say(format!("receives {text:?} from {}", self.log.name(message.from)))?;
            if message.is_request() {
                // The caller sees it if the reply fails.
                let _ = message.reply("0 jobs wait").await;
            }
        }
        Ok(())
    }
}

impl Held {
    pub(super) fn turn(&self, until: Instant) -> Turn {
        Turn {
            node: self.node.name,
            token: self.guard.token(),
            since: self.since,
            until,
        }
    }

    pub(super) async fn release(self) -> anyhow::Result<Turn> {
        let (name, key) = (self.node.name, self.guard.key());
        self.node.say(format!("releases {key:?}"))?;
        let turn = self.turn(Instant::now());
        let released = self.guard.release().await;
        released.with_context(|| format!("{name} had lost the lock"))?;
        Ok(turn)
    }
}
