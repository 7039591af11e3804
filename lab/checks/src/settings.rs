//! The list of all settings, and the values that they have in random runs.

use quorate_core::{Config, Duration};
use quorate_sim::lab::{Random, home_of};
use quorate_sim::{FaultKind, Host, Schedule};
use std::sync::LazyLock;

/// The fields of [`Config`] that are no settings.
const NOT_SETTINGS: [&str; 3] = ["tuning", "has_insecure_variable", "lacks_alone_variable"];
/// A run that is `tuned` changes one setting in this many.
const CHANGED_ONE_IN: u64 = 3;

static DEFAULTS: LazyLock<String> = LazyLock::new(|| format!("{:#?}", Config::default()));

/// Returns the names of all fields of [`Config`], and of its tuning.
fn fields() -> impl Iterator<Item = &'static str> {
    DEFAULTS
        .lines()
        .filter_map(|line| Some(line.trim().split_once(": ")?.0))
}

/// Returns the names of all settings. They come from the type itself, so a new one cannot be missing.
pub fn names() -> impl Iterator<Item = &'static str> {
    fields().filter(|name| !NOT_SETTINGS.contains(name))
}

/// Returns the settings that do not have their default values.
pub(crate) fn changed_in(config: &Config) -> Vec<&'static str> {
    let text = format!("{config:#?}");
    names()
        .filter(|name| lines_of(name, &text) != lines_of(name, &DEFAULTS))
        .collect()
}

/// Returns the lines of a field in the `Debug` text of a config. They end before the next field.
fn lines_of<'a>(name: &str, text: &'a str) -> Vec<&'a str> {
    let field_of = |line: &'a str| Some(line.trim().split_once(": ")?.0);
    let is_other_field =
        |line| field_of(line).is_some_and(|field| field != name && fields().any(|known| known == field));

    text.lines()
        .skip_while(|&line| field_of(line) != Some(name))
        .take_while(|&line| !is_other_field(line))
        .collect()
}

/// Draws the settings of one host that its schedule leaves open.
struct Tuner<'a> {
    schedule: &'a Schedule,
    host: Host,
    config: Config,
}

impl Tuner<'_> {
    /// Decides whether the run changes a setting. If so, returns the random stream for its value.
    fn draw(&self, name: &str) -> Option<Random> {
        let mut random = Random::new(self.schedule.seed, name, 0);
        random.one_in(CHANGED_ONE_IN).then_some(random)
    }

    /// In some runs, gives a setting the same value on all hosts.
    fn for_all(&mut self, name: &str, change: impl FnOnce(&mut Config, &mut Random)) {
        if let Some(mut random) = self.draw(name) {
            change(&mut self.config, &mut random);
        }
    }

    /// In some runs, gives a setting a different value on each host. Some hosts keep the default.
    fn for_each(&mut self, name: &str, change: impl FnOnce(&mut Config, &mut Random)) {
        let mut random = Random::new(self.schedule.seed, name, 1 + self.host.0 as u64);
        if self.draw(name).is_some() && !random.one_in(3) {
            change(&mut self.config, &mut random);
        }
    }

    fn tune_addresses(&mut self) {
        let schedule = self.schedule;
        let home = home_of(self.host);

        let has_pods = schedule.witness && schedule.by_name;
        let moves = |kind| matches!(kind, FaultKind::Rebind { .. } | FaultKind::Swap { .. });
        if !has_pods && !schedule.faults.iter().any(|fault| moves(fault.kind)) {
            self.config.advertise = self.host.0.is_multiple_of(2).then_some(home);
        }

        // Without a witness, a seed that stays silent would rightly keep the voters from founding a group.
        if schedule.witness && schedule.seeds {
            self.for_each("seeds", |config, random| {
                let place = random.below(2) as usize;
                let dead = random.choose(&["unknown.sim", "192.0.2.99:5000"]);
                config.seeds.insert(place, dead.to_owned());
            });
        }

        self.for_all("cluster_name", |config, random| {
            config.cluster_name = "c".repeat(random.choose(&[1, quorate_core::MAX_NAME]));
        });
        // The first hosts and all programs have to deliver messages after the chaos.
        if self.host.0 >= schedule.hosts && !schedule.program {
            self.for_each("may_cast", |config, _| config.may_cast = false);
        }
        self.for_each("segmentation_offload", |config, _| {
            config.segmentation_offload = false
        });
    }

    fn tune_locks(&mut self) {
        let later_ttls = self.schedule.faults.iter().filter_map(|fault| match fault.kind {
            FaultKind::MaxTtl { to } => Some(to),
            _ => None,
        });
        let shortest = later_ttls.fold(self.schedule.max_ttl, Duration::min);
        self.for_each("lock_ttl", |config, random| {
            config.lock_ttl = Some(random.millis(1_000, shortest.as_millis() as u64));
        });

        self.for_all("max_voters", |config, random| {
            config.max_voters = random.choose(&[2, 3, 4, 7])
        });
        self.for_all("drift_permille", |config, random| {
            config.drift_permille = random.choose(&[51, 70, 100]);
        });
        self.for_all("waiter_ttl", |config, random| {
            config.waiter_ttl = random.millis(2_000, 10_000)
        });
        self.for_each("max_lock_bytes", |config, random| {
            config.max_lock_bytes = random.scale(256 << 10, 8 << 20) as u32;
        });
    }

    fn tune_timers(&mut self) {
        if !self.schedule.fast {
            self.for_all("wan_timings", |config, _| *config = config.clone().wan_timings());
        }

        self.for_all("message_timeout", |config, random| {
            config.message_timeout = random.millis(3_000, 10_000);
        });
        self.for_all("refresh_interval", |config, random| {
            config.tuning.refresh_interval = Some(random.scaled_millis(1_000, 60_000));
        });
        self.for_all("leave_wait", |config, random| {
            config.tuning.leave_wait = random.millis(2_000, 15_000);
        });
        self.for_all("leave_timeout", |config, random| {
            config.tuning.leave_timeout = random.millis(200, 900);
        });
    }

    fn tune_limits(&mut self) {
        // The checkers expect every member in every list, so the limit leaves room for all that can exist.
        let added = self.schedule.faults.iter().map(|fault| match fault.kind {
            FaultKind::Crowd { count } => usize::from(count),
            _ => 0,
        });
        let members = 4 * self.schedule.hosts + added.sum::<usize>();
        self.for_each("max_members", |config, _| config.tuning.max_members = members);

        self.for_each("max_sessions", |config, _| config.tuning.max_sessions = 64);
        self.for_each("max_tombstones", |config, _| config.tuning.max_tombstones = 512);
        self.for_each("dials_per_second", |config, random| {
            config.tuning.dials_per_second = random.scale(20, 1_000) as u32;
        });
    }
}

/// Returns the config of a host. If the schedule is `tuned`, some settings get values from its seed.
pub(crate) fn tune(schedule: &Schedule, host: Host, config: Config) -> Config {
    if !schedule.tuned {
        return config;
    }

    let mut tuner = Tuner {
        schedule,
        host,
        config,
    };
    tuner.tune_addresses();
    tuner.tune_locks();
    tuner.tune_timers();
    tuner.tune_limits();
    tuner.config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_settings_are_listed() {
        let config = Config::default()
            .seed("a")
            .lock_ttl(Duration::from_secs(1))
            .tune(|tuning| tuning.refresh_interval(Duration::from_secs(1)));

        let mut changed = changed_in(&config);
        changed.sort_unstable();
        assert_eq!(changed, ["lock_ttl", "refresh_interval", "seeds"]);
    }
}
