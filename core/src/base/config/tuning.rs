//! Settings for experts.

#[cfg(feature = "std")]
use super::env;
use super::{ms, secs};
use crate::base::Duration;

macro_rules! tuning {
    (
        public { $($(#[doc = $doc:literal])+ $field:ident: $name:ident $(<$of:ident>)? = $default:expr,)+ }
        internal { $($(#[doc = $about:literal])+ $internal:ident: $ty:ty = $value:expr,)+ }
    ) => {
        /// Timers of the protocol, and limits of its queues and tables.
        ///
        /// The defaults suit one data centre. [`Config::local`](super::Config::local) and
        /// [`Config::wan`](super::Config::wan) set the timers for other networks, and
        /// [`Config::tune`](super::Config::tune) changes single values. Each field has an environment variable of its
        /// name, such as `QUORATE_ELECTION_TIMEOUT`.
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
        /// Interval between heartbeats of direct partners: the 24 voters with the lowest ids. Also the interval at which
        /// SWIM probes other members. 50 ms to 10 s. Default 500 ms.
        heartbeat_interval: Duration = ms(500),
        /// Silence after which a direct partner is suspected. At least twice `heartbeat_interval`, and below
        /// `heartbeat_timeout`. Default 1.5 s.
        suspect_timeout: Duration = ms(1500),
        /// Silence after which a direct partner counts as failed. 150 ms to 10 min, and above `suspect_timeout`.
        /// Default 3 s.
        heartbeat_timeout: Duration = ms(3000),
        /// Interval at which seed names are resolved again, 1 s to 1 day. A node without members starts with 1 s and
        /// doubles the interval up to this value. `None` turns it off. Default 30 s.
        refresh_interval: Option<Duration> = Some(secs(30)),
        /// Interval between heartbeats of a coordinator to its followers, and of a bootstrap candidate to its voters. 5 ms to
        /// 10 s. Default 75 ms.
        ///
        /// While all followers answer each heartbeat, the interval is up to three times as long. At least half of
        /// `election_timeout`, and at least 250 ms, then remain to repeat a lost one.
        consensus_heartbeat: Duration = ms(75),
        /// Silence of the coordinator after which a voter starts an election. The actual timeout is random,
        /// between one and two times this value. At least four times `consensus_heartbeat`, at most 1 min.
        /// Default 500 ms.
        election_timeout: Duration = ms(500),
        /// Maximum time that a leaving node stays while its group needs its vote or its records of planned runs, while
        /// another node replaces it as the coordinator, or while the last coordinator releases the witness. 0 to 10 min. It
        /// begins when all locks of the node are released. Default 10 s.
        leave_wait: Duration = secs(10),
        /// Maximum number of received messages that wait for the handler of one topic, 1 to 65,536. Beyond it, senders
        /// wait. Requests do not count. Default 256.
        message_queue_size: usize = 256,
        /// Maximum number of message bytes in flight to one peer. Also the maximum number of received bytes of one peer
        /// that wait for the application. At least `max_message_size`, at most 64 MiB. Default 1 MiB.
        window_bytes: usize = 1 << 20,
        /// Maximum number of other members, 2 to 65,536. More processes are refused. Default 4,096.
        max_members: usize = 4096,
    }

    // Only the simulator and the tests of quorate change these values. They are not a part of the API.
    internal {
        /// Time that a SWIM probe waits for an answer before other members probe the same target. 10 ms to
        /// 10 s; the node lowers it to `heartbeat_interval`. Default 200 ms.
        probe_timeout: Duration = ms(200),
        /// Interval between gossip rounds while there is news, 20 ms to 10 s. Default 200 ms.
        gossip_interval: Duration = ms(200),
        /// Number of peers that receive the news in each gossip round, 1 to 16. Default 3.
        gossip_fanout: u8 = 3,
        /// Interval at which one failed member and one seed address without a live member are dialled again, 100 ms to
        /// 10 min. Default 10 s.
        heal_interval: Duration = secs(10),
        /// How long a departed process is remembered, 20 s to 18 h, and at least six times `heartbeat_timeout`. Until
        /// then, old gossip cannot make it a member again. Default 1 h.
        ///
        /// A node that receives no answer from any member for a quarter of this time removes all members and joins again.
        /// Its own records could be older than the memory of the others.
        tombstone_timeout: Duration = secs(3600),
        /// Maximum time that a leaving node waits for acknowledgements of its LEAVE, 0 to 10 s. Default 500 ms.
        leave_timeout: Duration = ms(500),
        /// Time after the start in which a node only looks for an existing group. Later it takes part in the bootstrap of
        /// a new one. 200 ms to 1 min. Default 200 ms.
        bootstrap_delay: Duration = ms(200),
        /// Time that a bootstrap candidate with enough votes waits for the remaining voters, 0 to 1 min. Default 3 s.
        bootstrap_wait: Duration = secs(3),
        /// Maximum number of messages in flight to one peer, and of unread messages of one peer, 1 to 1,024. Default 256.
        window_messages: usize = 256,
        /// Maximum number of peers with a session, 64 to 65,536. For a new peer beyond it, the least recently used
        /// session is closed. The minimum leaves room for up to 23 direct partners, which exchange heartbeats all the
        /// time. Default 1,024.
        max_sessions: usize = 1024,
        /// Maximum number of incomplete handshakes that peers have started, 8 to 4,096. More ones are dropped.
        /// Default 256.
        max_half_open: usize = 256,
        /// Maximum number of incomplete handshakes that this node has started, 1 to 1,024. Default 32.
        max_dials: usize = 32,
        /// Maximum number of handshakes that this node starts per second, 1 to 10,000. Default 100.
        dials_per_second: u32 = 100,
        /// Number of handshake openings per second above which this node drops replayed openings, 1 to 1,000,000, for all
        /// sources together. New openings are always answered. Default 20,000.
        challenges_per_second: u32 = 20_000,
        /// Maximum number of addresses that wait to be dialled, and of seed addresses, 8 to 65,536. Default 1,024.
        max_candidates: usize = 1024,
        /// Maximum number of departed processes that are remembered, 16 to 65,536. Beyond it, the oldest is forgotten
        /// before `tombstone_timeout`. Default 4,096.
        max_tombstones: usize = 4096,
        /// Maximum number of bytes of protocol frames that wait for one peer, 4 KiB to 16 MiB. More frames are dropped
        /// and counted. Default 1 MiB, which has room for the largest calls of all open lock requests of a node.
        outbox_bytes: usize = 1 << 20,
        /// Number of entries above which a voter replaces its log by a snapshot, 64 to 65,536. Up to half as many entries
        /// stay for voters that lag. Default 4,096, so more entries stay than a group decides in a round trip.
        ///
        /// The log may always have as many entries as the table has locks. A value below 1,024 also limits the entries that
        /// wait for a quorum: the coordinator drops more calls, and their clients repeat them.
        log_entries: usize = 4096,
    }
}
