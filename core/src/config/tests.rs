use super::*;
use alloc::format;
use alloc::string::ToString;
use quickcheck::{Arbitrary, Gen, quickcheck};

fn valid() -> Config {
    Config::default()
        .seed("db.example:5001")
        .key(SecretKey::from_bytes([1; 32]))
}

#[test]
fn presets_and_defaults_are_valid() {
    for config in [
        valid(),
        valid().fast_timings(),
        valid().wan_timings(),
        valid().locks(Locks::cluster_size(15)),
        valid().locks(Locks::voters(["a", "b"])),
        valid().locks(Locks::witness("kubernetes:orders")),
        Config::default().insecure(),
    ] {
        assert_eq!(config.validate(), Ok(()));
    }
}

#[test]
fn alone_is_refused_with_key_or_insecure() {
    let alone = || Config::default().locks(Locks::alone());
    assert_eq!(alone().validate(), Ok(()));

    for config in [alone().key(SecretKey::from_bytes([1; 32])), alone().insecure()] {
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains("security = (set): must be unset"), "{error}");
    }
}

#[test]
fn missing_key_suggests_running_alone_only_if_locks_are_unset() {
    let error = Config::default().validate().unwrap_err().to_string();
    assert_eq!(
        error,
        "invalid configuration: missing encryption key: set QUORATE_KEY or QUORATE_KEY_FILE, or call \
         `Config::key`. To try a single node without a key, set QUORATE_ALONE=true"
    );

    let config = Config::default().locks(Locks::cluster_size(3));
    let error = config.validate().unwrap_err().to_string();
    assert!(error.contains("missing encryption key"), "{error}");
    assert!(!error.contains("QUORATE_ALONE"), "{error}");
}

