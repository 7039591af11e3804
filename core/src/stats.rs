//! Counters and gauges. Everything that a node drops is counted here, by reason.
//!
//! The doc comments passed to `drop_reasons!` and `stats!` are also output: they become the `Display` text
//! and the metrics' help text.

use crate::base::Histogram;
use crate::log::trace;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::fmt;

macro_rules! drop_reasons {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Why a node dropped a datagram, a message or some of its state. [`Stats::dropped`] returns the
        /// count for each reason.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
        #[non_exhaustive]
        pub enum DropReason {
            $($(#[doc = $doc])+ $name,)+
        }

        impl DropReason {
            /// All reasons, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)+];

            /// Returns the reason's name, for example `Replayed`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }
        }

        /// Describes what was dropped, using the variant's documentation.
        impl fmt::Display for DropReason {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let text = match self {
                    $(Self::$name => concat!($($doc),+),)+
                };
                f.write_str(text.trim().trim_end_matches('.'))
            }
        }

        const REASONS: usize = DropReason::ALL.len();
    };
}

drop_reasons! {
    /// A datagram that is too short, too long, or of an unknown kind.
    Malformed,
    /// A datagram from an insecure node to one with secret keys, or the reverse.
    OtherFlavor,
    /// A handshake message encrypted with a key that this node does not have.
    UnknownKey,
    /// A handshake message that failed authentication.
    BadHandshake,
    /// A handshake message whose challenge has expired, or was not issued by this node.
    BadChallenge,
    /// A replayed handshake opening that exceeded `challenges_per_second`.
    ChallengeRate,
    /// An incoming handshake that exceeded `max_half_open`.
    HalfOpenFull,
    /// An encrypted datagram for a session that does not exist.
    UnknownSession,
    /// An encrypted datagram that failed authentication.
    BadSeal,
    /// An encrypted datagram whose counter was received before, or is too old.
    Replayed,
    /// An encrypted datagram for a session that has reached its age or datagram limit.
    SessionExpired,
    /// A handshake response that matches none of this node's handshakes.
    Unexpected,
    /// A handshake message that this node sent itself.
    Reflected,
    /// A handshake with a process whose `cluster_name` is different.
    OtherCluster,
    /// A frame of an unknown type. The other frames in its datagram are still processed.
    UnknownFrame,
    /// A frame that is truncated, or whose body is invalid for its type.
    MalformedFrame,
    /// A message with a term, token, incarnation or other number that no correct member can have reached.
    ImplausibleNumber,
    /// A frame from a quarantined process, or a process that did not fit in the quarantine, which holds 64.
    Quarantined,
    /// A frame that refers to state that no longer exists.
    StaleFrame,
    /// A message fragment outside this node's receive window, or from a message over `max_message_size`.
    BeyondWindow,
    /// A message fragment that had already been received.
    DuplicateMessage,
    /// A received message or request whose deadline passed before the application took it.
    ExpiredRequest,
    /// A received message or request whose sender departed before the application took it.
    SenderDeparted,
    /// A message from a process that is not a member.
    NotAMember,
    /// An outgoing frame that exceeded `outbox_bytes`.
    OutboxFull,
    /// An outgoing handshake or session maintenance datagram, because too many were queued.
    TransmitFull,
    /// All frames queued for an unreachable peer, counted as one drop.
    NoRoute,
    /// A process that would have exceeded `max_members`.
    MembersFull,
    /// An address to dial that would have exceeded `max_candidates`.
    CandidatesFull,
    /// A session that was closed to make room for a new one.
    SessionEvicted,
    /// A departed member's record that was evicted to make room for another.
    TombstoneEvicted,
    /// An outgoing datagram that the operating system refused to send.
    SendRefusal,
    /// A lock call for which the coordinator had no room, and which its sender repeats.
    LogFull,
}

