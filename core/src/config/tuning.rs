//! Advanced settings.

#[cfg(feature = "std")]
use super::env;
use super::{ms, secs};
use crate::base::Duration;

/// How long after startup a node only looks for an existing cluster, before it helps to form a new one.
pub const BOOTSTRAP_DELAY: Duration = ms(200);

macro_rules! tuning {
    (
        public { $($(#[doc = $doc:literal])+ $field:ident: $name:ident $(<$of:ident>)? = $default:expr,)+ }
        internal { $($(#[doc = $about:literal])+ $internal:ident: $ty:ty = $value:expr,)+ }
    ) => {
        /// The protocol's timers, and the limits on its queues and tables.
        ///
        /// The defaults suit a single data centre. [`Config::fast_timings`](super::Config::fast_timings) and
        /// [`Config::wan_timings`](super::Config::wan_timings) adjust the timers for other networks, and
        /// [`Config::tune`](super::Config::tune) changes individual values. Each field has an environment
        /// variable named after it, such as `QUORATE_ELECTION_TIMEOUT`.
        #[derive(Clone, Debug)]
        #[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(default, deny_unknown_fields))]
        #[non_exhaustive]
        pub struct Tuning {
            $($(#[doc = $doc])+ #[cfg_attr(feature = "serde", serde(deserialize_with = "super::file::setting"))]
            pub $field: $name $(<$of>)?,)+
            $($(#[doc = $about])+ #[doc(hidden)] #[cfg_attr(feature = "serde", serde(skip))]
            pub $internal: $ty,)+
        }

        impl Default for Tuning {
            fn default() -> Self {
                Self { $($field: $default,)+ $($internal: $value,)+ }
            }
        }

        impl Tuning {
            $(setter!($field $name $(<$of>)?);)+
            $(#[doc(hidden)] #[must_use] pub const fn $internal(mut self, value: $ty) -> Self {
                self.$internal = value;
                self
            })+

            #[cfg(feature = "std")]
            pub(super) fn read_variables(&mut self, variables: &mut env::Variables) {
                $(variables.read(stringify!($field), env::variable!($field), &mut self.$field);)+
            }
        }
    };
}

tuning! {
    public {
        /// Interval between heartbeats, 50 ms to 10 s. Default 500 ms.
        ///
        /// The 24 voters with the lowest ids are *direct partners*, and exchange heartbeats with each other.
        /// SWIM probes the other members at the same interval.
        heartbeat_interval: Duration = ms(500),
        /// How long a direct partner may stay silent before it is suspected. At least twice
        /// `heartbeat_interval`, and less than `heartbeat_timeout`. Default 1.5 s.
        suspect_timeout: Duration = ms(1500),
        /// How long a direct partner may stay silent before it is declared failed. 150 ms to 10 min, and more
        /// than `suspect_timeout`. Default 3 s.
        heartbeat_timeout: Duration = ms(3000),
        /// How often seed names are resolved again, 1 s to 1 day. A node without members starts at 1 s and
        /// backs off exponentially to this value. A fixed voter resolves them every second while they keep
        /// it from forming a cluster, and until ten answers have confirmed that an address is gone.
        /// `None` disables all other refreshing. Default 30 s.
        refresh_interval: Option<Duration> = Some(secs(30)),
        /// Interval between heartbeats from a coordinator to its followers, and from a bootstrap candidate to
        /// its voters. 5 ms to 10 s. Default 75 ms.
        ///
        /// As long as all followers answer every heartbeat, the interval grows to at most three times this
        /// value. It always leaves enough time to resend a lost heartbeat: half of `election_timeout`, and no
        /// less than 250 ms.
        consensus_heartbeat: Duration = ms(75),
        /// How long the coordinator may stay silent before a voter starts an election. The actual timeout is
        /// randomized between one and two times this value. At least four times `consensus_heartbeat`, at
        /// most 1 min. Default 500 ms.
        election_timeout: Duration = ms(500),
        /// Maximum time that a node delays its shutdown after it has released all its locks, 0 to 10 min.
        /// Default 10 s.
        ///
        /// A node stays while the cluster still needs its vote or its job records, while it hands over the
        /// coordinator role, or while it releases the witness as the last coordinator.
        leave_wait: Duration = secs(10),
        /// Maximum number of received messages queued for one topic's handler, 1 to 65,536. When the queue is
        /// full, senders wait. Requests do not count. Default 256.
        message_queue_size: usize = 256,
        /// Maximum number of message bytes in flight to one peer. This also limits the bytes from one peer
        /// that are waiting for the application. At least `max_message_size`, at most 64 MiB. Default 1 MiB.
        window_bytes: usize = 1 << 20,
        /// Maximum number of other members, 2 to 65,536. Further processes are rejected. Default 4,096.
        max_members: usize = 4096,
    }

    // Only quorate's simulator and tests change these values. They are not part of the API.
    internal {
        /// How long a SWIM probe and its repeat wait for an answer before other members probe the same target. 10 ms
        /// to 10 s, capped at `heartbeat_interval`. Default 200 ms.
        probe_timeout: Duration = ms(200),
        /// Interval between gossip rounds while there is news, 20 ms to 10 s. Default 200 ms.
        gossip_interval: Duration = ms(200),
        /// How often the node redials one failed member and one seed address without a live member, 100 ms to
        /// 10 min. Default 10 s.
        heal_interval: Duration = secs(10),
        /// How long a departed process is remembered, 20 s to 18 h, and at least six times
        /// `heartbeat_timeout`. Until then, old gossip cannot make it a member again. Default 1 h.
        ///
        /// A node that gets no answer from any member for a quarter of this time drops all its members and
        /// rejoins, because its own records could be older than anything the others remember.
        tombstone_timeout: Duration = secs(3600),
        /// How long a leaving node waits for its LEAVE to be acknowledged, 0 to 10 s. Default 500 ms.
        leave_timeout: Duration = ms(500),
        /// How long a bootstrap candidate with enough votes waits for the remaining voters, 0 to 1 min.
        /// Default 3 s.
        bootstrap_wait: Duration = secs(3),
        /// Maximum number of messages in flight to one peer, and of unread messages from one peer, 1 to
        /// 1,024. Default 256.
        window_messages: usize = 256,
        /// Maximum number of peers with a session, 64 to 65,536. At the limit, a new peer evicts the least
        /// recently used session. The minimum leaves room for up to 23 direct partners, which exchange
        /// heartbeats continuously. Default 1,024.
        max_sessions: usize = 1024,
        /// Maximum number of incoming handshakes in progress, 8 to 4,096. Further ones are dropped. Default
        /// 256.
        max_half_open: usize = 256,
        /// Maximum number of outgoing handshakes in progress, 1 to 1,024. Default 32.
        max_dials: usize = 32,
        /// Maximum number of handshakes that this node starts per second, 1 to 10,000. Default 100.
        dials_per_second: u32 = 100,
        /// Rate of handshake openings per second, across all sources, above which this node drops replayed
        /// openings. New openings are always answered. 1 to 1,000,000. Default 20,000.
        challenges_per_second: u32 = 20_000,
        /// Maximum number of addresses waiting to be dialled, and of seed addresses, 8 to 65,536. Default
        /// 1,024.
        max_candidates: usize = 1024,
        /// Maximum number of departed processes to remember, 16 to 65,536. At the limit, the oldest is
        /// forgotten before `tombstone_timeout` has passed. Default 4,096.
        max_tombstones: usize = 4096,
        /// Maximum size of the protocol frames queued for one peer, 4 KiB to 16 MiB. Further frames are
        /// dropped and counted. Default 1 MiB, which fits the largest calls for all of a node's in-flight
        /// lock requests.
        outbox_bytes: usize = 1 << 20,
        /// Log length above which a voter compacts its log into a snapshot, 64 to 65,536. Up to half as many
        /// entries are kept for lagging voters. Default 4,096, which keeps more entries than the voters
        /// commit in a round trip.
        ///
        /// The log may always hold as many entries as the table has locks. A value below 1,024 also limits
        /// the entries waiting for a quorum: the coordinator drops further calls, and their clients retry
        /// them.
        log_entries: usize = 4096,
    }
}
