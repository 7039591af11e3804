//! Parses arbitrary text as a settings file and as a key file. Errors must not leak a key, and any settings
//! that are accepted must produce a working node.
#![no_main]

#[path = "../../../agent/cli/src/agent/secrets.rs"]
mod secrets;

use libfuzzer_sys::fuzz_target;
use quorate_core::{Config, Instant, KeyRing, Node, SecretKey, WallTime};

fuzz_target!(|text: &str| {
    if let Err(error) = KeyRing::parse(text) {
        assert_has_no_key(&error.to_string(), text);
    }
    match toml::from_str::<Config>(text) {
        Ok(config) => run(config.key(SecretKey::from_bytes([7; 32]))),
        Err(error) => assert_has_no_key(&secrets::describe(error, text), text),
    }
});

fn assert_has_no_key(error: &str, text: &str) {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"+/-_=".contains(c));
    for key in words.filter(|word| SecretKey::parse(word).is_ok()) {
        assert!(!error.contains(key), "{error}");
    }
}

/// Starts a node, and lets its first timers fire.
fn run(config: Config) {
    let mut now = Instant::from_millis(1);
    let mut node = match Node::simulated(config, [1; 32], now, WallTime::default()) {
        Ok(node) => node,
        Err(error) => return assert!(!error.to_string().is_empty()),
    };
    let mut buf = Vec::new();
    for _ in 0..20 {
        node.handle_timeout(now);
        while node.poll_transmit(now, &mut buf).is_some() {}
        now = node.poll_timeout().map_or(now, |due| due.max(now));
    }
    assert_eq!(node.status(now).sessions, 0);
}