macro_rules! stats {
    (@type Histogram) => { Histogram };
    (@type $number:ident) => { u64 };
    (@value Histogram, $field:expr) => { MetricValue::Histogram(&$field) };
    (@value $kind:ident, $field:expr) => { MetricValue::$kind($field) };
    (@add Histogram, $sum:expr, $part:expr) => { $sum.add(&$part) };
    (@add $kind:ident, $sum:expr, $part:expr) => { $sum += $part };
    (@number Histogram, $field:expr) => { None };
    (@number $kind:ident, $field:expr) => { Some($field) };
    (@histogram Histogram, $field:expr) => { Some(&$field) };
    (@histogram $kind:ident, $field:expr) => { None };
    (@row $($doc:literal)+, $name:ident: $kind:ident) => {
        concat!("| `", stringify!($name), "` | ", stringify!($kind), " |", $($doc,)+ " |")
    };
    (@metric $($doc:literal)+, $name:ident: $kind:ident in $unit:ident, $of:expr) => {
        Metric {
            name: stringify!($name),
            unit: stringify!($unit),
            help: concat!($($doc),+).trim_ascii(),
            label: None,
            value: stats!(@value $kind, $of.$name),
            begins_family: true,
        }
    };
    (
        $($(#[doc = $doc:literal])+ $name:ident: $kind:ident in $unit:ident,)+
        ;
        $($(#[doc = $topic_doc:literal])+ $topic_name:ident: $topic_kind:ident in $topic_unit:ident,)+
    ) => {
        /// The [`Stats`] for one topic's entities.
        #[derive(Clone, Debug, PartialEq, Eq, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize))]
        #[non_exhaustive]
        pub struct TopicStats {
            $($(#[doc = $topic_doc])+ pub $topic_name: stats!(@type $topic_kind),)+
        }

        /// A node's metrics: its counters since it started, its gauges and its histograms.
        ///
        /// - `Display` prints all of them in the Prometheus text format, ready to serve at `GET /metrics`.
        /// - [`get`](Self::get) and [`histogram`](Self::histogram) look one up by name.
        /// - [`iter`](Self::iter) feeds them to a metrics library.
        /// - With the `serde` feature, they serialize as one object.
        ///
        /// Only the async API's `Cluster::stats` fills in the gauges, `lock_waits`, `lock_holds`, and the
        /// counters for elections, runs, shards and entities. They stay empty if you drive the core yourself.
        ///
        /// # Metrics
        /// In the Prometheus format, each name starts with `quorate_`. Counters end in `_total`, and
        /// histograms in `_seconds`. Later versions may add metrics.
        ///
        /// | name | type | meaning |
        /// |---|---|---|
        $(#[doc = stats!(@row $($doc)+, $name: $kind)])+
        ///
        /// The entity metrics have a `topic` label. Topics beyond the first 256 share the empty name.
        ///
        /// | name | type | meaning |
        /// |---|---|---|
        $(#[doc = stats!(@row $($topic_doc)+, $topic_name: $topic_kind)])+
        ///
        /// Three more metrics have a label. The two with a `key` cover the first 256 keys each.
        ///
        /// | name | type | label | meaning |
        /// |---|---|---|---|
        /// | `drops` | Counter | `reason` | Datagrams, frames and records that were dropped. |
        /// | `is_leader` | Gauge | `key` | 1 if this node leads the election, and 0 while it is a candidate. |
        /// | `job_last_success_timestamp_seconds` | Gauge | `key` | When the job last succeeded, as far as this node knows, or 0 if it never has. |
        #[derive(Clone, Debug, PartialEq, Eq, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize))]
        #[non_exhaustive]
        pub struct Stats {
            // The fields are public only for the driver and the simulator.
            $(#[doc(hidden)] pub $name: stats!(@type $kind),)+
            $(#[doc(hidden)] pub $topic_name: stats!(@type $topic_kind),)+
            /// Entity statistics for each topic that this node has run. The fields above hold their sums.
            #[doc(hidden)]
            pub topics: BTreeMap<String, TopicStats>,
            /// For each election that this node campaigns in, 1 if it leads and 0 otherwise.
            #[doc(hidden)]
            pub is_leader: BTreeMap<String, u64>,
            /// When each job last succeeded, in seconds since 1970.
            #[doc(hidden)]
            pub job_successes: BTreeMap<String, u64>,
            pub(crate) drops: Drops,
        }

        impl Stats {
            /// Returns a counter or a gauge by its [name](Self#metrics), such as `locks_granted`. Entity
            /// metrics are summed over all topics, and `drops` over all reasons.
            ///
            /// Returns `None` for an unknown name, a histogram, or a metric with a `key` label.
            pub fn get(&self, name: &str) -> Option<u64> {
                match name {
                    $(stringify!($name) => stats!(@number $kind, self.$name),)+
                    $(stringify!($topic_name) => stats!(@number $topic_kind, self.$topic_name),)+
                    "drops" => Some(self.drops.0.iter().sum()),
                    _ => None,
                }
            }

            /// Returns a histogram by its [name](Self#metrics), such as `lock_waits`, or `None` if there is
            /// no such histogram. Entity metrics are summed over all topics.
            pub fn histogram(&self, name: &str) -> Option<&Histogram> {
                match name {
                    $(stringify!($name) => stats!(@histogram $kind, self.$name),)+
                    $(stringify!($topic_name) => stats!(@histogram $topic_kind, self.$topic_name),)+
                    _ => None,
                }
            }

            /// Returns every value, for a metrics exporter. Values with the same name are adjacent, and
            /// differ in their [labels](Metric::labels).
            ///
            /// Until the node has run entities, each entity metric appears once, without a label.
            pub fn iter(&self) -> impl Iterator<Item = Metric<'_>> {
                let mut metrics = alloc::vec![$(stats!(@metric $($doc)+, $name: $kind in $unit, self),)+];
                $(
                    let sum = stats!(@metric $($topic_doc)+, $topic_name: $topic_kind in $topic_unit, self);
                    if self.topics.is_empty() {
                        metrics.push(sum);
                    }
                    metrics.extend(self.topics.iter().enumerate().map(|(place, (topic, part))| Metric {
                        label: Some(Label { name: "topic", value: topic }),
                        value: stats!(@value $topic_kind, part.$topic_name),
                        begins_family: place == 0,
                        ..sum
                    }));
                )+

                metrics.into_iter().chain(self.labelled_metrics())
            }

            /// Adds a topic's values to the sums over all topics.
            pub(crate) fn add_to_sums(&mut self, part: &TopicStats) {
                $(stats!(@add $topic_kind, self.$topic_name, part.$topic_name);)+
            }
        }
    };
}

stats! {
    /// Datagrams received.
    datagrams_received: Counter in datagrams,
    /// Bytes received in datagrams.
    bytes_received: Counter in bytes,
    /// Encrypted datagrams that were accepted. Tampered and replayed datagrams do not count.
    datagrams_opened: Counter in datagrams,
    /// Datagrams passed to the socket for sending.
    datagrams_sent: Counter in datagrams,
    /// Bytes sent in datagrams.
    bytes_sent: Counter in bytes,
    /// Completed handshakes, started by either side.
    handshakes: Counter in handshakes,
    /// Completed session key renewals.
    rekeys: Counter in rekeys,
    /// Messages, requests and replies sent to a peer, not counting retransmissions.
    messages_sent: Counter in messages,
    /// Messages, requests and replies received in full.
    messages_received: Counter in messages,
    /// Messages, requests and replies that this node did not send, plus failed casts. A broadcast counts once
    /// for each receiver that it was not sent to, or just once if it never went out.
    messages_refused: Counter in messages,
    /// Message fragments that were retransmitted.
    retransmits: Counter in parts,
    /// Times that a peer's message had to wait because the application reads too slowly.
    busy: Counter in messages,
    /// Times that this node itself suspected a member of having failed.
    suspicions: Counter in members,
    /// Times that this node refuted a report that it was suspected or had failed.
    refutations: Counter in reports,
    /// Timers that fired more than 100 ms late.
    late_timeouts: Counter in timeouts,
    /// Times that this node formed a new cluster, with an empty lock table.
    bootstraps: Counter in events,
    /// Times that this node discarded its lock state to join or form a new cluster.
    lock_state_abandoned: Counter in events,
    /// Times that this node took over from the coordinator as its standby. Each also emits a `Promoted`
    /// event.
    promotions: Counter in events,
    /// Split brains that this node detected. Each also emits a `ConflictDetected` event.
    conflicts: Counter in events,
    /// Witness reads that this node started.
    witness_reads: Counter in calls,
    /// Witness writes that this node started.
    witness_writes: Counter in calls,
    /// Witness calls that failed or timed out.
    witness_failures: Counter in calls,
    /// Locks granted to this node.
    locks_granted: Counter in locks,
    /// Renewals of this node's leases.
    locks_renewed: Counter in leases,
    /// Locks that this node released.
    locks_released: Counter in locks,
    /// Locks that this node lost because the lease expired, the lock was revoked or the cluster
    /// re-formed. Includes locks whose work was stopped just before the lease expired.
    locks_lost: Counter in locks,
    /// Lost locks that expired after their work had ended or was told to stop, but while a thread, task or
    /// value still had the guard or a `Lease`. That thread or task may have overlapped with the next holder.
    locks_outlived: Counter in locks,
    /// Times that a release was still waiting for a `Lease`: 1 s after its work ended, and then every minute.
    releases_overdue: Counter in releases,
    /// Times that two thirds of a lease passed without a renewal.
    locks_at_risk: Counter in locks,
    /// Times that the lease of an entity shard, or of the replica that runs it, expired and was suspended.
    locks_suspended: Counter in locks,
    /// Lock requests that were refused, timed out or were cancelled. Includes lock listings and revocations
    /// that timed out or were cancelled.
    lock_requests_failed: Counter in requests,
    /// Job runs that succeeded on this node.
    runs_finished: Counter in runs,
    /// Attempts at job runs that failed on this node.
    runs_failed: Counter in attempts,
    /// Attempts at job runs that were interrupted on this node.
    runs_interrupted: Counter in attempts,
    /// Job runs that were still running or waiting on this node when a later run became due, or a minute
    /// after they were due.
    runs_overdue: Counter in runs,
    /// Scheduled job runs that no replica finished in time, and that this node has found.
    runs_missed: Counter in runs,
    /// Times that a leader's work returned an error or panicked on this node.
    leaders_failed: Counter in failures,
    /// Times that a shard's work returned an error or panicked on this node.
    shards_failed: Counter in failures,
    /// Times that a topic's handler returned an error or panicked on this node.
    handlers_failed: Counter in failures,
    /// Shards that moved to this node from another replica.
    shards_moved: Counter in shards,
    /// Shards whose work ended on this node, for any reason.
    shards_stopped: Counter in shards,
    /// Messages and requests that this node refused because they waited too long, there was no room, they
    /// could not be decoded, or their entity instance failed to start.
    requests_refused: Counter in requests,
    /// Streams that this node ended because too many of their values were unacknowledged or unread.
    subscribers_too_slow: Counter in streams,
    /// Time from sending a message fragment to its acknowledgement. Retransmitted fragments do not count.
    round_trips: Histogram in seconds,
    /// Time from requesting a lock to getting it.
    lock_waits: Histogram in seconds,
    /// Time from getting a lock to releasing or losing it.
    lock_holds: Histogram in seconds,
    /// Number of other members.
    members: Gauge in members,
    /// Number of live members that have not acknowledged this node's messages for 5 s.
    members_unreachable: Gauge in members,
    /// Number of receivers that this node's broadcasts are skipping because they fell behind, counted once per
    /// topic.
    receivers_skipped: Gauge in receivers,
    /// Number of members that may become voters, including this node if it is eligible.
    eligible_present: Gauge in members,
    /// 1 if a quorum of voters is present or, with a witness, if a coordinator can grant locks. Otherwise 0.
    has_quorum: Gauge in boolean,
    /// 1 if this node can probably acquire locks now, as reported by `Health::can_lock`. Otherwise 0.
    can_lock: Gauge in boolean,
    /// 1 if the cluster has two voters and the witness names a standby, so that it survives a crash of either
    /// voter. Otherwise 0.
    has_standby: Gauge in boolean,
    /// 1 if a cluster with a witness has two voters and no standby, so that a crash can lose all locks.
    /// Otherwise 0.
    lacks_standby: Gauge in boolean,
    /// 1 if losing one of three or more zones would break quorum, or if only some replicas have a zone.
    /// Otherwise 0.
    zone_risk: Gauge in boolean,
    /// Number of live voters beyond what the settings allow, once the surplus has lasted a minute.
    surplus_voters: Gauge in members,
    /// 1 if the witness is failing for this node or for the coordinator. Otherwise 0.
    witness_fails: Gauge in boolean,
    /// 1 if some job records do not fit in the witness. Otherwise 0.
    witness_full: Gauge in boolean,
    /// 1 if another process is using a copy of the witness record. Otherwise 0.
    witness_copied: Gauge in boolean,
    /// Whole seconds until all locks are lost, while the witness is failing for the coordinator. Otherwise 0.
    locks_lost_in: Gauge in seconds,
    /// Number of locks that this node holds.
    locks_held: Gauge in locks,
    /// Number of lock requests that this node has in flight.
    lock_requests_open: Gauge in requests,
    /// Number of job runs on this node that are overdue, or are waiting to replace an overdue run.
    runs_late: Gauge in runs,
    /// Number of this node's loops that have ended with an error, as listed in `Health::failed_loops`.
    loops_failed: Gauge in loops,
    /// Number of elections whose work has failed on this node, and has not recovered on any replica since.
    leaders_failing: Gauge in elections,
    /// Number of shards whose work has failed on this node, and has not recovered on any replica since.
    shards_failing: Gauge in shards,
    /// Number of shards that this node runs, not counting failing ones.
    shards_running: Gauge in shards,
    /// Number of shards without a live owner, across the shard sets that this node takes part in. Failing
    /// shards are not counted.
    shards_unowned: Gauge in shards,
    /// Number of subscription streams that this node's entity instances are sending.
    subscribers: Gauge in streams,
    /// 1 if the application has been blocked for 10 s, so that this node withholds lock renewals.
    /// Otherwise 0.
    application_blocked: Gauge in boolean,
    /// 1 if the application's runtime is making progress, but a task has been waiting 10 s for its turn.
    /// Otherwise 0.
    application_overloaded: Gauge in boolean,
    ;
    /// Entity instances started on this node.
    entities_started: Counter in instances,
    /// Entity instances that ended because they were idle.
    entities_idled: Counter in instances,
    /// Entity instances evicted to make room for other keys.
    entities_evicted: Counter in instances,
    /// Entity instances that ended because their shard moved or this node stopped.
    entities_moved: Counter in instances,
    /// Entity instances that returned before their inbox ended.
    entities_returned: Counter in instances,
    /// Entity instances that returned an error or panicked.
    entities_failed: Counter in instances,
    /// Entity instances dropped without saving, because they were stuck, their lease ended, or they ran out
    /// of time to save.
    entities_dropped: Counter in instances,
    /// Entity instances found stuck: a request gave up waiting, and the instance took no other in that time.
    entities_found_stuck: Counter in instances,
    /// Entity requests that this node refused. These also count towards `requests_refused`.
    entity_requests_refused: Counter in requests,
    /// Alarms that this node sent to its entity instances, including retries.
    alarms_sent: Counter in alarms,
    /// Alarm queries that failed, panicked or timed out.
    alarm_queries_failed: Counter in queries,
    /// Time that requests waited in an entity instance's inbox before it took them.
    entity_request_waits: Histogram in seconds,
    /// Number of entity instances on this node.
    entities_running: Gauge in instances,
    /// Number of entity instances that are stuck.
    entities_stuck: Gauge in instances,
    /// Number of requests waiting in entity inboxes.
    entity_requests_waiting: Gauge in requests,
    /// How overdue the oldest row of the last alarm query was, in whole seconds, whichever replica owns it.
    alarm_delay: Gauge in seconds,
    /// Number of entity shards whose leases are suspended, which pauses their instances.
    shards_suspended: Gauge in shards,
}

/// One value from [`Stats::iter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric<'a> {
    /// The metric's [name](Stats#metrics), without Prometheus's prefix and suffix.
    pub name: &'static str,
    /// What the metric counts or measures, such as `bytes`, `seconds` or `boolean`.
    pub unit: &'static str,
    /// A description of the metric.
    pub help: &'static str,
    /// The value.
    pub value: MetricValue<'a>,
    label: Option<Label<'a>>,
    /// Whether this is the first value with its name, which is printed with the help text and the type.
    begins_family: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Label<'a> {
    name: &'static str,
    value: &'a str,
}

impl<'a> Metric<'a> {
    /// Returns the name and the value of each label, such as `("topic", "rooms")`. Most metrics have none.
    pub fn labels(&self) -> impl Iterator<Item = (&'static str, &'a str)> + use<'a> {
        self.label.into_iter().map(|label| (label.name, label.value))
    }
}

/// Prints the value in the Prometheus text format, without a trailing newline.
impl fmt::Display for Metric<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name;
        if self.begins_family {
            let (suffix, kind) = match self.value {
                MetricValue::Counter(_) => ("_total", "counter"),
                MetricValue::Gauge(_) => ("", "gauge"),
                MetricValue::Histogram(_) => ("_seconds", "histogram"),
            };
            writeln!(f, "# HELP quorate_{name}{suffix} {}", self.help)?;
            writeln!(f, "# TYPE quorate_{name}{suffix} {kind}")?;
        }

        let label = match self.label {
            Some(label) => format!("{}=\"{}\"", label.name, escape(label.value)),
            None => String::new(),
        };
        let labels = if label.is_empty() {
            String::new()
        } else {
            format!("{{{label}}}")
        };

        match self.value {
            MetricValue::Counter(count) => write!(f, "quorate_{name}_total{labels} {count}"),
            MetricValue::Gauge(value) => write!(f, "quorate_{name}{labels} {value}"),
            MetricValue::Histogram(times) => {
                // Each bucket adds its `le` label to the metric's own.
                let before_limit = if label.is_empty() { label } else { label + "," };
                for (limit, count) in times.buckets() {
                    let limit = limit.as_secs_f64();
                    writeln!(
                        f,
                        "quorate_{name}_seconds_bucket{{{before_limit}le=\"{limit}\"}} {count}"
                    )?;
                }

                let sum = times.sum().as_secs_f64();
                let count = times.count();
                writeln!(
                    f,
                    "quorate_{name}_seconds_bucket{{{before_limit}le=\"+Inf\"}} {count}"
                )?;
                writeln!(f, "quorate_{name}_seconds_sum{labels} {sum}")?;
                write!(f, "quorate_{name}_seconds_count{labels} {count}")
            }
        }
    }
}

/// Escapes text for use as a label value.
fn escape(text: &str) -> String {
    text.replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\n', r"\n")
}

/// The value of a [`Metric`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MetricValue<'a> {
    /// A number that never decreases.
    Counter(u64),
    /// A current value, which can go up or down.
    Gauge(u64),
    /// A distribution of durations.
    Histogram(&'a Histogram),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Drops(pub(crate) [u64; REASONS]);

impl Default for Drops {
    fn default() -> Self {
        Self([0; REASONS])
    }
}

/// Serializes every reason, even those with a count of zero, so that every report has the same fields.
#[cfg(feature = "serde")]
impl serde::Serialize for Drops {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(DropReason::ALL.iter().zip(&self.0))
    }
}

impl Stats {
    /// Removes the metrics that name the keys of elections and jobs, for readers who must not see those keys.
    #[must_use]
    pub fn without_keys(mut self) -> Self {
        self.is_leader.clear();
        self.job_successes.clear();
        self
    }

    /// Returns the metrics that have a `reason` or a `key` label.
    fn labelled_metrics(&self) -> impl Iterator<Item = Metric<'_>> {
        let drops = DropReason::ALL.iter().map(|&reason| Metric {
            name: "drops",
            unit: "drops",
            help: "Datagrams, frames and records that were dropped, by reason.",
            value: MetricValue::Counter(self.dropped(reason)),
            label: Some(Label {
                name: "reason",
                value: reason.name(),
            }),
            begins_family: reason == DropReason::ALL[0],
        });

        let help = "1 if this node leads the election, and 0 while it is a candidate.";
        let elections = gauges_by_key("is_leader", "boolean", help, &self.is_leader);

        let name = "job_last_success_timestamp_seconds";
        let help = "When the job last succeeded, as far as this node knows, or 0 if it never has.";
        let jobs = gauges_by_key(name, "seconds", help, &self.job_successes);

        drops.chain(elections).chain(jobs)
    }

    #[track_caller]
    pub(crate) fn drop(&mut self, reason: DropReason) {
        // Many places share a reason, so the log also names the caller.
        trace!("drops", ?reason, at = %core::panic::Location::caller(), "dropped");
        self.drops.0[reason as usize] += 1;
    }
}

fn gauges_by_key<'a>(
    name: &'static str,
    unit: &'static str,
    help: &'static str,
    values: &'a BTreeMap<String, u64>,
) -> impl Iterator<Item = Metric<'a>> {
    values
        .iter()
        .enumerate()
        .map(move |(place, (key, &value))| Metric {
            name,
            unit,
            help,
            value: MetricValue::Gauge(value),
            label: Some(Label {
                name: "key",
                value: key,
            }),
            begins_family: place == 0,
        })
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for metric in self.iter() {
            writeln!(f, "{metric}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::Duration;
    use alloc::string::ToString;

    #[test]
    fn drop_reasons_have_distinct_counters() {
        let mut stats = Stats::default();
        for (i, &reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(reason as usize, i);
            stats.drop(reason);
        }
        assert!(stats.drops().all(|(_, count)| count == 1));
        assert_eq!(stats.drops().count(), REASONS);
        assert_eq!(DropReason::Replayed.name(), "Replayed");
        assert_eq!(
            DropReason::BadSeal.to_string(),
            "An encrypted datagram that failed authentication"
        );
    }

    #[test]
    fn metrics_are_found_by_name() {
        let mut stats = Stats {
            bytes_sent: 7,
            members: 2,
            ..Stats::default()
        };
        stats.lock_waits.record(Duration::ZERO);
        stats.drop(DropReason::Replayed);
        stats.drop(DropReason::BadSeal);
        for topic in ["a", "b"] {
            let part = TopicStats {
                entities_running: 3,
                ..TopicStats::default()
            };
            stats.add_topic(topic.into(), part);
        }

        assert_eq!(stats.get("bytes_sent"), Some(7));
        assert_eq!(stats.get("members"), Some(2));
        assert_eq!(stats.get("drops"), Some(2));
        assert_eq!(stats.get("entities_running"), Some(6));
        assert_eq!(stats.histogram("lock_waits").map(Histogram::count), Some(1));

        assert_eq!(stats.get("bytes_snet"), None);
        assert_eq!(stats.get("lock_waits"), None);
        assert_eq!(stats.histogram("members"), None);
    }

    #[test]
    fn keys_can_be_removed() {
        let mut stats = Stats::default();
        stats.is_leader.insert("secret-election".into(), 1);
        stats.job_successes.insert("secret-job".into(), 9);

        let text = stats.to_string();
        assert!(text.contains("\nquorate_is_leader{key=\"secret-election\"} 1\n"));
        assert!(text.contains("secret-job"));
        assert!(!stats.without_keys().to_string().contains("secret"));
    }

    #[test]
    fn metrics_print_as_prometheus_text() {
        let mut stats = Stats {
            bytes_sent: 7,
            members: 2,
            ..Stats::default()
        };
        stats.round_trips.record(Duration::from_millis(3));
        stats.drop(DropReason::Replayed);

        let find = |name, label| {
            let mut found = stats
                .iter()
                .filter(|metric| metric.name == name && metric.labels().next() == label);
            let metric = found.next().unwrap();
            assert_eq!(found.next(), None);
            (metric.unit, metric.value)
        };
        assert_eq!(find("bytes_sent", None), ("bytes", MetricValue::Counter(7)));
        assert_eq!(find("members", None), ("members", MetricValue::Gauge(2)));
        let round_trips = MetricValue::Histogram(&stats.round_trips);
        assert_eq!(find("round_trips", None), ("seconds", round_trips));
        let replayed = Some(("reason", "Replayed"));
        assert_eq!(find("drops", replayed), ("drops", MetricValue::Counter(1)));
        assert!(!stats.to_string().contains("job_last_success"));
        assert!(stats.to_string().contains("\nquorate_entities_dropped_total 0\n"));

        for topic in ["a", "b"] {
            let mut part = TopicStats {
                entities_dropped: 2,
                ..TopicStats::default()
            };
            part.entity_request_waits.record(Duration::ZERO);
            stats.add_topic(topic.into(), part);
        }
        assert_eq!(
            (stats.entities_dropped, stats.entity_request_waits.count()),
            (4, 2)
        );
        for lines in [
            " counter\nquorate_entities_dropped_total{topic=\"a\"} 2\nquorate_entities_dropped_total{topic=\"b\"} 2\n#",
            "\nquorate_entity_request_waits_seconds_bucket{topic=\"a\",le=\"+Inf\"} 1\n",
        ] {
            assert!(stats.to_string().contains(lines), "{lines}");
        }

        stats.job_successes.insert("a\"b".into(), 9);
        let text = stats.to_string();
        for line in [
            "# TYPE quorate_job_last_success_timestamp_seconds gauge",
            r#"quorate_job_last_success_timestamp_seconds{key="a\"b"} 9"#,
            "quorate_bytes_sent_total 7",
            "quorate_members 2",
            "# HELP quorate_members Number of other members.",
            "# TYPE quorate_drops_total counter",
            "# TYPE quorate_round_trips_seconds histogram",
            "quorate_drops_total{reason=\"Replayed\"} 1",
            "quorate_round_trips_seconds_bucket{le=\"0.0025\"} 0",
            "quorate_round_trips_seconds_bucket{le=\"0.005\"} 1",
            "quorate_round_trips_seconds_bucket{le=\"+Inf\"} 1",
            "quorate_round_trips_seconds_sum 0.003",
            "quorate_round_trips_seconds_count 1",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing: {text}"
            );
        }
    }
}
