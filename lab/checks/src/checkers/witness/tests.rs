use super::*;

fn record(group: u8, term: u8, hold_ms: u32, ceiling: u8) -> WitnessRecord {
    let group = if group == 0 {
        "none".to_owned()
    } else {
        format!("{group:032x}.0/1")
    };
    parse(&format!(
        "quorate/1 group={group} term={term} write=1 hold_ms={hold_ms} ceiling={ceiling} leader="
    ))
    .unwrap()
}

#[test]
fn write_is_refused_when_it_breaks_a_rule() {
    let config = Config::default()
        .drift_permille(10)
        .max_ttl(Duration::from_secs(2));
    let old = record(1, 2, 10_000, 5);
    for (age_ms, new, expected) in [
        (1_010, record(1, 2, 9_000, 5), ""),
        (1_010, record(1, 3, 0, 5), ""),
        (10_100, record(2, 1, 2_000, 6), ""),
        (1_010, record(1, 2, 8_999, 5), "does not cover"),
        (20_000, record(1, 2, 1_999, 5), "does not cover"),
        (1_010, record(1, 1, 9_000, 5), "later term"),
        (1_010, record(1, 2, 9_000, 4), "lowers the ceiling"),
        (10_099, record(2, 1, 2_000, 6), "before the hold"),
        (10_100, record(2, 1, 2_000, 5), "below the ceiling"),
    ] {
        let kind = if new.group == old.group {
            WriteKind::Update
        } else {
            WriteKind::Takeover
        };
        let result = check_write(&config, Some(&old), Duration::from_millis(age_ms), &new, kind);
        let error = result.err().unwrap_or_default();
        assert!(
            error.contains(expected) && error.is_empty() == expected.is_empty(),
            "{new}: {error}"
        );
    }

    // A moved release has to be waited out.
    let mut old = record(1, 2, 0, 5);
    old.is_moved = true;
    let takes_over = |age_ms| {
        let age = Duration::from_millis(age_ms);
        check_write(
            &config,
            Some(&old),
            age,
            &record(2, 1, 2_000, 6),
            WriteKind::Takeover,
        )
        .is_ok()
    };
    assert!(takes_over(2_020) && !takes_over(2_019));

    let old = record(0, 0, 2_000, 1);
    let age = Duration::from_millis(1_010);
    let shortens = |hold_ms| {
        check_write(
            &config,
            Some(&old),
            age,
            &record(0, 0, hold_ms, 1),
            WriteKind::Update,
        )
        .is_ok()
    };
    assert!(shortens(1_000) && !shortens(999) && !shortens(0));

    let fills = |new| check_write(&config, None, Duration::ZERO, &new, WriteKind::Update).is_ok();
    assert!(fills(record(0, 0, 2_000, 1)) && !fills(record(0, 0, 0, 1)) && !fills(record(1, 1, 2_000, 1)));
}
