//! Migrates a witness record whose tokens are above 2^53 (docs/design/wire.md).
//!
//! Early builds counted 4,096 tokens for each microsecond since 2020. No token of today's range can exceed
//! those, so the record's tokens are dropped, and the next group's begin at the clock.

use super::WitnessRecord;
use crate::locks::tokens::{MAX_NEW_TOKENS, MAX_TOKEN};
use core::ops::RangeInclusive;

/// The ceilings that those builds accepted, as far as they are out of today's range. A higher one is damage.
const OLD_CEILINGS: RangeInclusive<u64> = MAX_TOKEN + 1..=(1 << 63) - (1 << 60) + MAX_NEW_TOKENS;

/// Resets the record's tokens if they are in the old range. Its `hold` and its jobs' runs stay.
pub(super) fn reset_old_tokens(record: &mut WitnessRecord) {
    if !OLD_CEILINGS.contains(&record.ceiling) {
        return;
    }

    record.ceiling = 0;
    record.had_old_tokens = true;
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use alloc::string::ToString as _;

    fn parse(ceiling: u64, runs: &str) -> WitnessRecord {
        let text = format!(
            "quorate/1 group=none term=0 write=ff hold_ms=12000 ceiling={ceiling} leader=a runs={runs}"
        );
        WitnessRecord::parse(&text).unwrap()
    }

    #[test]
    fn old_tokens_are_reset_while_hold_and_runs_stay() {
        let finished = "a,6b3c1660,c94b92a810a3001,c94b92a810a2000,+,6b3d0d54;";
        let removed = "b,,c94b92a810a3002,c94b92a810a3002,,;";
        let failing = "c,,0,0,,,f6b3c1600;";
        let record = parse(906_553_021_507_973_122, &[finished, removed, failing].concat());

        assert!(record.had_old_tokens);
        assert_eq!((record.ceiling, record.hold.as_secs()), (0, 12));
        assert_eq!(record.runs, [finished, removed, failing].concat());
        assert!(!WitnessRecord::parse(&record.to_string()).unwrap().had_old_tokens);
    }

    #[test]
    fn other_ceilings_stay() {
        for ceiling in [0, MAX_TOKEN, OLD_CEILINGS.end() + 1, u64::MAX] {
            let record = parse(ceiling, "a,1,2,0,+,;");
            assert_eq!((record.ceiling, &*record.runs), (ceiling, "a,1,2,0,+,;"));
            assert!(!record.had_old_tokens);
        }
    }
}
