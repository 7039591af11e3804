//! Settings from files, and status and events as JSON.

use quorate_core::{Instant, Node, WallTime};
use quorate_driver::config::Security;
use quorate_driver::status::CoordinatorLostReason;
use quorate_driver::{ClusterEvent, Config, Locks, LostReason, NodeId, Role, SecretKey};
use serde_json::{from_str, json, to_value};
use std::time::Duration;

#[test]
fn config_is_read_from_a_file() {
    let config: Config = from_str(
        r#"{
            "seeds": ["a.example"], "bind": 7000, "advertise": "10.0.0.1:5000", "role": "observer",
            "locks": { "cluster_size": 3 }, "max_ttl": "15s", "tuning": { "refresh_interval": null }
        }"#,
    )
    .unwrap();

    assert_eq!(config.seeds, ["a.example"]);
    assert_eq!(config.bind, "7000");
    assert_eq!(config.advertise, "10.0.0.1:5000".parse().ok());
    assert_eq!(config.role, Role::Observer);
    assert_eq!(
        (config.locks, config.max_ttl),
        (Locks::cluster_size(3), Duration::from_secs(15))
    );
    assert_eq!(config.tuning.refresh_interval, None);
    assert_eq!(config.max_locks, Config::default().max_locks);
    assert!(matches!(config.security, Security::Unset));
}

#[test]
fn file_takes_the_same_forms_as_variables() {
    let config: Config = from_str(
        r#"{
            "seeds": "a.example, b.example", "role": "Observer", "own_thread": "FALSE", "max_ttl": "1m30s",
            "locks": "Best_Effort", "zone": "a\n", "metadata": " b\n", "name": null
        }"#,
    )
    .unwrap();

    assert_eq!(config.seeds, ["a.example", "b.example"]);
    assert_eq!((config.role, config.own_thread), (Role::Observer, false));
    assert_eq!(config.max_ttl, Duration::from_secs(90));
    assert_eq!(config.locks, Locks::best_effort());
    assert_eq!((config.zone.as_str(), config.name.as_str()), ("a", ""));
    assert_eq!(config.metadata, b" b\n");
}

#[test]
fn witness_url_in_a_file_is_neither_trimmed_nor_shown() {
    let config: Config = from_str(r#"{"locks": {"witness": "file:/a\n"}}"#).unwrap();
    assert_eq!(config.locks, Locks::witness("file:/a\n"));

    let error = from_str::<Config>(r#"{"locks": "postgres://me:secret@db"}"#).unwrap_err();
    assert!(!error.to_string().contains("secret"), "{error}");
}

#[test]
fn errors_of_a_file_name_the_allowed_form() {
    for (file, part) in [
        (r#"{"max_ttl": 15}"#, "expected a duration such as"),
        (r#"{"max_voters": 300}"#, "expected an integer from 0 to 255"),
        (r#"{"max_voters": -1}"#, "expected an integer from 0 to 255"),
        (r#"{"clustersize": 3}"#, "unknown field `clustersize`"),
        (
            r#"{"locks": {"cluster_size": 3, "voters": []}}"#,
            "several entries",
        ),
        (r#"{"security": "insecure"}"#, "unknown field `security`"),
    ] {
        let error = from_str::<Config>(file).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn status_and_stats_have_stable_names() {
    let config = Config::default()
        .key(SecretKey::from_bytes([1; 32]))
        .locks(Locks::cluster_size(3));
    let now = Instant::from_millis(1);
    let node = Node::new(config, [1; 32], now, WallTime::default()).unwrap();

    let id = node.id().to_string();
    let status = to_value(node.status(now)).unwrap();
    assert_eq!(status["id"], json!(id));
    assert_eq!(status["role"], "eligible");
    assert_eq!(status["settings"]["max_ttl"], "30s");
    assert_eq!(status["consensus"]["role"], "none");
    assert_eq!(status["consensus"]["raft_id"], json!(format!("{id}.0")));
    assert_eq!(status["consensus"]["grace_left"], json!(null));

    let stats = to_value(node.stats()).unwrap();
    assert_eq!(stats["handshakes"], 0);
    assert_eq!(stats["drops"]["bad_seal"], 0);
}

#[test]
fn events_have_exact_tokens_and_durations_with_units() {
    let lost = ClusterEvent::lock_lost("jobs".into(), u64::MAX, LostReason::Expired);
    let skewed = ClusterEvent::clock_skewed(NodeId::from_bytes([1; 16]), Duration::from_millis(3_600_500));

    for (event, expected) in [
        (
            lost,
            json!({"lock_lost": {"key": "jobs", "token": "18446744073709551615", "reason": "expired"}}),
        ),
        (
            skewed,
            json!({"clock_skewed": {"id": "01".repeat(16), "by": "3600500ms"}}),
        ),
        (ClusterEvent::Ready, json!("ready")),
        (
            ClusterEvent::coordinator_changed(None, 3, Some(CoordinatorLostReason::NoQuorum)),
            json!({"coordinator_changed": {"coordinator": null, "term": 3, "reason": "no_quorum"}}),
        ),
    ] {
        assert_eq!(to_value(event).unwrap(), expected);
    }
}

#[test]
fn locks_in_a_file_take_the_same_forms_as_variables() {
    for (text, locks) in [
        (r#"{"voters": "a, b"}"#, Locks::voters(["a", "b"])),
        (r#"{"voters": ["a", "b\n"]}"#, Locks::voters(["a", "b"])),
        (r#"{"cluster_size": "3"}"#, Locks::cluster_size(3)),
    ] {
        assert_eq!(from_str::<Locks>(text).unwrap(), locks);
    }
}
