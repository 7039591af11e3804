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

/// Returns the variables of all settings.
fn all_names() -> Vec<&'static str> {
    let mut variables = Variables {
        values: BTreeMap::new(),
        known: alloc::vec![KEY, KEY_FILE],
        found: Vec::new(),
        faults: Vec::new(),
    };
    Config::default().read_variables(&mut variables);
    variables.locks();
    variables.security();
    variables.known
}

fn assert_same(left: &[(&str, &str)], right: &[(&str, &str)]) {
    let describe = |variables| alloc::format!("{:?}", read(variables).unwrap());
    assert_eq!(describe(left), describe(right), "{left:?}");
}

#[test]
fn values_are_trimmed() {
    let key = "ab".repeat(32);
    let file = KeyFile::new("trimmed", key.as_bytes());
    for (name, value) in [
        ("QUORATE_SEEDS", "a,b"),
        ("QUORATE_BIND", "7000"),
        ("QUORATE_ADVERTISE", "10.0.0.1:5000"),
        ("QUORATE_CLUSTER_NAME", "shop"),
        ("QUORATE_METADATA", "a b"),
        ("QUORATE_ROLE", "observer"),
        ("QUORATE_VOTERS", "a,b,c"),
        ("QUORATE_CLUSTER_SIZE", "3"),
        ("QUORATE_ALONE", "true"),
        ("QUORATE_MAX_TTL", "15s"),
        ("QUORATE_REFRESH_INTERVAL", "none"),
        ("QUORATE_KEY", &key),
        ("QUORATE_KEY_FILE", file.path()),
    ] {
        for (before, after) in [("", "\n"), (" ", " \t"), ("\u{feff}", "\r\n")] {
            let padded = [before, value, after].concat();
            assert_same(&[(name, &padded)], &[(name, value)]);
        }
    }
}

#[test]
fn empty_variables_are_unset() {
    let config = Config::default()
        .seed("a.example")
        .name("a")
        .key(SecretKey::from_bytes([1; 32]))
        .locks(Locks::cluster_size(3));
    let expected = alloc::format!("{:?}", config.clone().with_variables([]));

    for value in ["", " \n"] {
        let names = all_names().into_iter().chain(["QUORATE_SEED"]);
        let found = config
            .clone()
            .with_variables(names.map(|name| (name.into(), value.into())));
        assert_eq!(alloc::format!("{found:?}"), expected);
    }
}

#[test]
fn words_are_read_in_any_case() {
    for (name, typed, plain) in [
        ("QUORATE_ALONE", "TRUE", "true"),
        ("QUORATE_ALONE", "1", "true"),
        ("QUORATE_INSECURE", "False", "false"),
        ("QUORATE_INSECURE", "0", "false"),
        ("QUORATE_OWN_THREAD", "Off", "false"),
        ("QUORATE_ROLE", "Observer", "observer"),
        ("QUORATE_REFRESH_INTERVAL", "None", "none"),
    ] {
        assert_same(&[(name, typed)], &[(name, plain)]);
    }
}

#[test]
fn witness_url_is_not_trimmed() {
    let url = "postgres://me:secret@db/shop?row=orders\n";
    let config = read(&[("QUORATE_WITNESS", url), ("QUORATE_INSECURE", "true")]).unwrap();
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains("a URL with a newline at its end"), "{error}");
}

#[test]
fn near_misses_are_refused_with_the_right_name() {
    for (typed, right) in [
        ("QUORATE_CLUSTERSIZE", "QUORATE_CLUSTER_SIZE"),
        ("QUORATE_CLUSTR_SISE", "QUORATE_CLUSTER_SIZE"),
        ("QUORATE_cluster-size", "QUORATE_CLUSTER_SIZE"),
        ("QUORATE__MAX_TTL", "QUORATE_MAX_TTL"),
        ("QUORATE_SEED", "QUORATE_SEEDS"),
        ("QUORATE_KEYS", "QUORATE_KEY"),
        ("QUORATE_KEYFILE", "QUORATE_KEY_FILE"),
        ("QUORATE_WITNESS_URL", "QUORATE_WITNESS"),
        ("QUORATE_WITNES", "QUORATE_WITNESS"),
        ("QUORATE_WINTESS", "QUORATE_WITNESS"),
        ("QUORATE_ADVERTIZE", "QUORATE_ADVERTISE"),
        ("QUORATE_MAX_VOTER", "QUORATE_MAX_VOTERS"),
        ("QUORATE_ELECTION_TIMOUT", "QUORATE_ELECTION_TIMEOUT"),
    ] {
        assert_eq!(
            read(&[(typed, "secret")]).unwrap_err().to_string(),
            alloc::format!(
                "invalid configuration: unknown variable {typed}: rename it to {right}, or unset it"
            )
        );
    }
}

#[test]
fn variables_of_the_command_and_of_scripts_are_ignored() {
    let names = "SOCKET LOCK_KEY LOCK_TOKEN RUN_DUE TOKEN BIN HOME NODE VERSION LOG KEY_OLD WITNESS_PASSWORD";
    for name in names.split(' ') {
        assert_same(&[(&alloc::format!("QUORATE_{name}"), "a")], &[]);
    }
}

#[test]
fn variables_of_a_kubernetes_service_are_ignored_whatever_its_name() {
    let suffixes = "SERVICE_HOST SERVICE_PORT SERVICE_PORT_HTTP PORT PORT_5000_UDP PORT_5000_UDP_ADDR";
    let settings = all_names();

    // The names that come closest to a setting start like one.
    for setting in &settings {
        for end in "QUORATE".len()..=setting.len() {
            for suffix in suffixes.split(' ') {
                let name = alloc::format!("{}_{suffix}", &setting[..end]);
                assert_eq!(spelling::intended_setting(&name, &settings), None, "{name}");
            }
        }
    }
}

#[test]
fn malformed_variable_is_explained_by_what_an_env_file_left_in_it() {
    for (name, value, cause) in [
        ("QUORATE_MAX_TTL", "\"15s\"", "quote"),
        ("QUORATE_ALONE", "true # on a laptop", "comment"),
        ("QUORATE_KEY", "'SECRET'", "quote"),
        ("QUORATE_KEY_FILE", "\"/run/key\"", "quote"),
    ] {
        let text = read(&[(name, value)]).unwrap_err().to_string();
        assert!(text.contains(cause) && !text.contains("SECRET"), "{text}");
    }
}
