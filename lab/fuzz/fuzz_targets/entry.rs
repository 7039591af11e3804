//! Applies forged log entries to a lock table, which must still have a snapshot that restores it.
#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_core::locks::{Change, Table};

const TOKEN_BASE: u64 = 0x1000;

fuzz_target!(|data: &[u8]| {
    let Some(changes) = Change::from_entry(data) else {
        return;
    };
    assert!((1..=128).contains(&changes.len()));

    let mut table = Table::new(TOKEN_BASE);
    for change in &changes {
        table.apply(change);
    }
    assert_eq!(Table::restore(TOKEN_BASE, &table.save()), Some(table));
});
