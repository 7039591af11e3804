//! Config validation. All faults are reported at once, each with its field, value and allowed range.

use super::characters::{find_leftover, find_stray_character, is_control_character};
use super::seed::is_srv_name;
use super::{
    Config, DRIFT_PERMILLE, LockMode, MAX_CLUSTER_SIZE, MAX_METADATA, MAX_NAME, MAX_TTL, Role, Security,
    Seed, WitnessUrl, ms, secs,
};
use crate::base::{Duration, is_shareable};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::{self, Debug, Display};

/// The value of the `security` fault when no key is set.
const NO_KEY: &str = "(unset)";
/// The field of the fault for a misspelt variable. Its value is the wrong name, and it allows the right one.
pub(crate) const VARIABLE_NAME: &str = "variable name";
/// What to know before correcting a value that running replicas may be using.
const CHANGING_CLUSTER_NAME: &str =
    ". If replicas are running with this name, changing it takes a full shutdown";
const CHANGING_RECORD: &str = "If replicas are running with this URL, correcting it takes a full shutdown, and a \
    new record has no job records. To keep an old file, rename it. To keep an old Postgres row, percent-encode its \
    name, such as %22 for a quote";

/// One invalid value in a config.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigFault {
    /// Name of the field.
    pub field: &'static str,
    /// The invalid value, as text.
    pub value: String,
    /// The allowed values as text, or how to provide a missing key.
    pub allowed: String,
}

impl Display for ConfigFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // This is the first error that most users see, and `security` is not a setting that they know.
        if self.field == "security" && self.value == NO_KEY {
            return write!(f, "missing encryption key: {}", self.allowed);
        }

        let mut value = String::new();
        for ch in self.value.chars() {
            if is_control_character(ch) {
                value.extend(ch.escape_default());
            } else {
                value.push(ch);
            }
        }

        if self.is_misspelt_variable() {
            return write!(
                f,
                "unknown variable {value}: rename it to {}, or unset it",
                self.allowed
            );
        }
        write!(f, "{} = {value}: must be {}", self.field, self.allowed)
    }
}

/// The error returned for an invalid config. It lists every fault.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConfigError {
    /// The faults. There is always at least one.
    pub faults: Vec<ConfigFault>,
}

impl Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid configuration")?;
        for (index, fault) in self.faults.iter().enumerate() {
            let separator = if index == 0 { ":" } else { ";" };
            write!(f, "{separator} {fault}")?;
        }
        Ok(())
    }
}

/// Shows the same text as `Display`, because this is what `main` prints when it returns the error.
impl Debug for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl core::error::Error for ConfigError {}

/// Collects the faults that validation finds.
pub(super) struct Faults(Vec<ConfigFault>);

impl Faults {
    fn into_result(self) -> Result<(), ConfigError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(ConfigError { faults: self.0 })
        }
    }

    pub(super) fn add(&mut self, field: &'static str, value: impl Debug, allowed: impl Into<String>) {
        self.0.push(ConfigFault {
            field,
            value: format!("{value:?}"),
            allowed: allowed.into(),
        });
    }

    pub(super) fn range<T: PartialOrd + Debug>(&mut self, field: &'static str, value: T, min: T, max: T) {
        if value < min || value > max {
            self.add(field, value, format!("{min:?} to {max:?}"));
        }
    }

    /// Refuses what makes a name differ from the one that was meant. `advice` ends the message.
    fn name(&mut self, field: &'static str, name: &str, advice: &str) {
        if name.contains(is_control_character) {
            self.add(field, name, format!("free of control characters{advice}"));
        } else if let Some(leftover) = find_leftover(name) {
            let allowed = format!("just the name, but it has {leftover}{advice}");
            self.add(field, name, allowed);
        }
    }

    fn length(&mut self, field: &'static str, len: usize, min: usize, max: usize) {
        if len < min || len > max {
            self.0.push(ConfigFault {
                field,
                value: format!("{len} bytes"),
                allowed: format!("{min} to {max} bytes"),
            });
        }
    }
}

/// Checks a new value of `metadata`.
///
/// # Errors
/// The error of a config with that value.
pub fn check_metadata(metadata: &[u8]) -> Result<(), ConfigError> {
    let mut faults = Faults(Vec::new());
    faults.length("metadata", metadata.len(), 0, MAX_METADATA);
    faults.into_result()
}

/// Describes the first thing in a witness URL that was probably not meant to be part of it. The description quotes
/// no value, because the URL may contain a password.
fn find_stray_text(url: &WitnessUrl) -> Option<String> {
    // A quote or a variable at the start hides the scheme.
    if url.kind().is_none()
        && let Some(leftover) = find_leftover(url.expose())
    {
        return Some(leftover.into());
    }

    let in_parameter = |(name, value)| Some(format!("{} in its {name}", find_leftover(value)?));
    let path = url.expose().strip_prefix("file:").map(|path| ("path", path));
    find_stray_character(url).or_else(|| url.record_parameters().chain(path).find_map(in_parameter))
}

