//! A node's settings: all limits and intervals in one place.

mod characters;
#[cfg(feature = "std")]
mod env;
#[cfg(feature = "serde")]
mod file;
mod key;
mod locks;
mod seed;
#[cfg(test)]
mod tests;
#[cfg(any(feature = "std", feature = "serde"))]
mod text;
mod validate;
mod witness;

use crate::base::Duration;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::fmt::{self, Display};
use core::net::SocketAddr;
use core::ops::RangeInclusive;

pub use key::{KeyError, KeyId, KeyRing, KeyText, SecretKey};
pub use locks::{LockMode, Locks};
pub use seed::{DEFAULT_PORT, Seed, SeedError};
pub use tuning::{BOOTSTRAP_DELAY, Tuning};
pub use validate::{ConfigError, ConfigFault, check_metadata};
pub use witness::WitnessUrl;
pub(crate) use {locks::Choice, seed::parse_ip, validate::VARIABLE_NAME};

// The `quorate` command reads its own options by the same rules.
pub use characters::{is_control_character, trim_setting};
#[cfg(feature = "std")]
pub use env::read_variable;
#[cfg(feature = "serde")]
pub use file::setting as deserialize_setting;

/// Whether a node may become a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum Role {
    /// May become a *voter*: one of the replicas that store every grant and elect the coordinator.
    #[default]
    Eligible,
    /// Never votes and never counts towards the quorum. It can still send to every member and acquire locks.
    ///
    /// An observer that leaves `locks` unset may join any cluster, to see its members and exchange messages.
    Observer,
}

impl Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Eligible => "eligible",
            Self::Observer => "observer",
        })
    }
}

/// How the cluster's datagrams are encrypted.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum Security {
    /// Not chosen yet. [`Config::validate`] rejects this, so that a forgotten line cannot disable encryption.
    #[default]
    Unset,
    /// ChaCha20-Poly1305 with secret keys that all members share.
    Keys(KeyRing),
    /// The same protocol with a publicly known key, so any host can read the traffic and join. An insecure
    /// node never connects to a node with secret keys.
    Insecure,
}

/// Defines a field's setter. Numeric setters are not generic, so that literals need no type suffix.
macro_rules! setter {
    ($field:ident: $ty:ty, $with:expr) => {
        #[doc = concat!("Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ").")]
        #[must_use]
        pub fn $field(mut self, value: $ty) -> Self {
            self.$field = $with(value);
            self
        }
    };
    (bind String) => {
        /// Sets [`bind`](#structfield.bind): a `SocketAddr`, a port number, or text.
        #[must_use]
        pub fn bind(mut self, addr: impl Display) -> Self {
            self.bind = addr.to_string();
            self
        }
    };
    ($field:ident bool) => { setter!($field: bool, core::convert::identity); };
    ($field:ident u8) => { setter!($field: u8, core::convert::identity); };
    ($field:ident u16) => { setter!($field: u16, core::convert::identity); };
    ($field:ident u32) => { setter!($field: u32, core::convert::identity); };
    ($field:ident usize) => { setter!($field: usize, core::convert::identity); };
    ($field:ident $($ty:tt)+) => { setter!($field: impl Into<$($ty)+>, Into::into); };
}

mod tuning;

