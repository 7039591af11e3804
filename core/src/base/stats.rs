//! Counters and gauges. Everything that a node drops is counted here, by reason.
//!
//! The doc comments passed to `drop_reasons!` and `stats!` are also output: they become the `Display` text
//! and the metrics' help text.

use super::Histogram;
use crate::log::trace;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::fmt;

macro_rules! drop_reasons {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Why something was dropped.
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
    /// A datagram of an insecure cluster at a node with secret keys, or the reverse.
    OtherFlavor,
    /// A handshake message under a key that this node does not have.
    UnknownKey,
    /// A handshake message that failed authentication.
    BadHandshake,
    /// A handshake message with a challenge that is not from this node, or has expired.
    BadChallenge,
    /// A replayed handshake opening beyond `challenges_per_second`.
    ChallengeRate,
    /// A handshake of a peer beyond `max_half_open`.
    HalfOpenFull,
    /// An encrypted datagram for a session that does not exist.
    UnknownSession,
    /// An encrypted datagram that failed authentication.
    BadSeal,
    /// An encrypted datagram whose counter was received before, or is too old.
    Replayed,
    /// An encrypted datagram of a session beyond its maximum age or number of datagrams.
    SessionExpired,
    /// An answer that does not belong to a handshake of this node.
    Unexpected,
    /// A handshake message that this node itself has sent.
    Reflected,
    /// A handshake with a process whose `cluster_name` is different.
    OtherCluster,
    /// A frame of an unknown type. The other frames of its datagram are processed.
    UnknownFrame,
    /// A frame whose body does not fit its type, or that is cut off by the end of its datagram.
    MalformedFrame,
    /// A message with a number that no correct member can have reached, such as a term, a token or an
    /// incarnation.
    ImplausibleNumber,
    /// A frame from a quarantined process, or a process beyond the 64 that can be in quarantine.
    Quarantined,
    /// A frame that refers to state that no longer exists.
    StaleFrame,
    /// A part of a message beyond the receive window of this node, or of a message above `max_message_size`.
    BeyondWindow,
    /// A part of a message that was received before.
    DuplicateMessage,
    /// A received message or request whose deadline passed before the application took it.
    ExpiredRequest,
    /// A received message or request whose sender departed before the application took it.
    SenderDeparted,
    /// A message from a process that is not a member.
    NotAMember,
    /// An outgoing frame beyond `outbox_bytes`.
    OutboxFull,
    /// An outgoing datagram of a handshake or of session maintenance, because too many were waiting.
    TransmitFull,
    /// The outgoing frames for a peer that cannot be reached, counted once.
    NoRoute,
    /// A process beyond `max_members`.
    MembersFull,
    /// An address to dial beyond `max_candidates`.
    CandidatesFull,
    /// A session that was closed to make room for a new one.
    SessionEvicted,
    /// The record of a departed member that was removed to make room for another one.
    TombstoneEvicted,
    /// An outgoing datagram that the operating system refused to send.
    SendRefusal,
}