impl Config {
    /// Checks every field, and the constraints between fields.
    ///
    /// # Errors
    /// [`ConfigError`] with all faults.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut faults = Faults(Vec::new());
        self.check_seeds(&mut faults);
        self.check_security(&mut faults);
        self.check_identity(&mut faults);
        self.check_cluster(&mut faults);
        self.check_membership_timing(&mut faults);
        self.check_consensus(&mut faults);
        self.check_locks(&mut faults);
        self.check_messaging(&mut faults);
        self.check_limits(&mut faults);

        faults.into_result()
    }

    fn check_seeds(&self, faults: &mut Faults) {
        if self.seeds.len() > 64 {
            faults.add("seeds", self.seeds.len(), "at most 64 entries");
        }

        for seed in &self.seeds {
            // Someone may have put a witness URL here by mistake, along with its password.
            let shown = if seed.contains(['@', '=']) {
                "(hidden)"
            } else {
                seed
            };

            if is_srv_name(seed) {
                let allowed = "a name with A or AAAA records, because SRV records are not supported. If the \
                    replicas' ports vary, use a witness (QUORATE_WITNESS), which needs no seeds";
                faults.add("seeds", shown, allowed);
            } else if let Err(error) = Seed::parse(seed, self.seed_port()) {
                faults.add("seeds", shown, error.to_string().trim_start_matches("must be "));
            }
        }
    }

    fn check_security(&self, faults: &mut Faults) {
        if matches!(self.security, Security::Unset) && self.locks.mode() != LockMode::Alone {
            let mut remedy = String::from("set QUORATE_KEY or QUORATE_KEY_FILE, or call `Config::key`");
            // QUORATE_ALONE can't be combined with another lock mode.
            if self.locks.mode() == LockMode::Off {
                remedy.push_str(". To try a single node without a key, set QUORATE_ALONE=true");
            } else {
                remedy.push_str(". To test without a key, call `Config::insecure`");
            }
            faults.add("security", format_args!("{NO_KEY}"), remedy);
        }

        if self.has_insecure_variable && matches!(self.security, Security::Keys(_)) {
            faults.add(
                "QUORATE_INSECURE",
                "true",
                "false or unset, because the program sets a key",
            );
        }
    }

    /// Checks the node's addresses, names, zone and metadata.
    fn check_identity(&self, faults: &mut Faults) {
        if let Err(error) = self.bind_addr() {
            faults.0.extend(error.faults);
        }
        if let Some(addr) = self.advertise
            && (addr.port() == 0 || !is_shareable(addr.ip()))
        {
            faults.add(
                "advertise",
                addr,
                "a unicast address (not link-local) with a port from 1 to 65535",
            );
        }

        faults.length("cluster_name", self.cluster_name.len(), 1, MAX_NAME);
        faults.length("name", self.name.len(), 0, MAX_NAME);
        faults.length("zone", self.zone.len(), 0, MAX_NAME);
        faults.length("metadata", self.metadata.len(), 0, MAX_METADATA);

        faults.name("cluster_name", &self.cluster_name, CHANGING_CLUSTER_NAME);
        faults.name("name", &self.name, "");
        faults.name("zone", &self.zone, "");
        for voter in self.locks.voter_names() {
            if voter.contains(|ch: char| ch.is_whitespace() || matches!(ch, ';' | '[' | ']')) {
                faults.add(
                    "voters",
                    voter,
                    "names without white space, brackets or comments, separated by commas",
                );
            } else {
                faults.name("voters", voter, "");
            }
        }
    }

    fn check_cluster(&self, faults: &mut Faults) {
        match self.locks.witness_url().and_then(find_stray_text) {
            Some(stray) => {
                let allowed = format!(
                    "written without that, because it can select a different record. {CHANGING_RECORD}"
                );
                faults.add("witness", format_args!("(a URL with {stray})"), allowed);
            }
            None => self.locks.check(faults),
        }
        if self.locks.mode() == LockMode::Alone {
            self.check_alone(faults);
        }

        // A group has one or two extra seats while it is replacing some.
        faults.range("max_voters", self.max_voters, 1, MAX_CLUSTER_SIZE - 2);
        faults.range("max_ttl", self.max_ttl, *MAX_TTL.start(), *MAX_TTL.end());
        let drift = self.drift_permille;
        faults.range(
            "drift_permille",
            drift,
            *DRIFT_PERMILLE.start(),
            *DRIFT_PERMILLE.end(),
        );
    }

    /// Checks that a node that is alone was not meant to be a replica. If it was, every replica of its
    /// service would hold every lock.
    fn check_alone(&self, faults: &mut Faults) {
        // Every cluster needs a key or `insecure`, so no replica's config gets past this.
        if !matches!(self.security, Security::Unset) {
            let allowed = "unset when running alone (QUORATE_ALONE or `Locks::alone`), where locks are \
                local to one process. To run a cluster, set QUORATE_WITNESS or QUORATE_CLUSTER_SIZE instead; \
                to run alone, unset QUORATE_KEY, QUORATE_KEY_FILE and QUORATE_INSECURE";
            faults.add("security", format_args!("(set)"), allowed);
        }

        // A deployment that has lost its variables must fail, instead of falling back to the program's
        // choice.
        if self.lacks_alone_variable {
            let allowed = "set with QUORATE_ALONE=true, because the program reads its settings from the \
                environment. Remove `Locks::alone()` from the program, or \"alone\" from its config file";
            faults.add("locks", format_args!("alone"), allowed);
        }

        if !self.seeds.is_empty() {
            let allowed = "empty when running alone, where locks are local to one process";
            faults.add("seeds", self.seeds.len(), allowed);
        }
        if self.role != Role::Eligible {
            faults.add(
                "role",
                format_args!("{}", self.role),
                "eligible when running alone",
            );
        }
    }

    fn check_membership_timing(&self, faults: &mut Faults) {
        let interval = self.tuning.heartbeat_interval;
        faults.range("heartbeat_interval", interval, ms(50), secs(10));
        if self.tuning.suspect_timeout < interval.saturating_mul(2)
            || self.tuning.suspect_timeout >= self.tuning.heartbeat_timeout
        {
            let allowed = format!(
                "at least twice heartbeat_interval ({interval:?}) and below heartbeat_timeout ({:?})",
                self.tuning.heartbeat_timeout
            );
            faults.add("suspect_timeout", self.tuning.suspect_timeout, allowed);
        }
        faults.range(
            "heartbeat_timeout",
            self.tuning.heartbeat_timeout,
            ms(150),
            secs(600),
        );

        faults.range("probe_timeout", self.tuning.probe_timeout, ms(10), secs(10));
        faults.range("gossip_interval", self.tuning.gossip_interval, ms(20), secs(10));

        if let Some(refresh) = self.tuning.refresh_interval {
            faults.range("refresh_interval", refresh, secs(1), Duration::from_secs(86_400));
        }
        faults.range("heal_interval", self.tuning.heal_interval, ms(100), secs(600));

        faults.range(
            "tombstone_timeout",
            self.tuning.tombstone_timeout,
            secs(20),
            secs(18 * 3600),
        );
        if self.tuning.tombstone_timeout < self.tuning.heartbeat_timeout.saturating_mul(6) {
            faults.add(
                "tombstone_timeout",
                self.tuning.tombstone_timeout,
                "at least six times heartbeat_timeout",
            );
        }

        faults.range("leave_timeout", self.tuning.leave_timeout, ms(0), secs(10));
    }

    fn check_consensus(&self, faults: &mut Faults) {
        let heartbeat = self.tuning.consensus_heartbeat;
        faults.range("consensus_heartbeat", heartbeat, ms(5), secs(10));
        faults.range(
            "election_timeout",
            self.tuning.election_timeout,
            heartbeat.saturating_mul(4).min(secs(60)),
            secs(60),
        );

        faults.range("bootstrap_wait", self.tuning.bootstrap_wait, ms(0), secs(60));
        faults.range("leave_wait", self.tuning.leave_wait, ms(0), secs(600));
    }

    fn check_locks(&self, faults: &mut Faults) {
        if let Some(ttl) = self.lock_ttl {
            faults.range("lock_ttl", ttl, secs(1), self.max_ttl.max(secs(1)));
        }
        faults.range("waiter_ttl", self.waiter_ttl, secs(2), secs(60));
        faults.range("max_waiters", self.max_waiters, 1, 1 << 16);
        faults.range("max_locks", self.max_locks, 1, 1 << 16);
        faults.range("max_lock_bytes", self.max_lock_bytes, 4 << 10, 8 << 20);
    }

    fn check_messaging(&self, faults: &mut Faults) {
        faults.range("message_timeout", self.message_timeout, ms(10), secs(600));
        faults.range("max_message_size", self.max_message_size, 1, 16 << 20);
        faults.range("message_queue_size", self.tuning.message_queue_size, 1, 1 << 16);
        faults.range("window_messages", self.tuning.window_messages, 1, 1024);
        faults.range(
            "window_bytes",
            self.tuning.window_bytes,
            self.max_message_size.min(16 << 20),
            64 << 20,
        );
    }

    fn check_limits(&self, faults: &mut Faults) {
        faults.range("max_members", self.tuning.max_members, 2, 1 << 16);
        faults.range("max_sessions", self.tuning.max_sessions, 64, 1 << 16);

        faults.range("max_half_open", self.tuning.max_half_open, 8, 4096);
        faults.range("max_dials", self.tuning.max_dials, 1, 1024);
        faults.range("dials_per_second", self.tuning.dials_per_second, 1, 10_000);
        faults.range(
            "challenges_per_second",
            self.tuning.challenges_per_second,
            1,
            1_000_000,
        );

        faults.range("max_candidates", self.tuning.max_candidates, 8, 1 << 16);
        faults.range("max_tombstones", self.tuning.max_tombstones, 16, 1 << 16);
        faults.range("outbox_bytes", self.tuning.outbox_bytes, 4 << 10, 16 << 20);
        faults.range("log_entries", self.tuning.log_entries, 64, 1 << 16);
    }
}
