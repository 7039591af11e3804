//! Reads the settings from environment variables.

use super::text::Text;
use super::{Config, ConfigError, ConfigFault, KeyRing, Locks, Security, WitnessUrl};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use std::ffi::{OsStr, OsString};
use zeroize::Zeroizing;

const KEY: &str = "QUORATE_KEY";
const KEY_FILE: &str = "QUORATE_KEY_FILE";
const INSECURE: &str = "QUORATE_INSECURE";
/// Replaces a secret value in error messages.
const HIDDEN: &str = "(hidden)";
/// Length of the shortest text that could be a key: base64 without padding.
const MIN_KEY_TEXT: usize = 43;

/// Expands to the name of a field's variable, for example `QUORATE_MAX_TTL` for `max_ttl`.
macro_rules! variable {
    ($field:ident) => {{
        const LOWER: &str = concat!("QUORATE_", stringify!($field));
        const UPPER: [u8; LOWER.len()] = $crate::base::config::env::upper(LOWER);
        const NAME: &str = match core::str::from_utf8(&UPPER) {
            Ok(name) => name,
            Err(_) => LOWER,
        };
        NAME
    }};
}
pub(super) use variable;

pub(super) const fn upper<const N: usize>(text: &str) -> [u8; N] {
    let mut upper = [0; N];
    upper.copy_from_slice(text.as_bytes());
    upper.make_ascii_uppercase();
    upper
}

impl Config {
    /// Reads the settings from environment variables.
    ///
    /// Each field has a variable named after it in upper case, such as `QUORATE_SEEDS` or `QUORATE_MAX_TTL`.
    /// A field whose variable is unset keeps its default. Unknown variables are ignored, because Kubernetes
    /// sets some with the same prefix for a service named `quorate`.
    ///
    /// | setting | form |
    /// |---|---|
    /// | `seeds`, `voters` | a comma-separated list: `a.example:5000,b.example` |
    /// | `role` | `eligible` or `observer` |
    /// | durations | a whole number of `ms`, `s`, `m` or `h`: `500ms`, `15s` |
    /// | optional values | `none` for `None` |
    ///
    /// [`Locks`] lists the variables for `locks`. At most one of them may be set. A config that has read the
    /// environment is [alone](Locks::alone) only if `QUORATE_ALONE=true` says so.
    ///
    /// The key comes from one of the following variables. Again, at most one may be set:
    ///
    /// - `QUORATE_KEY_FILE` names a key file; see [`KeyRing::parse`].
    /// - `QUORATE_KEY` holds the key itself, or several keys separated by commas, of which the first
    ///   encrypts. Prefer the file, because child processes inherit variables and crash reports often include
    ///   them. Errors never show the value.
    /// - `QUORATE_INSECURE=true` selects [`Config::insecure`]. It never overrides a key: if the program also
    ///   sets one, before or after this call, [`Config::validate`] fails and the node does not start.
    ///
    /// # Errors
    /// [`ConfigError`] with all faults, if a value is malformed or the key file cannot be read. Values that
    /// are merely out of range are left to [`Config::validate`], so that the application can adjust them
    /// first.
    pub fn from_env() -> Result<Self, ConfigError> {
        Self::default().with_env()
    }

    /// Overrides the settings whose environment variable is set, as described in [`Config::from_env`]. The
    /// rest keep their values, for example those from a file.
    ///
    /// # Errors
    /// The same as [`Config::from_env`].
    pub fn with_env(self) -> Result<Self, ConfigError> {
        self.with_variables(std::env::vars_os())
    }

