//! The settings of a node, from flags, variables and a file.

use anyhow::Context as _;
use clap::Args;
use quorate::status::Security;
use quorate::{Config, KeyRing, Role};
use serde::Deserialize as _;
use std::fs;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, Deserializer, ValueDeserializer};

/// The options of `agent` and `doctor` for the settings of a node.
#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// TOML file with the fields of `Config`, and `key_file`. Flags and variables come first.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Look for other members at this name or address. Can be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    seed: Vec<String>,
    /// Vote about locks. Without it, the agent is an observer.
    #[arg(long)]
    voter: bool,
    /// Number of voters in the cluster.
    #[arg(long, value_name = "N")]
    cluster_size: Option<u8>,
    /// UDP address, or port, of this node.
    #[arg(long, value_name = "ADDR")]
    bind: Option<String>,
    /// File with the keys of the cluster, as `quorate keygen` writes it. It is read again on SIGHUP.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Name of this node for people.
    #[arg(long)]
    name: Option<String>,
}

impl Settings {
    /// Returns the settings, and the file that has the keys. Only the keys in `QUORATE_KEY_FILE` are read already.
    pub(crate) fn load(&self) -> anyhow::Result<(Config, Option<PathBuf>)> {
        let (config, in_file) = match &self.config {
            Some(path) => read_file(path).with_context(|| format!("--config {}", path.display()))?,
            None => (Config::default().role(Role::Observer), None),
        };
        let mut config = config.with_env()?;
        if !self.seed.is_empty() {
            config.seeds.clone_from(&self.seed);
        }
        if self.voter {
            config = config.role(Role::Voter);
        }
        if let Some(size) = self.cluster_size {
            config = config.cluster_size(size);
        }
        if let Some(bind) = &self.bind {
            config = config.bind(bind);
        }
        if let Some(name) = &self.name {
            config = config.name(name);
        }
        let in_variable = std::env::var_os("QUORATE_KEY_FILE").map(PathBuf::from);
        // A variable has chosen the security already, if it is set.
        let in_file = in_file.filter(|_| matches!(config.security, Security::Unset));
        let key_file = self.key_file.clone().or(in_variable).or(in_file);
        Ok((config, key_file))
    }
}

/// Reads a key file.
pub(crate) fn read_keys(path: &Path) -> anyhow::Result<KeyRing> {
    let read = || -> anyhow::Result<_> { Ok(KeyRing::parse(&fs::read_to_string(path)?)?) };
    read().with_context(|| format!("the key file {}", path.display()))
}

fn read_file(path: &Path) -> anyhow::Result<(Config, Option<PathBuf>)> {
    let text = fs::read_to_string(path)?;
    parse(&text).map_err(|mut error| {
        // With the text, the error shows the wrong line.
        error.set_input(Some(&text));
        error.into()
    })
}

fn parse(text: &str) -> Result<(Config, Option<PathBuf>), toml::de::Error> {
    let mut table = DeTable::parse(text)?;
    let key_file = table.get_mut().remove("key_file");
    let key_file = key_file.map(|value| PathBuf::deserialize(ValueDeserializer::from(value)));
    let has_role = table.get_ref().contains_key("role");
    let mut config = Config::deserialize(Deserializer::from(table))?;
    if !has_role {
        config.role = Role::Observer;
    }
    Ok((config, key_file.transpose()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_has_settings_and_name_of_key_file() {
        let text = "seeds = ['a.example']\ncluster_size = 3\nmax_ttl = '15s'\nkey_file = '/run/key'";
        let (config, key_file) = parse(text).expect("valid");
        assert_eq!(
            (config.seeds, config.cluster_size),
            (vec!["a.example".to_owned()], 3)
        );
        assert_eq!(config.max_ttl.as_secs(), 15);
        assert_eq!(key_file, Some("/run/key".into()));
        assert_eq!(config.role, Role::Observer);
        let (config, _) = parse("role = 'voter'").expect("valid");
        assert_eq!(config.role, Role::Voter);
    }

    #[test]
    fn errors_show_line_of_file() {
        let path = std::env::temp_dir().join(format!("quorate-settings-{}.toml", std::process::id()));
        for (line, reason) in [
            ("cluster_sise = 3", "unknown field `cluster_sise`"),
            ("max_ttl = 15", "expected a duration such as 500ms"),
            ("key_file = 3", "expected path string"),
            ("cluster_size = ", "expected"),
        ] {
            fs::write(&path, format!("name = 'a'\n{line}\n")).expect("a file");
            let error = format!("{:#}", read_file(&path).expect_err(line));
            assert!(
                error.contains("line 2") && error.contains(line) && error.contains(reason),
                "{error}"
            );
        }
        fs::remove_file(path).expect("it exists");
    }
}