macro_rules! stats {
    (@type Histogram) => { Histogram };
    (@type $number:ident) => { u64 };
    (@value Histogram, $field:expr) => { MetricValue::Histogram(&$field) };
    (@value $kind:ident, $field:expr) => { MetricValue::$kind($field) };
    (@add Histogram, $sum:expr, $part:expr) => { $sum.add(&$part) };
    (@add $kind:ident, $sum:expr, $part:expr) => { $sum += $part };
    (@metric $($doc:literal)+, $name:ident: $kind:ident in $unit:ident, $of:expr) => {
        Metric {
            name: stringify!($name),
            unit: stringify!($unit),
            help: concat!($($doc),+).trim_ascii(),
            reason: None,
            topic: None,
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

        /// A node's counters since it started, and some gauges.
        ///
        /// The async API's `Cluster::stats` fills in the gauges, the counters for runs, shards and entities,
        /// `lock_waits` and `lock_holds`. They stay empty if you drive a [`Node`](crate::Node) yourself. In
        /// that case, get the current values from [`Status`](crate::Status).
        ///
        /// `Display` prints all values in the Prometheus text format, ready to serve at `GET /metrics`.
        #[derive(Clone, Debug, PartialEq, Eq, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize))]
        #[non_exhaustive]
        pub struct Stats {
            $($(#[doc = $doc])+ pub $name: stats!(@type $kind),)+
            $($(#[doc = $topic_doc])+ pub $topic_name: stats!(@type $topic_kind),)+
            /// Entity statistics for each topic that this node has run. The fields above hold their sums.
            /// Topics beyond the first 256 share the empty name.
            pub topics: BTreeMap<String, TopicStats>,
            /// When each job last succeeded as far as this node knows, in seconds since 1970, or 0 if it
            /// never has.
            ///
            /// This covers the first 256 jobs by key, and is not included in [`iter`](Self::iter). `Display`
            /// prints it as `quorate_job_last_success_timestamp_seconds`, so clear it first if the reader
            /// must not see the keys.
            pub job_successes: BTreeMap<String, u64>,
            drops: Drops,
        }

        impl Stats {
            /// Returns all values, for a metrics exporter. Metric names never depend on a peer or a lock.
            ///
            /// Entity metrics appear once for each of the [`topics`](Self::topics), or once without a topic
            /// if there are none. They are followed by one counter per [`DropReason`], all named `drops`.
            pub fn iter(&self) -> impl Iterator<Item = Metric<'_>> {
                let mut fields = alloc::vec![$(stats!(@metric $($doc)+, $name: $kind in $unit, self),)+];
                $(
                    let sum = stats!(@metric $($topic_doc)+, $topic_name: $topic_kind in $topic_unit, self);
                    if self.topics.is_empty() {
                        fields.push(sum);
                    }
                    fields.extend(self.topics.iter().enumerate().map(|(place, (topic, part))| Metric {
                        topic: Some(topic),
                        value: stats!(@value $topic_kind, part.$topic_name),
                        begins_family: place == 0,
                        ..sum
                    }));
                )+

                let drops = DropReason::ALL.iter().map(|&reason| Metric {
                    name: "drops",
                    unit: "drops",
                    help: "Datagrams, frames and records that were dropped, by reason.",
                    reason: Some(reason),
                    topic: None,
                    value: MetricValue::Counter(self.dropped(reason)),
                    begins_family: reason == DropReason::ALL[0],
                });
                fields.into_iter().chain(drops)
            }

            /// Adds a topic's values. Public only for the driver.
            #[doc(hidden)]
            pub fn add_topic(&mut self, topic: String, part: TopicStats) {
                $(stats!(@add $topic_kind, self.$topic_name, part.$topic_name);)+
                self.topics.insert(topic, part);
            }
        }
    };
}

stats! {
    /// Datagrams that the node received.
    datagrams_received: Counter in datagrams,
    /// Bytes in the received datagrams.
    bytes_received: Counter in bytes,
    /// Encrypted datagrams that were authentic and new. Altered or repeated datagrams do not count.
    datagrams_opened: Counter in datagrams,
    /// Datagrams that the node returned to be sent.
    datagrams_sent: Counter in datagrams,
    /// Bytes in the sent datagrams.
    bytes_sent: Counter in bytes,
    /// Completed handshakes, started by either side.
    handshakes: Counter in handshakes,
    /// Completed key renewals of sessions.
    rekeys: Counter in rekeys,
    /// Messages, requests and replies that were sent to a peer for the first time.
    messages_sent: Counter in messages,
    /// Messages, requests and replies that were received completely.
    messages_received: Counter in messages,
    /// Messages, requests and replies that this node has not sent, and casts that have failed. A broadcast
    /// counts once for each receiver that misses it, or once if it has not departed.
    messages_refused: Counter in messages,
    /// Parts of messages that were sent again.
    retransmits: Counter in parts,
    /// Times that a message of a peer had to wait, because the application reads too slowly.
    busy: Counter in messages,
    /// Times that this node itself found a member silent and suspected it.
    suspicions: Counter in members,
    /// Times that this node refuted a report that it was suspected or had failed.
    refutations: Counter in reports,
    /// Timeouts that were handled more than 100 ms late.
    late_timeouts: Counter in timeouts,
    /// Groups that this node created.
    groups_bootstrapped: Counter in groups,
    /// Groups that this node abandoned.
    groups_abandoned: Counter in groups,
    /// Times that this node was the standby and replaced the coordinator. Each is also an event, `Promoted`.
    promotions: Counter in groups,
    /// Other groups that this node met. Each is also an event, `ConflictDetected`.
    conflicts: Counter in groups,
    /// Reads of the witness that this node has begun.
    witness_reads: Counter in calls,
    /// Writes to the witness that this node has begun.
    witness_writes: Counter in calls,
    /// Calls to the witness that failed or got no answer in time.
    witness_failures: Counter in calls,
    /// Locks that were granted to this node.
    locks_granted: Counter in locks,
    /// Renewals of leases of this node.
    locks_renewed: Counter in leases,
    /// Locks that this node released.
    locks_released: Counter in locks,
    /// Locks that this node lost, because the lease ended, the lock was revoked or the group ended. Also
    /// counts the locks whose work was stopped shortly before the end of the lease.
    locks_lost: Counter in locks,
    /// Times that a lease was not renewed for two thirds of its length.
    locks_at_risk: Counter in locks,
    /// Times that the lease of a shard of entities, or of their replica, ran out and was suspended.
    locks_suspended: Counter in locks,
    /// Lock requests that were refused, timed out or were cancelled. Also counts lists and revocations of
    /// locks that timed out or were cancelled.
    lock_requests_failed: Counter in requests,
    /// Runs of jobs that have succeeded on this node.
    runs_finished: Counter in runs,
    /// Attempts of this node at runs of jobs that failed.
    runs_failed: Counter in attempts,
    /// Attempts of this node at runs of jobs that were interrupted.
    runs_interrupted: Counter in attempts,
    /// Runs that still worked or waited on this node when a later run was due.
    runs_overdue: Counter in runs,
    /// Runs of scheduled jobs that no replica has finished in time. Several nodes can count the same run.
    runs_missed: Counter in runs,
    /// Shards that have moved from another replica to this node.
    shards_moved: Counter in shards,
    /// Shards whose work has ended on this node, for any reason.
    shards_stopped: Counter in shards,
    /// Messages and requests that this node has refused: because they had waited too long, for lack of room,
    /// because they could not be read, or because their instance failed to start.
    requests_refused: Counter in requests,
    /// Streams that this node has ended, because their values had piled up here, unacknowledged or unread.
    subscribers_too_slow: Counter in streams,
    /// Times from the first transmission of a part of a message to its acknowledgement. Parts that were sent
    /// again do not count.
    round_trips: Histogram in seconds,
    /// Times from a lock request to its grant.
    lock_waits: Histogram in seconds,
    /// Times from the grant of a lock to its release or loss.
    lock_holds: Histogram in seconds,
    /// Number of other members.
    members: Gauge in members,
    /// Number of living members that have not acknowledged the messages of this node for 5 s.
    members_unreachable: Gauge in members,
    /// Number of members that may become voters, including this node if it is eligible.
    eligible_present: Gauge in members,
    /// 1 if a quorum of voters is present, or with a witness if a coordinator can grant locks. Otherwise 0.
    has_quorum: Gauge in boolean,
    /// 1 if this node can probably get locks now, as `Health::can_lock` reports it. Otherwise 0.
    can_lock: Gauge in boolean,
    /// 1 if the cluster has two voters and the witness names a standby, so that either voter may crash.
    /// Otherwise 0.
    has_standby: Gauge in boolean,
    /// 1 if a cluster with a witness has two voters and no standby, so that a crash can cost all locks.
    /// Otherwise 0.
    lacks_standby: Gauge in boolean,
    /// 1 if losing one of three or more zones would cost the quorum, or if only some replicas have a zone.
    /// Otherwise 0.
    zone_risk: Gauge in boolean,
    /// Number of live voters above the number that the settings allow, once there have been too many for a
    /// minute.
    surplus_voters: Gauge in members,
    /// 1 if the witness fails for this node or for the coordinator, otherwise 0.
    witness_fails: Gauge in boolean,
    /// 1 if the records of some jobs do not fit into the witness, otherwise 0.
    witness_full: Gauge in boolean,
    /// 1 if another process uses a copy of the record of the witness, otherwise 0.
    witness_copied: Gauge in boolean,
    /// Whole seconds until all locks are lost, while the witness fails for the coordinator. Otherwise 0.
    locks_lost_in: Gauge in seconds,
    /// Number of locks that this node holds.
    locks_held: Gauge in locks,
    /// Number of open lock requests of this node.
    lock_requests_open: Gauge in requests,
    /// Number of runs on this node that are overdue, or that wait instead of an overdue run.
    runs_late: Gauge in runs,
    /// Number of shards that this node runs.
    shards_running: Gauge in shards,
    /// Number of shards without a living owner, in the sets of shards in which this node takes part.
    shards_unowned: Gauge in shards,
    /// Number of streams that the instances on this node send.
    subscribers: Gauge in streams,
    /// 1 if the application has not run for 10 s, so that this node withholds renewals. Otherwise 0.
    application_blocked: Gauge in boolean,
    ;
    /// Instances of entities that have begun on this node.
    entities_started: Counter in instances,
    /// Instances that have ended because they were idle.
    entities_idled: Counter in instances,
    /// Instances that have ended to make room for other keys.
    entities_evicted: Counter in instances,
    /// Instances that have ended because their shard has moved, or this node has stopped.
    entities_moved: Counter in instances,
    /// Instances that have returned before their inbox ended.
    entities_returned: Counter in instances,
    /// Instances that have returned an error, or have panicked.
    entities_failed: Counter in instances,
    /// Instances that were dropped without a save: they were stuck, or their lease or their time to save had
    /// ended.
    entities_dropped: Counter in instances,
    /// Instances that were found stuck: a request has waited in vain, and they have taken none meanwhile.
    entities_found_stuck: Counter in instances,
    /// Requests for entities that this node has refused. They also count in `requests_refused`.
    entity_requests_refused: Counter in requests,
    /// Alarms that this node has sent to its instances, including repeats.
    alarms_sent: Counter in alarms,
    /// Queries for alarms that have failed, or have not answered in time.
    alarm_queries_failed: Counter in queries,
    /// Times that requests have waited in the inbox of an instance before it took them.
    entity_request_waits: Histogram in seconds,
    /// Number of instances of entities on this node.
    entities_running: Gauge in instances,
    /// Number of instances that are stuck.
    entities_stuck: Gauge in instances,
    /// Number of requests in the inboxes of instances.
    entity_requests_waiting: Gauge in requests,
    /// Whole seconds by which the oldest row in the last query for alarms was overdue, whichever replica owns
    /// it.
    alarm_delay: Gauge in seconds,
    /// Number of shards of entities whose leases are suspended, so that their instances sleep.
    shards_suspended: Gauge in shards,
}

/// One value from [`Stats::iter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metric<'a> {
    /// Name of the field in [`Stats`], or `drops`.
    pub name: &'static str,
    /// Unit of the value, for example `bytes`.
    pub unit: &'static str,
    /// A one-line description of the value.
    pub help: &'static str,
    /// The reason, for a `drops` counter. `None` for all other values.
    pub reason: Option<DropReason>,
    /// The topic, for an entity metric. `None` for all other values.
    pub topic: Option<&'a str>,
    /// The value.
    pub value: MetricValue<'a>,
    /// Whether this is the first value with its name. Those form a metric family, which has a single header.
    begins_family: bool,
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

        let label = match (self.reason, self.topic) {
            (Some(reason), _) => format!("reason=\"{}\"", reason.name()),
            (_, Some(topic)) => format!("topic=\"{}\"", escape(topic)),
            (None, None) => String::new(),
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
pub enum MetricValue<'a> {
    /// A number that never decreases.
    Counter(u64),
    /// A current value, which can go up or down.
    Gauge(u64),
    /// A distribution of durations.
    Histogram(&'a Histogram),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Drops([u64; REASONS]);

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
    /// Returns how often something was dropped for this reason.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        // The array has one element for each variant.
        self.drops.0[reason as usize]
    }

    /// Returns the reasons that have occurred, with their counts.
    pub fn drops(&self) -> impl Iterator<Item = (DropReason, u64)> + '_ {
        DropReason::ALL
            .iter()
            .map(|&reason| (reason, self.dropped(reason)))
            .filter(|&(_, count)| count > 0)
    }

    #[track_caller]
    pub(crate) fn drop(&mut self, reason: DropReason) {
        // Many places share a reason, so the log also names the caller.
        trace!("drops", ?reason, at = %core::panic::Location::caller(), "dropped");
        self.drops.0[reason as usize] += 1;
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAME: &str = "quorate_job_last_success_timestamp_seconds";

        for metric in self.iter() {
            writeln!(f, "{metric}")?;
        }

        if !self.job_successes.is_empty() {
            let help = "When the job last succeeded, as far as this node knows. 0 stands for never.";
            writeln!(f, "# HELP {NAME} {help}\n# TYPE {NAME} gauge")?;
        }
        for (key, time) in &self.job_successes {
            let key = escape(key);
            writeln!(f, "{NAME}{{key=\"{key}\"}} {time}")?;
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
    fn metrics_print_as_prometheus_text() {
        let mut stats = Stats {
            bytes_sent: 7,
            members: 2,
            ..Stats::default()
        };
        stats.round_trips.record(Duration::from_millis(3));
        stats.drop(DropReason::Replayed);

        let find = |name, reason| {
            let mut found = stats
                .iter()
                .filter(|metric| (metric.name, metric.reason) == (name, reason));
            let metric = found.next().unwrap();
            assert_eq!(found.next(), None);
            (metric.unit, metric.value)
        };
        assert_eq!(find("bytes_sent", None), ("bytes", MetricValue::Counter(7)));
        assert_eq!(find("members", None), ("members", MetricValue::Gauge(2)));
        let round_trips = MetricValue::Histogram(&stats.round_trips);
        assert_eq!(find("round_trips", None), ("seconds", round_trips));
        let replayed = Some(DropReason::Replayed);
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