    fn with_variables(
        self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, ConfigError> {
        let mut variables = Variables {
            values: variables.into_iter().collect(),
            found: Vec::new(),
            faults: Vec::new(),
        };
        let mut config = self;
        config.read_variables(&mut variables);

        let locks = variables.locks();
        config.lacks_alone_variable = locks != Some(Locks::alone());
        if let Some(locks) = locks {
            // Otherwise one forgotten variable would let each replica of a service hold every lock.
            if locks == Locks::alone() && ![Locks::default(), Locks::alone()].contains(&config.locks) {
                let allowed = alloc::format!(
                    "unset, because the program or its config file sets locks to {}",
                    config.locks.mode()
                );
                variables.fault(variable!(alone), "true", allowed);
            }
            config.locks = locks;
        }

        match variables.security() {
            Security::Unset => {}
            Security::Insecure => {
                // A forgotten variable must not open the cluster. Keep the key, and let `validate` report the
                // conflict.
                config.has_insecure_variable = true;
                if matches!(config.security, Security::Unset) {
                    config.security = Security::Insecure;
                }
            }
            security => config.security = security,
        }

        let Variables {
            found, mut faults, ..
        } = variables;
        if faults.is_empty() {
            return Ok(config);
        }

        // The operator has to fix the variables anyway, so report out-of-range values as well.
        if let Err(error) = config.validate() {
            for fault in error.faults {
                if let Some(variable) = found.iter().find(|variable| variable.field == fault.field) {
                    faults.push(ConfigFault {
                        field: variable.name,
                        ..fault
                    });
                }
            }
        }
        Err(ConfigError { faults })
    }
}

/// The environment variables, and what reading them has turned up so far.
pub(super) struct Variables {
    values: BTreeMap<OsString, OsString>,
    /// The variables that were read successfully.
    found: Vec<FoundVariable>,
    faults: Vec<ConfigFault>,
}

/// A variable that has set a field.
struct FoundVariable {
    field: &'static str,
    name: &'static str,
}

/// A setting for locks, and the variable that selected it.
struct LocksChoice {
    variable: &'static str,
    locks: Locks,
}

impl Variables {
    /// Sets a field if its variable exists.
    pub(super) fn read<T: Text>(&mut self, field: &'static str, name: &'static str, setting: &mut T) {
        let Some(value) = self.values.get(OsStr::new(name)) else {
            return;
        };

        match value.to_str().and_then(T::read) {
            Some(value) => {
                *setting = value;
                self.found.push(FoundVariable { field, name });
            }
            None => {
                // A witness URL may contain a password.
                let value = match field {
                    "witness" => String::from(HIDDEN),
                    _ => value.to_string_lossy().into_owned(),
                };
                self.fault(name, value, T::FORM);
            }
        }
    }

    /// Returns the setting for locks, if a variable selects one. Variables that are empty or `false` are
    /// ignored.
    fn locks(&mut self) -> Option<Locks> {
        let choices = [
            self.choice("witness", variable!(witness), |url: WitnessUrl| {
                Some(Locks::witness(url))
            }),
            self.choice("voters", variable!(voters), |names: Vec<String>| {
                Some(Locks::voters(names))
            }),
            self.choice("cluster_size", variable!(cluster_size), |size| {
                Some(Locks::cluster_size(size))
            }),
            self.switch(variable!(best_effort_locks), Locks::best_effort()),
            self.switch(variable!(alone), Locks::alone()),
        ];

        let mut choices = choices.into_iter().flatten();
        let LocksChoice {
            variable: first,
            locks,
        } = choices.next()?;
        for other in choices {
            let allowed = alloc::format!("unset if {first} is set, because they are mutually exclusive");
            self.fault(other.variable, "(set)", allowed);
        }
        Some(locks)
    }

    /// Reads a boolean variable that selects `locks` if it is true.
    fn switch(&mut self, name: &'static str, locks: Locks) -> Option<LocksChoice> {
        self.choice("locks", name, |is_on: bool| is_on.then_some(locks))
    }

    /// Reads one of the variables for locks. Returns `None` if it is unset, empty or malformed, or if
    /// `choose` declines its value.
    fn choice<T: Text + Default>(
        &mut self,
        field: &'static str,
        name: &'static str,
        choose: impl FnOnce(T) -> Option<Locks>,
    ) -> Option<LocksChoice> {
        if self.values.get(OsStr::new(name))?.is_empty() {
            return None;
        }

        let earlier_faults = self.faults.len();
        let mut value = T::default();
        self.read(field, name, &mut value);
        if self.faults.len() != earlier_faults {
            return None;
        }

        let locks = choose(value)?;
        Some(LocksChoice {
            variable: name,
            locks,
        })
    }

