//! Reads the settings from environment variables.

mod spelling;
#[cfg(test)]
mod tests;

use super::characters::find_leftover;
use super::text::Text;
use super::validate::VARIABLE_NAME;
use super::{Config, ConfigError, ConfigFault, KeyRing, Locks, Security, WitnessUrl, trim_setting};
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use std::ffi::{OsStr, OsString};
use zeroize::Zeroizing;

const KEY: &str = "QUORATE_KEY";
const KEY_FILE: &str = "QUORATE_KEY_FILE";
const INSECURE: &str = "QUORATE_INSECURE";
const WITNESS: &str = "QUORATE_WITNESS";
/// Replaces a secret value in error messages.
const HIDDEN: &str = "(hidden)";
/// Length of the shortest text that could be a key: base64 without padding.
const MIN_KEY_TEXT: usize = 43;

/// Expands to the name of a field's variable, for example `QUORATE_MAX_TTL` for `max_ttl`.
macro_rules! variable {
    ($field:ident) => {{
        const LOWER: &str = concat!("QUORATE_", stringify!($field));
        const UPPER: [u8; LOWER.len()] = $crate::config::env::upper(LOWER);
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

/// Returns a variable's trimmed value, or `None` if it is unset or empty.
pub fn read_variable(name: &str) -> Option<OsString> {
    trimmed(&std::env::var_os(name)?).map(OsStr::to_os_string)
}

/// Trims a value, and returns `None` if nothing is left. A path that is not Unicode stays as it is.
fn trimmed(value: &OsStr) -> Option<&OsStr> {
    let value = value.to_str().map_or(value, |text| trim_setting(text).as_ref());
    (!value.is_empty()).then_some(value)
}

impl Config {
    /// Reads the settings from environment variables.
    ///
    /// Each field has a variable named after it in upper case, such as `QUORATE_SEEDS` or `QUORATE_MAX_TTL`.
    /// A field whose variable is unset or empty keeps its default. Values are trimmed, except for the witness
    /// URL, in which [`Config::validate`] refuses white space. Words may be in any letter case.
    ///
    /// A name that is a typo or two away from a setting, such as `QUORATE_SEED`, is an error. Other unknown
    /// names are ignored, such as those that Kubernetes sets for a Service named `quorate`.
    ///
    /// | setting | form |
    /// |---|---|
    /// | `seeds`, `voters` | a comma-separated list: `a.example:5000,b.example` |
    /// | `role` | `eligible` or `observer` |
    /// | durations | numbers with lower-case units up to hours: `500ms`, `1.5s`, `1m30s`, `24 hours` |
    /// | booleans | `true`, `yes`, `on` or `1`; `false`, `no`, `off` or `0` |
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
    /// [`ConfigError`] with all faults, if a name is misspelt, a value is malformed or the key file cannot be
    /// read. Values that are merely out of range are left to [`Config::validate`], so that the application
    /// can adjust them first.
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
        let is_set = |(_, value): &(_, OsString)| trimmed(value).is_some();
        let mut variables = Variables {
            values: variables.into_iter().filter(is_set).collect(),
            known: alloc::vec![KEY, KEY_FILE],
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

        variables.check_spelling();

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

/// Adds the likely cause to what a malformed variable allows, because `"15s"` with its quotes looks right in an
/// error. The text has no part of the value, which may be a secret.
fn explain(allowed: &str, value: &str) -> String {
    match find_leftover(value) {
        Some(leftover) => alloc::format!("{allowed}, but it has {leftover}"),
        None => allowed.into(),
    }
}

/// The environment variables, and what reading them has turned up so far.
pub(super) struct Variables {
    /// The variables that are not empty.
    values: BTreeMap<OsString, OsString>,
    /// The names of all settings that were looked up.
    known: Vec<&'static str>,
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
    /// Sets a field if its variable is set.
    pub(super) fn read<T: Text>(&mut self, field: &'static str, name: &'static str, setting: &mut T) {
        if let Some(value) = self.parse(field, name) {
            *setting = value;
        }
    }

    /// Returns a variable's value, or `None` if it is unset or malformed.
    fn parse<T: Text>(&mut self, field: &'static str, name: &'static str) -> Option<T> {
        self.known.push(name);
        let value = self.values.get(OsStr::new(name))?;
        let value = if name == WITNESS { value } else { trimmed(value)? };

        let Some(setting) = value.to_str().and_then(T::read) else {
            // A witness URL may contain a password.
            let shown = match name {
                WITNESS => String::from(HIDDEN),
                _ => value.to_string_lossy().into_owned(),
            };
            let allowed = explain(T::FORM, &value.to_string_lossy());
            self.fault(name, shown, allowed);
            return None;
        };

        self.found.push(FoundVariable { field, name });
        Some(setting)
    }

    /// Returns the setting for locks, if a variable selects one. Variables that are `false` are ignored.
    fn locks(&mut self) -> Option<Locks> {
        let choices = [
            self.choice("witness", WITNESS, |url: WitnessUrl| Some(Locks::witness(url))),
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

    /// Reads one of the variables for locks. Returns `None` if it is unset or malformed, or if `choose`
    /// declines its value.
    fn choice<T: Text>(
        &mut self,
        field: &'static str,
        name: &'static str,
        choose: impl FnOnce(T) -> Option<Locks>,
    ) -> Option<LocksChoice> {
        let locks = choose(self.parse(field, name)?)?;
        Some(LocksChoice {
            variable: name,
            locks,
        })
    }

    /// Returns the security setting that the variables select.
    fn security(&mut self) -> Security {
        let mut insecure = false;
        self.read("insecure", INSECURE, &mut insecure);

        // Take the key out of the map, so that this copy is wiped after use.
        let path = self.values.remove(OsStr::new(KEY_FILE));
        let text = self
            .values
            .remove(OsStr::new(KEY))
            .map(|text| Zeroizing::new(text.into_encoded_bytes()));

        match (path.as_deref().and_then(trimmed), text) {
            (None, None) if insecure => return Security::Insecure,
            (None, None) => {}
            _ if insecure => {
                let allowed = "false or unset if QUORATE_KEY_FILE or QUORATE_KEY is set";
                self.fault(INSECURE, "true", allowed);
            }
            (Some(_), Some(_)) => self.fault(KEY, HIDDEN, "unset if QUORATE_KEY_FILE is set"),
            (Some(path), None) => return self.keys_in_file(path),
            (None, Some(text)) => return self.keys_in_variable(&text),
        }
        Security::Unset
    }

    fn keys_in_variable(&mut self, text: &[u8]) -> Security {
        let lines = Zeroizing::new(String::from_utf8_lossy(text).replace(',', "\n"));
        let Ok(keys) = KeyRing::parse(&lines) else {
            let allowed = "1 to 8 comma-separated keys, each 64 hex digits or 44 base64 characters";
            self.fault(KEY, HIDDEN, explain(allowed, &lines));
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
                let allowed = alloc::format!("a file with one key per line ({error})");
                self.fault(KEY_FILE, shown, explain(&allowed, &path.to_string_lossy()));
                Security::Unset
            }
        }
    }

    /// Reports the variables that are near misses of a setting. Call it after all settings have been read.
    fn check_spelling(&mut self) {
        for name in self.values.keys() {
            let name = name.to_string_lossy();
            if let Some(setting) = spelling::intended_setting(&name, &self.known) {
                // Leave the value out, because it may be a key or a password.
                self.faults.push(ConfigFault {
                    field: VARIABLE_NAME,
                    value: name.into_owned(),
                    allowed: setting.into(),
                });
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
