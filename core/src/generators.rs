//! Checks the generators of property tests.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;
use quickcheck::Gen;

const SAMPLES: usize = 2_000;

/// Checks that each field of the generated values, at any depth, takes more than one value. A codec could
/// otherwise drop that field, and its round trips would still pass.
///
/// The fields in `constant`, such as `Type.field`, are the exceptions.
#[track_caller]
pub(crate) fn assert_each_field_varies<T: Debug>(generate: impl Fn(&mut Gen) -> T, constant: &[&str]) {
    let mut g = Gen::from_size_and_seed(8, 1);
    let mut values = BTreeMap::<String, BTreeSet<String>>::new();
    for _ in 0..SAMPLES {
        for Field { name, value } in fields(&format!("{:#?}", generate(&mut g))) {
            values.entry(name).or_default().insert(value);
        }
    }

    values.retain(|_, values| values.len() == 1);
    assert_eq!(Vec::from_iter(values.keys()), constant, "these fields never vary");
}

struct Field {
    /// The name of its struct or variant, and its own name.
    name: String,
    value: String,
}

/// Returns the named fields in the output of `{:#?}`.
fn fields(text: &str) -> Vec<Field> {
    let lines: Vec<&str> = text.lines().collect();
    let depth = |line: &str| line.len() - line.trim_start().len();

    let mut fields = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let parent = lines[..index].iter().rfind(|other| depth(other) < depth(line));
        let owner = parent.and_then(|parent| parent.strip_suffix(" {")?.rsplit(' ').next());

        if let Some(owner) = owner
            && let Some((field, start)) = line.trim().split_once(": ")
        {
            let rest = lines[index + 1..]
                .iter()
                .take_while(|other| depth(other) > depth(line));
            fields.push(Field {
                name: format!("{owner}.{field}"),
                value: rest.fold(start.into(), |value: String, line| value + line.trim()),
            });
        }
    }
    fields
}

#[test]
#[should_panic(expected = "Inner.fixed")]
fn constant_field_is_reported() {
    #[derive(Debug)]
    #[expect(dead_code, reason = "only `Debug` reads the fields")]
    struct Inner {
        varied: u8,
        fixed: Option<u8>,
    }

    let generate = |g: &mut Gen| {
        let varied = quickcheck::Arbitrary::arbitrary(g);
        [Inner {
            varied,
            fixed: Some(1),
        }]
    };
    assert_each_field_varies(generate, &[]);
}