    /// Returns the security setting that the variables select. An empty `QUORATE_KEY` counts as unset.
    fn security(&mut self) -> Security {
        let mut insecure = false;
        self.read("insecure", INSECURE, &mut insecure);

        // Take the key out of the map, so that this copy is wiped after use.
        let path = self.values.remove(OsStr::new(KEY_FILE));
        let text = self
            .values
            .remove(OsStr::new(KEY))
            .map(|text| Zeroizing::new(text.into_encoded_bytes()))
            .filter(|text| !text.is_empty());

        match (path, text) {
            (None, None) if insecure => return Security::Insecure,
            (None, None) => {}
            _ if insecure => {
                let allowed = "false or unset if QUORATE_KEY_FILE or QUORATE_KEY is set";
                self.fault(INSECURE, "true", allowed);
            }
            (Some(_), Some(_)) => self.fault(KEY, HIDDEN, "unset if QUORATE_KEY_FILE is set"),
            (Some(path), None) => return self.keys_in_file(&path),
            (None, Some(text)) => return self.keys_in_variable(&text),
        }
        Security::Unset
    }

    fn keys_in_variable(&mut self, text: &[u8]) -> Security {
        let lines = Zeroizing::new(String::from_utf8_lossy(text).replace(',', "\n"));
        let Ok(keys) = KeyRing::parse(&lines) else {
            let allowed = "1 to 8 comma-separated keys, each 64 hex digits or 44 base64 characters";
            self.fault(KEY, HIDDEN, allowed);
            return Security::Unset;
        };
        Security::Keys(keys)
    }

    fn keys_in_file(&mut self, path: &OsStr) -> Security {
        let keys = std::fs::read_to_string(path)
            .map_err(|error| error.to_string())
            .and_then(|text| KeyRing::parse(&Zeroizing::new(text)).map_err(|error| error.to_string()));

        match keys {
            Ok(keys) => Security::Keys(keys),
            Err(error) => {
                // Someone may have put the key itself in this variable, so a long value is only shown if the
                // file exists.
                let shown = if path.len() < MIN_KEY_TEXT || std::path::Path::new(path).exists() {
                    path.to_string_lossy().into_owned()
                } else {
                    String::from("(hidden in case it is a key)")
                };
                self.fault(
                    KEY_FILE,
                    shown,
                    alloc::format!("a file with one key per line ({error})"),
                );
                Security::Unset
            }
        }
    }

