//! The list of members, and what this node tells them about itself.

use crate::cluster::Cluster;
use crate::events::Events;
use bytes::Bytes;
use futures_core::Stream;
use quorate_core::internal::check_metadata;
use quorate_core::{ClusterEvent, ConfigError, Member, MemberState, NodeId};
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};

impl Cluster {
    /// Returns the other members, ordered by id.
    ///
    /// A change appears here before [`Cluster::events`] reports it. The list no longer changes once the node has
    /// left.
    pub fn members(&self) -> Vec<Member> {
        self.handle.shared.view().members.values().cloned().collect()
    }

    /// Returns the other member with this id.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.handle.shared.view().members.get(&id).cloned()
    }

    /// Returns a stream that yields the other members: at once, and then after each change.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use quorate_driver as quorate;
    /// # async fn example(cluster: quorate::Cluster) {
    /// use quorate::status::MemberState;
    ///
    /// let mut watch = cluster.watch_members();
    /// while let Some(mut members) = watch.next().await {
    ///     members.retain(|member| member.state == MemberState::Alive && !member.leaving);
    ///     println!("{} peers can take requests", members.len());
    /// }
    /// # }
    /// ```
    pub fn watch_members(&self) -> MemberWatch {
        MemberWatch {
            events: self.events().without_initial_joins(),
            has_changed: true,
        }
    }

    /// Returns this node's current metadata.
    pub fn metadata(&self) -> Bytes {
        self.handle.shared.metadata()
    }

    /// Replaces this node's [metadata](crate::Config#structfield.metadata), which the other members find in
    /// [`Member::metadata`].
    ///
    /// The latest value reaches every member, even one that joins later or is partitioned now. Call this as often as
    /// you like: the node publishes at most one value per `gossip_interval` (200 ms), and skips the others. A
    /// member never goes back to an older value, unless it has removed this node in between.
    ///
    /// # Errors
    /// [`ConfigError`] if the value is longer than 512 bytes. The previous one then stays in effect.
    pub fn set_metadata(&self, metadata: impl Into<Vec<u8>>) -> Result<(), ConfigError> {
        let metadata = metadata.into();
        check_metadata(&metadata)?;
        self.handle.shared.set_metadata(metadata.into());
        Ok(())
    }

    /// Returns the name of this node or of a member, unless it has none.
    pub(crate) fn member_name(&self, id: NodeId) -> Option<String> {
        let name = if id == self.id() {
            self.config().name.clone()
        } else {
            self.handle.shared.view().members.get(&id)?.name.clone()
        };
        (!name.is_empty()).then_some(name)
    }

    /// Returns whether `id` is this node, or a member that is not suspected.
    pub(crate) fn is_alive(&self, id: NodeId) -> bool {
        if id == self.id() {
            return true;
        }

        let view = self.handle.shared.view();
        view.members
            .get(&id)
            .is_some_and(|member| member.state == MemberState::Alive)
    }
}

/// A stream of the other members, ordered by id. See [`Cluster::watch_members`].
///
/// It yields when a member joins or departs, is suspected or answers again, begins to leave, or changes its metadata
/// or address. Changes since the last item are reported as one, so a slow reader never falls behind. An item can equal
/// the previous one.
///
/// The stream ends when the node has left the cluster. It is a [handle](Cluster) that keeps the node running.
#[derive(Debug)]
pub struct MemberWatch {
    events: Events,
    has_changed: bool,
}

impl MemberWatch {
    /// Waits until the members have changed since the last item, and returns them. Returns `None` once the stream has
    /// ended.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future loses no change.
    pub async fn next(&mut self) -> Option<Vec<Member>> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for MemberWatch {
    type Item = Vec<Member>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Vec<Member>>> {
        let without_change = loop {
            match Pin::new(&mut self.events).poll_next(cx) {
                Poll::Ready(Some(event)) => self.has_changed |= may_change_members(&event),
                Poll::Ready(None) => break Poll::Ready(None),
                Poll::Pending => break Poll::Pending,
            }
        };
        if !mem::take(&mut self.has_changed) {
            return without_change;
        }

        let view = self.events.handle.shared.view();
        Poll::Ready(Some(view.members.values().cloned().collect()))
    }
}

const fn may_change_members(event: &ClusterEvent) -> bool {
    matches!(
        event,
        ClusterEvent::MemberJoined(_)
            | ClusterEvent::MemberUpdated(_)
            | ClusterEvent::MemberLeft { .. }
            | ClusterEvent::Lagged(_)
    )
}