#[test]
fn validate_reports_all_faults_with_range() {
    let config = Config::default()
        .seed("host:0")
        .locks(Locks::cluster_size(16))
        .max_voters(14)
        .tune(|tuning| tuning.heartbeat_interval(Duration::ZERO))
        .zone("z".repeat(65))
        .metadata(alloc::vec![0; 513])
        .tune(|tuning| tuning.window_bytes(5_usize))
        .bind("nowhere".to_string());

    let error = config.validate().unwrap_err();
    let fields: Vec<_> = error.faults.iter().map(|f| f.field).collect();
    let expected = [
        "seeds",
        "security",
        "bind",
        "zone",
        "metadata",
        "cluster_size",
        "max_voters",
        "heartbeat_interval",
        "window_bytes",
    ];
    assert_eq!(fields, expected);

    let text = error.to_string();
    for part in [
        "cluster_size = 16: must be 1 to 15",
        "zone = 65 bytes: must be 0 to 64 bytes",
        "metadata = 513 bytes: must be 0 to 512 bytes",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn contradictory_intervals_are_rejected() {
    let config = valid().tune(|tuning| tuning.suspect_timeout(secs(5)).heartbeat_timeout(secs(3)));
    assert_eq!(config.validate().unwrap_err().faults[0].field, "suspect_timeout");
    assert!(
        valid()
            .tune(|tuning| tuning.suspect_timeout(ms(999)))
            .validate()
            .is_err()
    );
    assert!(
        valid()
            .tune(|tuning| tuning.refresh_interval(Some(ms(1))))
            .validate()
            .is_err()
    );
    assert!(
        valid()
            .tune(|tuning| tuning.refresh_interval(None))
            .validate()
            .is_ok()
    );
}

#[test]
fn short_max_ttl_is_valid_without_lock_ttl() {
    let short = valid().max_ttl(secs(2));
    assert!(short.clone().validate().is_ok());
    assert!(short.clone().lock_ttl(secs(2)).validate().is_ok());
    let error = short.lock_ttl(secs(3)).validate().unwrap_err();
    assert_eq!(error.faults[0].field, "lock_ttl");
}

#[test]
fn seeds_are_parsed_in_all_forms() {
    let addr = |s: &str| Ok(Seed::Addr(s.parse().unwrap()));
    assert_eq!(Seed::parse("10.0.0.1", 5000), addr("10.0.0.1:5000"));
    assert_eq!(Seed::parse("10.0.0.1:7", 5000), addr("10.0.0.1:7"));
    assert_eq!(Seed::parse("::1", 5000), addr("[::1]:5000"));
    assert_eq!(Seed::parse("[::1]", 5000), addr("[::1]:5000"));
    assert_eq!(Seed::parse("[::1]:9", 5000), addr("[::1]:9"));
    assert_eq!(Seed::parse("[::ffff:10.0.0.1]:9", 5000), addr("10.0.0.1:9"));

    let name = |host: &str, port| {
        Ok(Seed::Name {
            host: host.to_string(),
            port,
        })
    };
    assert_eq!(Seed::parse("a_b.local.", 5000), name("a_b.local.", 5000));
    assert_eq!(Seed::parse("a-b:65535", 5000), name("a-b", 65535));

    for bad in [
        "",
        ":1",
        "a:0",
        "a:65536",
        "a:b:c",
        "a b",
        "1.2.3",
        "300.1.1.1:5",
        "a..b",
        "fe80::1",
        "[fe80::1%2]:5",
        "0.0.0.0",
        "224.0.0.1:5000",
        "10.0.0.1:0",
    ] {
        assert_eq!(Seed::parse(bad, 5000), Err(SeedError), "{bad}");
    }
}

#[test]
fn keys_are_parsed_and_never_printed() {
    let key = SecretKey::from_bytes([0xab; 32]);
    assert_eq!(SecretKey::parse(&"ab".repeat(32)), Ok(key.clone()));
    assert_eq!(
        SecretKey::parse(" q6urq6urq6urq6urq6urq6urq6urq6urq6urq6urq6s=\n"),
        Ok(key.clone())
    );
    assert_eq!(
        SecretKey::parse("q6urq6urq6urq6urq6urq6urq6urq6urq6urq6urq6t="),
        Err(KeyError::Text { line: 1 })
    );
    assert_eq!(SecretKey::from_slice(&[1; 31]), Err(KeyError::Length(31)));
    let shown = format!("{key:?} {:?}", valid());
    assert!(!shown.contains("abab") && !shown.contains("171"), "{shown}");
}

#[test]
fn key_text_can_be_parsed_and_is_hidden() {
    let key = SecretKey::from_bytes(core::array::from_fn(|i| i as u8 * 7));
    let text = key.to_text();
    assert_eq!(core::str::from_utf8(text.as_ref()).unwrap().parse(), Ok(key));
    assert_eq!(format!("{text:?}"), "KeyText(..)");
}

#[cfg(feature = "std")]
#[test]
fn generated_keys_differ() {
    assert_ne!(SecretKey::generate().unwrap(), SecretKey::generate().unwrap());
}

#[test]
fn bind_takes_addresses_ports_and_text() {
    let addr: SocketAddr = "10.0.0.1:7000".parse().unwrap();
    let all = "[::]:7000".parse().unwrap();
    for (config, expected) in [
        (valid().bind(addr), addr),
        (valid().bind("10.0.0.1:7000"), addr),
        (valid().bind(7000), all),
        (valid().bind("7000"), all),
        (valid().bind(":7000"), all),
        (valid().bind("0.0.0.0"), "0.0.0.0:5000".parse().unwrap()),
        (valid().bind("::"), "[::]:5000".parse().unwrap()),
        (valid().bind("[::1]"), "[::1]:5000".parse().unwrap()),
    ] {
        assert_eq!((config.validate(), config.bind_addr()), (Ok(()), Ok(expected)));
    }
    for text in ["65536", "-1", "a:1", ":", "10.0.0.1:", "10.0.0"] {
        assert_eq!(valid().bind(text).validate().unwrap_err().faults[0].field, "bind");
    }
}

#[test]
fn key_file_errors_contain_line_number() {
    let file = format!(
        "# ring\n\n{}\n{}\n{}\n",
        "01".repeat(32),
        "02".repeat(32),
        "01".repeat(32)
    );
    let ring = KeyRing::parse(&file).unwrap();
    assert_eq!(ring.keys().len(), 2);
    assert_eq!(ring.sealing(), &SecretKey::from_bytes([1; 32]));
    assert_eq!(KeyRing::parse("# none\n"), Err(KeyError::Empty));
    assert_eq!(
        KeyRing::parse(&format!("{}\nxyz", "01".repeat(32))),
        Err(KeyError::Text { line: 2 })
    );
    assert_eq!(
        KeyRing::from_keys((0..9).map(|i| SecretKey::from_bytes([i; 32]))),
        Err(KeyError::TooMany(9))
    );
}

/// Returns a time of any order of magnitude.
fn any_time(g: &mut Gen) -> Duration {
    Duration::new(
        u64::arbitrary(g) >> (u8::arbitrary(g) % 64),
        u32::arbitrary(g) % 1_000_000_000,
    )
}

impl Arbitrary for Config {
    fn arbitrary(g: &mut Gen) -> Self {
        let locks = [
            Locks::default(),
            Locks::alone(),
            Locks::best_effort(),
            Locks::cluster_size(u8::arbitrary(g)),
            Locks::voters(Vec::<String>::arbitrary(g)),
            Locks::witness(String::arbitrary(g)),
        ];
        let keys = KeyRing::new(SecretKey::from_bytes([u8::arbitrary(g); 32]));
        let tuning = Tuning {
            heartbeat_interval: any_time(g),
            suspect_timeout: any_time(g),
            heartbeat_timeout: any_time(g),
            refresh_interval: bool::arbitrary(g).then(|| any_time(g)),
            consensus_heartbeat: any_time(g),
            election_timeout: any_time(g),
            leave_wait: any_time(g),
            message_queue_size: Arbitrary::arbitrary(g),
            window_bytes: Arbitrary::arbitrary(g),
            max_members: Arbitrary::arbitrary(g),
            probe_timeout: any_time(g),
            gossip_interval: any_time(g),
            heal_interval: any_time(g),
            tombstone_timeout: any_time(g),
            leave_timeout: any_time(g),
            bootstrap_wait: any_time(g),
            window_messages: Arbitrary::arbitrary(g),
            max_sessions: Arbitrary::arbitrary(g),
            max_half_open: Arbitrary::arbitrary(g),
            max_dials: Arbitrary::arbitrary(g),
            dials_per_second: Arbitrary::arbitrary(g),
            challenges_per_second: Arbitrary::arbitrary(g),
            max_candidates: Arbitrary::arbitrary(g),
            max_tombstones: Arbitrary::arbitrary(g),
            outbox_bytes: Arbitrary::arbitrary(g),
            log_entries: Arbitrary::arbitrary(g),
        };

        Self {
            seeds: Arbitrary::arbitrary(g),
            locks: g.choose(&locks).unwrap().clone(),
            security: g
                .choose(&[Security::Unset, Security::Insecure, Security::Keys(keys)])
                .unwrap()
                .clone(),
            has_insecure_variable: bool::arbitrary(g),
            lacks_alone_variable: bool::arbitrary(g),
            tuning,
            bind: Arbitrary::arbitrary(g),
            advertise: Arbitrary::arbitrary(g),
            cluster_name: Arbitrary::arbitrary(g),
            name: Arbitrary::arbitrary(g),
            zone: Arbitrary::arbitrary(g),
            metadata: Arbitrary::arbitrary(g),
            may_cast: Arbitrary::arbitrary(g),
            role: *g.choose(&[Role::Eligible, Role::Observer]).unwrap(),
            own_thread: Arbitrary::arbitrary(g),
            segmentation_offload: Arbitrary::arbitrary(g),
            max_voters: Arbitrary::arbitrary(g),
            max_ttl: any_time(g),
            drift_permille: Arbitrary::arbitrary(g),
            lock_ttl: bool::arbitrary(g).then(|| any_time(g)),
            waiter_ttl: any_time(g),
            max_waiters: Arbitrary::arbitrary(g),
            max_locks: Arbitrary::arbitrary(g),
            max_lock_bytes: Arbitrary::arbitrary(g),
            message_timeout: any_time(g),
            max_message_size: Arbitrary::arbitrary(g),
        }
    }
}

quickcheck! {
    fn any_hex_key_round_trips(bytes: Vec<u8>) -> bool {
        let mut key = [0; 32];
        for (k, b) in key.iter_mut().zip(&bytes) { *k = *b; }
        let text: String = key.iter().map(|b| format!("{b:02X}")).collect();
        SecretKey::parse(&text) == Ok(SecretKey::from_bytes(key))
    }

    fn any_text_is_a_seed_or_an_error(text: String) -> bool {
        match Seed::parse(&text, 5000) {
            Ok(Seed::Addr(addr)) => addr.port() != 0,
            Ok(Seed::Name { host, port }) => port != 0 && !host.is_empty(),
            Err(SeedError) => true,
        }
    }

    fn validate_never_panics(config: Config) -> bool {
        let _ = config.validate();
        true
    }
}

#[test]
fn lock_settings_out_of_range_are_rejected() {
    let min = valid()
        .max_ttl(secs(1))
        .drift_permille(1)
        .lock_ttl(secs(1))
        .waiter_ttl(secs(2))
        .max_waiters(1)
        .max_locks(1)
        .max_lock_bytes(4 << 10);
    let max = valid()
        .max_ttl(secs(300))
        .drift_permille(100)
        .lock_ttl(secs(300))
        .waiter_ttl(secs(60))
        .max_waiters(1 << 16)
        .max_locks(1 << 16)
        .max_lock_bytes(8 << 20);
    assert_eq!((min.validate(), max.validate()), (Ok(()), Ok(())));

    for (config, field) in [
        (valid().max_ttl(ms(999)), "max_ttl"),
        (valid().max_ttl(ms(300_001)), "max_ttl"),
        (valid().drift_permille(0), "drift_permille"),
        (valid().drift_permille(101), "drift_permille"),
        (valid().lock_ttl(ms(999)), "lock_ttl"),
        (valid().waiter_ttl(ms(1_999)), "waiter_ttl"),
        (valid().waiter_ttl(ms(60_001)), "waiter_ttl"),
        (valid().max_waiters(0), "max_waiters"),
        (valid().max_waiters((1 << 16) + 1), "max_waiters"),
        (valid().max_locks(0), "max_locks"),
        (valid().max_locks((1 << 16) + 1), "max_locks"),
        (valid().max_lock_bytes((4 << 10) - 1), "max_lock_bytes"),
        (valid().max_lock_bytes((8 << 20) + 1), "max_lock_bytes"),
    ] {
        let fault = config.validate().err().map(|error| error.faults[0].field);
        assert_eq!(fault, Some(field));
    }
}

#[test]
fn setting_for_locks_is_refused_when_its_value_is_invalid() {
    for (config, text) in [
        (
            valid().locks(Locks::cluster_size(0)),
            "cluster_size = 0: must be 1 to 15",
        ),
        (
            valid().locks(Locks::voters([""; 0])),
            "voters = 0: must be 1 to 15 names",
        ),
        (
            valid().locks(Locks::alone()).seed("a"),
            "must be empty when running alone",
        ),
        (
            valid().locks(Locks::alone()).role(Role::Observer),
            "role = observer: must be eligible",
        ),
        (
            valid().locks(Locks::voters(["a", "b", "a"])),
            "voters = \"a\": must be unique names of 1 to 64 bytes",
        ),
        (
            valid().locks(Locks::witness("host=db;password=secret")),
            "witness = \"(hidden)\": must be a URL",
        ),
    ] {
        let error = config.validate().unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn key_file_may_come_from_windows() {
    let key = "01".repeat(32);
    for text in [
        format!("\u{feff}{key}\r\n"),
        format!("\u{feff}# ring\r\n{key} \r\n\r\n"),
    ] {
        assert_eq!(
            KeyRing::parse(&text),
            Ok(KeyRing::new(SecretKey::from_bytes([1; 32])))
        );
    }
}

#[test]
fn names_are_refused_when_they_have_control_characters() {
    for name in ["a\n", "a\u{1b}[31m", "a\u{85}b", "a\u{202e}b"] {
        for (config, field) in [
            (valid().name(name), "name"),
            (valid().zone(name), "zone"),
            (valid().cluster_name(name), "cluster_name"),
            (valid().locks(Locks::voters([name])), "voters"),
            (valid().bind(name), "bind"),
        ] {
            let error = config.validate().unwrap_err();
            assert_eq!(error.faults[0].field, field);
            assert!(!error.to_string().contains(is_control_character), "{error}");
        }
    }
    assert_eq!(valid().name("Zo\u{eb}'s laptop").validate(), Ok(()));
}

#[test]
fn witness_url_is_refused_when_it_has_white_space() {
    for (url, stray) in [
        ("postgres://me:secret@db/a?row=b\n", "a newline at its end"),
        (
            "postgres://me:secret@db/a?row=b\r\n",
            "a carriage return at its end",
        ),
        ("postgres://me:secret@db/a?row= b", "a space at position 31"),
        ("postgres://me:secret secret@db/a", "a space at position 21"),
        (" kubernetes:a", "a space at its start"),
        ("\u{feff}kubernetes:a", "a byte order mark at its start"),
        ("kubernetes:a\u{a0}", "the invisible character U+00A0 at its end"),
        (
            "kubernetes:\u{200b}a",
            "the invisible character U+200B at position 12",
        ),
        ("file: /a", "a space at position 6"),
        ("file:/a\tb", "a tab at position 8"),
        ("file:/a b  ", "a space at its end"),
        ("file:/a # the witness", "a # that starts a comment in its path"),
        ("${secret_url}", "an unexpanded variable"),
        ("'postgres://me:secret@db/a'", "a leading or trailing quote"),
        ("file:/${APP}/a", "an unexpanded variable in its path"),
    ] {
        let error = valid().locks(Locks::witness(url)).validate().unwrap_err();
        assert_eq!(error.faults.len(), 1, "{error}");
        assert_eq!(error.faults[0].value, format!("(a URL with {stray})"));
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    for url in ["file:/my app/record", "postgres://me:a%20b@db/a?row=b"] {
        assert_eq!(valid().locks(Locks::witness(url)).validate(), Ok(()));
    }
}

/// Returns a config for each setting that takes a name, with that setting's field.
fn with_each_name(name: &str) -> [(Config, &'static str); 6] {
    let witness = |query| valid().locks(Locks::witness(format!("postgres://me:secret?row='@db/a?{query}")));
    [
        (valid().name(name), "name"),
        (valid().zone(name), "zone"),
        (valid().cluster_name(name), "cluster_name"),
        (valid().locks(Locks::voters(["r1", name])), "voters"),
        (witness(format!("row={name}&sslmode=require")), "witness"),
        (witness(format!("row=a&schema={name}")), "witness"),
    ]
}

#[test]
fn names_are_refused_with_what_an_env_file_leaves_behind() {
    for name in [
        "\"shop\"",
        "\"shop",
        "shop\"",
        "'shop'",
        "shop # production",
        "shop #1",
        "#none",
        "${HOSTNAME}",
        "shop-$STAGE",
        "$(POD_NAME)",
        "{{.Node.Hostname}}",
        "%COMPUTERNAME%",
        "%DEPLOY_ENV%",
        "shop-%i",
        "%H.example",
    ] {
        for (config, field) in with_each_name(name) {
            let error = config.validate().expect_err(name);
            assert_eq!((error.faults.len(), error.faults[0].field), (1, field), "{error}");

            let text = error.to_string();
            assert_eq!(
                text.contains("full shutdown"),
                matches!(field, "cluster_name" | "witness"),
                "{text}"
            );
            assert_eq!(text.contains("no job records"), field == "witness", "{text}");
            assert!(!text.contains("secret"), "{text}");
        }
    }
}

#[test]
fn ordinary_and_percent_encoded_names_are_valid() {
    for name in [
        "eu-west-1a",
        "db_2.example",
        "o'brien",
        "c#",
        "shop#1",
        "HOST$",
        "5$",
        "100%",
        "50%off",
        "z\u{fc}rich",
        "%22shop%22",
        "shop%20%23%20production",
        "%24%7BSTAGE%7D",
        "zo%C3%ABt%20a",
    ] {
        for (config, field) in with_each_name(name) {
            assert_eq!(config.validate(), Ok(()), "{field}");
        }
    }

    // A password may contain anything.
    for url in [
        "postgres://me:$ecret'@db/a?row=b&password=${x}'",
        "file:/srv/o'brien/a b#1?row=",
    ] {
        assert_eq!(valid().locks(Locks::witness(url)).validate(), Ok(()));
    }
}

#[cfg(feature = "std")]
#[test]
fn voters_are_separated_only_by_commas() {
    let validate = |list| {
        let names = <Vec<String> as text::Text>::read(list).unwrap();
        valid().locks(Locks::voters(names)).validate()
    };

    assert_eq!(validate("a, b, c"), Ok(()));
    for list in [
        "a b c",
        "a;b;c",
        "[a,b,c]",
        "a, b\u{a0}c",
        "a,b,c # the database hosts",
        "\"a,b,c\"",
    ] {
        assert_eq!(validate(list).expect_err(list).faults[0].field, "voters");
    }
}

#[test]
fn srv_name_is_refused_with_a_pointer_to_the_witness() {
    for seed in [
        "_orders._udp.service.consul",
        "_orders._primary.service.consul.:5000",
        "dnssrv+_orders._udp.example",
        "srv://_orders._tcp.example",
    ] {
        let error = valid().seed(seed).validate().expect_err(seed).to_string();
        assert!(error.contains("SRV") && error.contains("witness"), "{error}");
    }
    for seed in [
        "shop_orders_1",
        "_gateway",
        "_apps.internal",
        "orders._metadata.internal",
    ] {
        assert_eq!(valid().seed(seed).validate(), Ok(()));
    }
}

quickcheck! {
    fn any_name_is_valid_in_a_url_once_it_is_percent_encoded(name: String) -> bool {
        // The name itself may be refused, but must not cause a panic.
        for (config, _) in with_each_name(&format!("%{name}")) {
            let _ = config.validate();
        }

        let encoded: String = name.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let url = format!("postgres://db/a?row={encoded}");
        valid().locks(Locks::witness(url)).validate().is_ok()
    }
}