    fn fault(&mut self, field: &'static str, value: impl Into<String>, allowed: impl Into<String>) {
        self.faults.push(ConfigFault {
            field,
            value: value.into(),
            allowed: allowed.into(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Duration, Role, SecretKey};

    fn read(variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        Config::default().with_variables(variables.iter().map(|(name, value)| (name.into(), value.into())))
    }

    fn faults(variables: &[(&str, &str)]) -> Vec<(&'static str, String)> {
        let faults = read(variables).unwrap_err().faults;
        faults
            .into_iter()
            .map(|fault| (fault.field, fault.value))
            .collect()
    }

    /// A file that is removed at the end of the test.
    struct KeyFile(std::path::PathBuf);

    impl KeyFile {
        fn new(name: &str, text: &[u8]) -> Self {
            let path = std::env::temp_dir().join(alloc::format!("quorate-{}-{name}", std::process::id()));
            std::fs::write(&path, text).unwrap();
            Self(path)
        }

        fn path(&self) -> &str {
            self.0.to_str().unwrap()
        }
    }

    impl Drop for KeyFile {
        fn drop(&mut self) {
            let _ = std::fs::remove_file(&self.0);
        }
    }

    #[test]
    fn variables_set_fields_of_every_type() {
        let config = read(&[
            ("QUORATE_SEEDS", "a.example:5000, b.example"),
            ("QUORATE_BIND", "7000"),
            ("QUORATE_ADVERTISE", "10.0.0.1:5000"),
            ("QUORATE_ZONE", "eu-west-1a"),
            ("QUORATE_METADATA", "http://10.0.0.1"),
            ("QUORATE_ROLE", "observer"),
            ("QUORATE_CLUSTER_SIZE", "3"),
            ("QUORATE_MAX_TTL", "15s"),
            ("QUORATE_REFRESH_INTERVAL", "none"),
            ("QUORATE_MAX_MEMBERS", "40"),
            ("QUORATE_INSECURE", "true"),
        ])
        .unwrap();

        assert_eq!(config.validate(), Ok(()));
        assert_eq!(config.seeds, ["a.example:5000", "b.example"]);
        assert_eq!(config.bind_addr(), Ok("[::]:7000".parse().unwrap()));
        assert_eq!(config.advertise, "10.0.0.1:5000".parse().ok());
        assert_eq!(config.zone, "eu-west-1a");
        assert_eq!(config.metadata, b"http://10.0.0.1");
        assert_eq!(config.role, Role::Observer);
        assert_eq!(
            (config.locks.fixed_voters(), config.max_ttl),
            (3, Duration::from_secs(15))
        );
        assert_eq!(config.tuning.refresh_interval, None);
        assert_eq!(config.tuning.max_members, 40);
        assert!(matches!(config.security, Security::Insecure));
    }

    #[test]
    fn settings_without_variable_stay() {
        let before = Config::default()
            .seed("a.example")
            .insecure()
            .locks(Locks::cluster_size(5))
            .name("a");
        let variables = [("QUORATE_CLUSTER_SIZE".into(), "3".into())];
        let config = before.with_variables(variables).unwrap();
        assert_eq!((config.locks.fixed_voters(), config.name.as_str()), (3, "a"));
        assert_eq!(config.seeds, ["a.example"]);
        assert!(matches!(config.security, Security::Insecure));
    }

    #[test]
    fn variables_for_locks_are_refused_when_two_are_set() {
        let unused = [("QUORATE_VOTERS", ""), ("QUORATE_BEST_EFFORT_LOCKS", "false")];
        let config = read(&[unused[0], unused[1], ("QUORATE_ALONE", "true")]).unwrap();
        assert_eq!((&config.locks, config.validate()), (&Locks::alone(), Ok(())));
        let error = read(&[
            ("QUORATE_WITNESS", "postgres://a:secret@b/c"),
            ("QUORATE_ALONE", "true"),
        ]);
        let text = error.unwrap_err().to_string();
        assert!(
            text.contains("QUORATE_ALONE = (set): must be unset if QUORATE_WITNESS is set"),
            "{text}"
        );
    }

    #[test]
    fn alone_is_refused_when_program_has_chosen_witness() {
        let variables = [("QUORATE_ALONE".into(), "true".into())];
        let config = Config::default().locks(Locks::witness("file:/a"));
        let error = config.with_variables(variables).unwrap_err().to_string();
        assert!(
            error.contains("QUORATE_ALONE") && error.contains("witness"),
            "{error}"
        );
    }

    #[test]
    fn alone_is_refused_unless_environment_asks_for_nothing_else() {
        let secret = "ab".repeat(32);
        let key = ("QUORATE_KEY", secret.as_str());
        let insecure = ("QUORATE_INSECURE", "true");
        let witness = ("QUORATE_WITNESS", "file:/a");
        let alone = ("QUORATE_ALONE", "true");

        let alone_first = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
            let config = Config::default().locks(Locks::alone());
            config.with_variables(variables).unwrap()
        };
        let alone_last = |variables: &[(&str, &str)]| read(variables).unwrap().locks(Locks::alone());

        for variables in [&[][..], &[key], &[insecure], &[key, alone], &[insecure, alone]] {
            assert!(alone_first(variables).validate().is_err(), "{variables:?}");
            assert!(alone_last(variables).validate().is_err(), "{variables:?}");
        }
        assert!(alone_last(&[witness]).validate().is_err());
        assert!(alone_last(&[key, witness]).validate().is_err());

        assert_eq!(alone_first(&[alone]).validate(), Ok(()));
        assert_eq!(alone_last(&[alone]).validate(), Ok(()));

        // Here the variable replaces the program's choice.
        let replaced = alone_first(&[key, witness]);
        assert_eq!(replaced.validate(), Ok(()));
        assert_eq!(replaced.locks, Locks::witness("file:/a"));
    }

    #[test]
    fn insecure_variable_is_refused_when_program_sets_key() {
        let key = || SecretKey::from_bytes([1; 32]);
        let variables = || [("QUORATE_INSECURE".into(), "true".into())];
        let key_first = Config::default().key(key()).with_variables(variables()).unwrap();
        let key_last = Config::default().with_variables(variables()).unwrap().key(key());

        for config in [key_first, key_last] {
            assert_eq!(config.validate().unwrap_err().faults[0].field, "QUORATE_INSECURE");
        }
    }

    #[test]
    fn variables_of_kubernetes_are_ignored() {
        let config = read(&[
            ("QUORATE_PORT", "tcp://10.0.0.1:5000"),
            ("QUORATE_SERVICE_HOST", "10.0.0.1"),
            ("CLUSTER_SIZE", "3"),
            ("quorate_cluster_size", "3"),
        ]);
        assert_eq!(alloc::format!("{config:?}"), alloc::format!("{:?}", read(&[])));
    }

    #[test]
    fn all_faults_name_variable_value_and_form() {
        let variables = [
            ("QUORATE_CLUSTER_SIZE", "three"),
            ("QUORATE_MAX_TTL", "15"),
            ("QUORATE_MAX_LOCKS", "0"),
            ("QUORATE_KEY_FILE", "/nowhere"),
        ];
        let expected = [
            ("QUORATE_MAX_TTL", "15".into()),
            ("QUORATE_CLUSTER_SIZE", "three".into()),
            ("QUORATE_KEY_FILE", "/nowhere".into()),
            ("QUORATE_MAX_LOCKS", "0".into()),
        ];

        let mut found = faults(&variables);
        found.sort_by_key(|(name, _)| expected.iter().position(|(other, _)| other == name));
        assert_eq!(found, expected);

        let text = read(&variables).unwrap_err().to_string();
        assert!(
            text.contains("QUORATE_MAX_TTL = 15: must be a duration such as 500ms, 15s"),
            "{text}"
        );

        // An out-of-range value alone is left to `validate`, because the application can still change the
        // config.
        assert!(read(&[("QUORATE_MAX_LOCKS", "0")]).is_ok());
    }

    #[test]
    fn keys_come_from_a_file_and_are_never_shown() {
        let old = SecretKey::from_bytes([1; 32]);
        let new = SecretKey::from_bytes([2; 32]);
        let text = [new.to_text().as_ref(), old.to_text().as_ref()].concat();
        let file = KeyFile::new("ring", &text);
        let config = read(&[("QUORATE_KEY_FILE", file.path()), ("QUORATE_INSECURE", "false")]).unwrap();
        let Security::Keys(keys) = config.security else {
            panic!("no keys");
        };
        assert_eq!(keys.keys(), [new, old]);

        let both = [("QUORATE_KEY_FILE", file.path()), ("QUORATE_INSECURE", "true")];
        assert_eq!(faults(&both), [("QUORATE_INSECURE", "true".into())]);

        let broken = KeyFile::new("broken", &text[1..]);
        let error = read(&[("QUORATE_KEY_FILE", broken.path())])
            .unwrap_err()
            .to_string();
        assert!(error.contains("line 1") && !error.contains("0202"), "{error}");

        let key = "ab".repeat(32);
        let error = read(&[("QUORATE_KEY_FILE", &key)]).unwrap_err().to_string();
        assert!(!error.contains("abab"), "{error}");
    }

    #[test]
    fn keys_come_from_a_variable_and_are_never_shown() {
        let old = "ab".repeat(32);
        let new = "cd".repeat(32);
        let config = read(&[("QUORATE_KEY", &alloc::format!("{new}, {old}"))]).unwrap();
        assert!(!alloc::format!("{config:?}").contains("cdcd"));
        let Security::Keys(keys) = config.security else {
            panic!("no keys");
        };
        assert_eq!(
            keys.keys(),
            [0xcd, 0xab].map(|byte| SecretKey::from_bytes([byte; 32]))
        );
        assert!(matches!(
            read(&[("QUORATE_KEY", "")]).unwrap().security,
            Security::Unset
        ));

        let hidden = [("QUORATE_KEY", "(hidden)".into())];
        assert_eq!(faults(&[("QUORATE_KEY", &old[1..])]), hidden);
        assert_eq!(
            faults(&[("QUORATE_KEY", &old), ("QUORATE_KEY_FILE", "/key")]),
            hidden
        );
        let both = [("QUORATE_KEY", old.as_str()), ("QUORATE_INSECURE", "true")];
        assert_eq!(faults(&both), [("QUORATE_INSECURE", "true".into())]);
    }
}