macro_rules! config {
    ($($(#[doc = $doc:literal])+ $field:ident: $name:ident $(<$of:ident>)? = $default:expr,)+) => {
        /// A node's settings.
        ///
        /// Every field can be set directly or with the method of the same name. [`Config::validate`] reports
        /// all invalid values at once.
        ///
        /// ```
        /// # use quorate_core as quorate;
        /// use quorate::{Config, SecretKey, Locks};
        ///
        /// let config = Config::default().seed("orders.svc.local:5000")
        ///     .key(SecretKey::from_bytes([7; 32]))
        ///     .locks(Locks::witness("kubernetes:orders"))
        ///     .max_locks(1_000);
        /// assert!(config.validate().is_ok());
        /// ```
        ///
        /// # Environment variables and files
        ///
        /// With the `std` feature, `Config::from_env` reads the settings from environment variables.
        ///
        /// With the `serde` feature, a config can be deserialized. Missing fields get their defaults, and
        /// unknown fields are rejected. Values take the same forms as in variables, such as `1m30s` for a
        /// duration and `none` for `None`. `security` is never deserialized, because keys do not belong in a
        /// settings file. Set it with [`keys`](Self::keys) and [`KeyRing::parse`].
        #[derive(Clone, Debug)]
        #[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(default, deny_unknown_fields))]
        #[non_exhaustive]
        pub struct Config {
            /// The seeds, through which this node finds other members: up to 64 host names (`host` or
            /// `host:port`) and IP addresses. Empty by default. Names of SRV records are refused.
            ///
            /// Names are resolved at startup, on `refresh_seeds()` and every `refresh_interval`. Seeds only
            /// provide addresses to dial, so a DNS answer never adds or removes a member.
            ///
            /// A seed without a port uses this node's own port; see [`seed_port`](Self::seed_port).
            #[cfg_attr(feature = "serde", serde(deserialize_with = "file::setting"))]
            pub seeds: Vec<String>,
            /// How the cluster keeps locks exclusive. By default, locks are disabled, and only membership and
            /// messaging work.
            #[cfg_attr(feature = "serde", serde(deserialize_with = "file::locks"))]
            pub locks: Locks,
            /// How datagrams are encrypted. Required, except with [`Locks::alone`], which refuses it.
            #[cfg_attr(feature = "serde", serde(skip))]
            pub security: Security,
            /// Whether `QUORATE_INSECURE=true` was read. It conflicts with a key that is set before or
            /// afterwards.
            #[cfg_attr(feature = "serde", serde(skip))]
            has_insecure_variable: bool,
            /// Whether the environment was read, and did not have `QUORATE_ALONE=true`.
            #[cfg_attr(feature = "serde", serde(skip))]
            lacks_alone_variable: bool,
            /// Advanced timers and limits. In a settings file, they go in the `tuning` table.
            pub tuning: Tuning,
            $($(#[doc = $doc])+ #[cfg_attr(feature = "serde", serde(deserialize_with = "file::setting"))]
            pub $field: $name $(<$of>)?,)+
        }

        impl Default for Config {
            fn default() -> Self {
                Self {
                    seeds: Vec::new(),
                    locks: Locks::default(),
                    security: Security::Unset,
                    has_insecure_variable: false,
                    lacks_alone_variable: false,
                    tuning: Tuning::default(),
                    $($field: $default,)+
                }
            }
        }

        impl Config {
            setter!(locks: Locks, core::convert::identity);
            $(setter!($field $name $(<$of>)?);)+

            #[cfg(feature = "std")]
            fn read_variables(&mut self, variables: &mut env::Variables) {
                variables.read("seeds", env::variable!(seeds), &mut self.seeds);
                self.tuning.read_variables(variables);
                $(variables.read(stringify!($field), env::variable!($field), &mut self.$field);)+
            }
        }
    };
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

config! {
    /// Local address to bind to, as `ip:port`. Default `[::]:5000`. A part that you leave out keeps its
    /// default, as in `0.0.0.0`, `:7000` or `7000`.
    ///
    /// With port 0, the OS picks a port. `[::]` also accepts IPv4, and falls back to IPv4 alone on a system
    /// without IPv6. Only the runtime uses this setting.
    bind: String = String::from("[::]:5000"),
    /// Address at which other nodes reach this one, for example behind port forwarding. Must be a unicast
    /// address that is not link-local, with a port of 1 to 65535. Default `None`, which uses the address that
    /// peers observe.
    advertise: Option<SocketAddr> = None,
    /// Cluster name, 1 to 64 bytes, with the same rules as [`name`](Self::name). Nodes reject peers with a
    /// different name, even if they share a key. Default `quorate`.
    cluster_name: String = String::from("quorate"),
    /// This node's name in member lists and in `voters`, at most 64 bytes. Empty by default, in which case the
    /// runtimes use the host name.
    ///
    /// A name may not contain control characters, or what an env file leaves behind: a quote at either end, a `#`
    /// at the start of a word, or an unexpanded variable such as `$HOST`, `${HOST}`, `%H` or `{{ host }}`. The
    /// names in `voters` may not contain white space either.
    name: String = String::new(),
    /// The failure domain that this node runs in, such as an availability zone or a machine. At most 64
    /// bytes, with the same rules as [`name`](Self::name). Empty by default, which means no zone.
    ///
    /// The coordinator spreads the voters so that no zone holds a majority, if the replicas' zones make that
    /// possible. Replicas without a zone count as one zone. With `voters` or `cluster_size` the set of voters
    /// is fixed, so the coordinator only reports a poor spread in the `zone_risk` metric.
    ///
    /// Zones are compared exactly. Observers don't need one, but if they name one, it counts for `zone_risk`.
    /// `quorate check` reports that risk too, and so does the coordinator's log after five minutes.
    ///
    /// Moving a vote takes a second or two, so a zone can briefly hold the majority during a rolling update.
    /// After voters have failed, a replica has to stay responsive for up to a minute before it takes a vote
    /// from a healthy voter. That keeps a flapping zone from causing constant changes.
    zone: String = String::new(),
    /// Application data that every member receives, at most 512 bytes. Empty by default. It is a single value,
    /// so setting it again replaces it. `Cluster::set_metadata` changes it while the node runs.
    metadata: Vec<u8> = Vec::new(),
    /// Whether this node may cast, send and broadcast. Default `true`.
    ///
    /// If `false`, those calls fail, and requests still work. In return, the crash of this process causes no
    /// [`MessagesLost`](crate::ClusterEvent::MessagesLost) on the other members, so they keep their caches.
    ///
    /// They still get that event if they may have been partitioned from other senders: when this process returns
    /// after it was removed, or when a member that its crash has left alone meets another.
    may_cast: bool = true,
    /// Whether this node may become a voter. Default [`Role::Eligible`].
    role: Role = Role::Eligible,
    /// Whether the node runs on a dedicated thread, so that a busy application cannot delay its heartbeats
    /// and renewals. Default `true`.
    ///
    /// Otherwise it runs as a task on the application's runtime, which makes a lone caller faster.
    /// Only the runtime uses this setting.
    own_thread: bool = true,
    /// Whether to hand the system several datagrams at once, for it or the network card to split (UDP
    /// segmentation offload, or GSO). This makes large messages much cheaper to send. Default `true`.
    ///
    /// Some virtual network cards silently drop such batches, so that only small messages arrive. If that
    /// happens on the path to a voter, the node turns offload off by itself after about 25 s, and reports
    /// [`OffloadDisabled`](crate::ClusterEvent::OffloadDisabled). Set this to `false` on such hosts.
    segmentation_offload: bool = true,

    /// Maximum number of replicas that vote on locks, with a witness or in best-effort mode. 1 to 13, default
    /// 5. The coordinator's value applies.
    ///
    /// The cluster keeps an odd number of voters, and carries on immediately if fewer than half of them fail.
    /// With a witness it can also run with two voters, and survives the failure of either.
    max_voters: u8 = 5,
    /// Maximum lease duration, 1 s to 5 min. Default 30 s.
    ///
    /// A new cluster may have to wait this long before it grants locks, because leases from an earlier run
    /// may still be valid. With `voters` or `cluster_size`, all nodes need the same value. Otherwise the
    /// coordinator caps leases at its own value.
    max_ttl: Duration = secs(30),
    /// Maximum drift of this node's clock, in thousandths (50 is 5 %). 1 to 100, default 50. Locks are
    /// exclusive only while every node's clock stays within its bound. The node shortens its own leases by this
    /// much, and lengthens its waits for those of others. A virtual machine's clock can be off by several percent.
    /// On Linux, NTP neither disturbs nor corrects the clock that quorate's runtimes use.
    drift_permille: u16 = 50,

    /// Lease duration for lock requests that do not set one, 1 s to `max_ttl`. Default `None`, which means
    /// 15 s, or `max_ttl` if that is shorter.
    lock_ttl: Option<Duration> = None,
    /// How long a node that is waiting for a lock may stay silent before it loses its place in the queue. 2 s
    /// to 1 min, default 3 s. The coordinator's value applies.
    ///
    /// A lease that is granted from the queue also lasts at most this long, until its holder first renews it.
    waiter_ttl: Duration = secs(3),
    /// Maximum number of waiters per lock, 1 to 65,536. Default 4,096, so that every member can wait. The
    /// coordinator's value applies.
    ///
    /// Once a lock's queue is half full, it only accepts each node's first request of each priority. The others
    /// wait inside their nodes.
    max_waiters: u32 = 4096,
    /// Maximum number of locks that are held or waited for, 1 to 65,536. Default 20,000. The coordinator's
    /// value applies.
    max_locks: u32 = 20_000,
    /// Maximum size of the lock table, 4 KiB to 8 MiB. Default 4 MiB. The coordinator's value applies.
    ///
    /// Each holder or waiter takes up the size of its key and metadata, plus 64 bytes. Each job's record
    /// takes up the size of its key, host and last error, plus about 70 bytes. These records may fill at most a quarter
    /// of the table.
    max_lock_bytes: u32 = 4 << 20,

    /// Timeout for messages and requests that set no deadline, 10 ms to 10 min. It also applies to lock
    /// requests that do not wait, and to listing and revoking locks. Default 5 s.
    message_timeout: Duration = secs(5),
    /// Maximum message size, 1 byte to 16 MiB, and at most `window_bytes`. Default 1 MiB.
    max_message_size: usize = 1 << 20,
}

/// Maximum length of `metadata`, in bytes.
pub const MAX_METADATA: usize = 512;
/// Maximum length of `name`, `zone` and `cluster_name`, in bytes.
pub const MAX_NAME: usize = 64;
/// Lease duration if neither the request nor `lock_ttl` sets one, unless `max_ttl` is shorter.
pub const DEFAULT_LOCK_TTL: Duration = secs(15);
/// Maximum `cluster_size`.
pub const MAX_CLUSTER_SIZE: u8 = 15;
/// Valid values of `max_ttl`.
pub(crate) const MAX_TTL: RangeInclusive<Duration> = secs(1)..=secs(300);
/// Valid values of `drift_permille`.
const DRIFT_PERMILLE: RangeInclusive<u16> = 1..=100;

impl Config {
    /// Adds a seed: a host name (`host` or `host:port`) or an IP address.
    #[must_use]
    pub fn seed(mut self, seed: impl Into<String>) -> Self {
        self.seeds.push(seed.into());
        self
    }

    /// Encrypts all datagrams with this key. Replaces any earlier keys: to accept more than one, use
    /// [`keys`](Self::keys).
    #[must_use]
    pub fn key(self, key: SecretKey) -> Self {
        self.keys(KeyRing::new(key))
    }

    /// Encrypts all datagrams with the ring's first key, and accepts datagrams under any of its keys.
    /// Replaces any earlier keys.
    #[must_use]
    pub fn keys(mut self, keys: KeyRing) -> Self {
        self.security = Security::Keys(keys);
        self
    }

    /// Runs without a secret. The protocol is the same, but its key is publicly known, so any host can read
    /// the traffic and join. This replaces any key set earlier, and the node logs a warning at startup.
    #[must_use]
    pub fn insecure(mut self) -> Self {
        self.security = Security::Insecure;
        self
    }

    /// Changes advanced settings.
    ///
    /// ```
    /// # use quorate_core as quorate;
    /// let config = quorate::Config::default().tune(|tuning| tuning.max_members(100));
    /// assert_eq!(config.tuning.max_members, 100);
    /// ```
    #[must_use]
    pub fn tune(mut self, change: impl FnOnce(Tuning) -> Tuning) -> Self {
        self.tuning = change(self.tuning);
        self
    }

    /// Shortens intervals and timeouts to about a quarter of the defaults, for a single machine or for tests.
    #[must_use]
    pub fn fast_timings(self) -> Self {
        self.tune(|tuning| {
            tuning
                .heartbeat_interval(ms(125))
                .suspect_timeout(ms(400))
                .heartbeat_timeout(ms(800))
                .probe_timeout(ms(50))
                .gossip_interval(ms(50))
                .heal_interval(secs(2))
                .consensus_heartbeat(ms(25))
                .election_timeout(ms(150))
                .bootstrap_wait(ms(800))
        })
    }

    /// Lengthens intervals and timeouts to about three times the defaults, for members that are far apart.
    #[must_use]
    pub fn wan_timings(self) -> Self {
        self.tune(|tuning| {
            tuning
                .heartbeat_interval(ms(1500))
                .suspect_timeout(ms(5000))
                .heartbeat_timeout(secs(10))
                .probe_timeout(ms(800))
                .gossip_interval(ms(500))
                .heal_interval(secs(20))
                .consensus_heartbeat(ms(250))
                .election_timeout(ms(1500))
                .bootstrap_wait(secs(9))
        })
        .message_timeout(secs(10))
    }

    /// Returns how long a node may be isolated before its records could resurrect departed members.
    pub(crate) const fn isolation(&self) -> Duration {
        Duration::from_nanos(self.tuning.tombstone_timeout.as_nanos() as u64 / 4)
    }
}
