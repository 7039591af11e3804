//! The test vectors in `docs/design/wire.md`. They are read from the document itself, so it cannot drift from
//! the code.
//!
//! This module is compiled only for tests: the published package has no `docs/`, and must build without it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write as _;

const DOCUMENT: &str = include_str!("../../../docs/design/wire.md");
/// The vectors of each release that can run in one cluster with this one.
const RELEASED: [&str; 1] = [include_str!("released/0.3.md")];
/// The prefixes of the vectors' names. Each family has one test that checks all of its vectors.
const FAMILIES: [&str; 9] = [
    "kdf",
    "aead",
    "handshake",
    "membership",
    "messaging",
    "consensus",
    "announcement",
    "locks",
    "relay",
];

/// Reads all vectors from the blocks that begin with `# vectors`. A line is `name = hex`, or begins with a
/// space and continues the previous line.
fn parse(text: &str) -> BTreeMap<&str, Vec<u8>> {
    let mut all = BTreeMap::new();
    for block in text.split("```text\n# vectors\n").skip(1) {
        let block = block.split("```").next().unwrap();
        let mut name = "";

        for line in block.lines() {
            let digits = match line.split_once(" =") {
                Some((new, digits)) => {
                    name = new;
                    assert_eq!(all.insert(name, Vec::new()), None, "{name} appears twice");
                    digits
                }
                None => line,
            };

            let digits = digits.trim().as_bytes();
            assert!(digits.len().is_multiple_of(2), "{name}: half a byte in a line");
            let bytes = digits.chunks(2).map(|pair| {
                let text = core::str::from_utf8(pair).unwrap();
                u8::from_str_radix(text, 16).unwrap_or_else(|_| panic!("{name}: {text}"))
            });
            all.get_mut(name).unwrap().extend(bytes);
        }
    }
    all
}

/// Checks that these are exactly the document's vectors for a family.
pub(crate) fn check(family: &str, computed: &[(&str, Vec<u8>)]) {
    assert!(FAMILIES.contains(&family));
    let mut documented = parse(DOCUMENT);
    documented.retain(|name, _| name.split('.').next() == Some(family));
    let computed: BTreeMap<_, _> = computed.iter().cloned().collect();
    if computed != documented {
        panic!(
            "docs/design/wire.md differs from the code, which gives:\n{}",
            show(&computed)
        );
    }
}

/// Returns one vector of the document.
pub(crate) fn vector(name: &str) -> Vec<u8> {
    parse(DOCUMENT)
        .remove(name)
        .unwrap_or_else(|| panic!("{name} is not in docs/design/wire.md"))
}

/// Formats vectors as the document does.
fn show(vectors: &BTreeMap<&str, Vec<u8>>) -> String {
    let mut text = String::new();
    for (name, bytes) in vectors {
        let _ = write!(text, "{name} =");
        for line in bytes.chunks(48) {
            text.push_str(if bytes.len() > 36 { "\n  " } else { " " });
            for byte in line {
                let _ = write!(text, "{byte:02x}");
            }
        }
        text.push('\n');
    }
    text
}

#[test]
fn documented_vectors_have_known_family() {
    let names: Vec<_> = parse(DOCUMENT).into_keys().collect();
    assert!(!names.is_empty());
    for name in names {
        assert!(FAMILIES.contains(&name.split('.').next().unwrap()), "{name}");
    }
}

/// The per-family tests prove that the code reads and writes the documented vectors.
#[test]
fn vectors_of_released_versions_are_still_documented() {
    let documented = parse(DOCUMENT);
    for (name, bytes) in RELEASED.into_iter().flat_map(parse) {
        let is_kept = documented.values().any(|vector| *vector == bytes);
        assert!(
            is_kept,
            "nodes of an earlier version send {name}: keep it, and add a new vector"
        );
    }
}
