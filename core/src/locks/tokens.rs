//! Where a new group's tokens begin, and how many one write to the witness allows (docs/design/safety.md,
//! "Tokens").

use crate::base::{NodeId, WallTime};

/// The highest token. A 64-bit float, the only number type in JavaScript and in Redis's Lua, is exact up to
/// here.
pub(super) const MAX_TOKEN: u64 = (1 << 53) - 1;
/// Distance between the highest token that a node knows and its floor. The group may have granted this many
/// tokens in entries that the node has not applied.
pub(crate) const FLOOR_AHEAD: u64 = 1 << 20;
/// Minimum token base that a wall clock gives, so that all tokens have 16 digits.
const MIN_CLOCK_BASE: u64 = 1_000_000_000_000_000;
/// Maximum token base that a wall clock can give, reached in the year 2229. Higher bases come only from
/// floors, which rise in small steps, so one absurd clock cannot use up the tokens.
pub(crate) const MAX_CLOCK_BASE: u64 = 8_200_000_000_000_000;
/// Maximum number of tokens that a group grants while a member receives none of them.
pub(crate) const MAX_NEW_TOKENS: u64 = 1 << 40;

/// Bounds on the *room* of a write to the witness, which is the number of tokens that the write allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoomLimits {
    /// The room of a new group.
    pub min: u64,
    /// The most that a write allows, however old its group is.
    pub max: u64,
}

impl RoomLimits {
    /// The maximum covers 500,000 grants a second for the longest `max_ttl`.
    pub(super) const DEFAULT: Self = Self {
        min: 1 << 20,
        max: 1 << 28,
    };

    /// Returns the ceiling to write for a group that has made `grants` grants, up to `token`.
    ///
    /// The next group begins above the ceiling, so a large fixed room would carry the tokens further ahead of
    /// the wall clock with each restart. The tokens between `token` and the clock cost nothing, because the
    /// next group skips them anyway. If the clock is behind, the group's grants show how much room it needs.
    pub(super) fn ceiling(self, token: u64, grants: u64, wall: WallTime) -> u64 {
        let below_clock = wall.as_unix_micros().saturating_sub(token);
        let room = below_clock.max(grants).clamp(self.min, self.max);
        token.saturating_add(room).min(MAX_TOKEN)
    }
}

/// **SAFETY (tokens across groups)** Returns the floor of a node that knows this token, where 0 means none.
/// The floor is also above any tokens that the group may have granted since.
pub(super) const fn floor_of_token(token: u64) -> u64 {
    if token == 0 {
        0
    } else {
        token.saturating_add(FLOOR_AHEAD)
    }
}

/// Rounds a floor up to the next number that ends in 20 bits of a node's id. The leaders of two best-effort
/// groups can have the same floor, and would otherwise grant the same tokens.
///
/// Adding the bits would not be enough: two leaders that then exchange their floors would both reach the same
/// sum.
pub(super) fn separate_base(floor: u64, node: NodeId) -> u64 {
    let distance = u64::from(node.short()).wrapping_sub(floor) % FLOOR_AHEAD;
    floor.saturating_add(distance)
}

/// Returns whether an honest process could send this token to a node with this floor. `announced` is an upper
/// bound on its group's first token.
pub(crate) fn is_plausible_token(token: u64, floor: u64, announced: u64) -> bool {
    token <= floor.max(announced).saturating_add(MAX_NEW_TOKENS)
}

/// Returns the floor at this time, which is the number of microseconds since 1970. `None` if the clock is
/// absurdly far ahead.
pub(super) fn floor_of_clock(wall: WallTime) -> Option<u64> {
    let floor = wall.as_unix_micros().max(MIN_CLOCK_BASE);
    (floor <= MAX_CLOCK_BASE).then_some(floor)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: u64 = 1_800_000_000_000_000;
    const SECOND: u64 = 1_000_000;

    fn room(grants: u64, clock: u64) -> u64 {
        let token = BASE + grants;
        RoomLimits::DEFAULT.ceiling(token, grants, WallTime::from_unix_micros(clock)) - token
    }

    #[test]
    fn room_reaches_up_to_the_clock_within_its_limits() {
        assert_eq!(room(0, BASE), 1 << 20);
        assert_eq!(room(10, BASE + 30 * SECOND), 30 * SECOND - 10);
        assert_eq!(room(10, u64::MAX), 1 << 28);
    }

    #[test]
    fn room_follows_the_grants_when_the_clock_is_behind() {
        assert_eq!(room(10, 0), 1 << 20);
        assert_eq!(room(150_000_000, 0), 150_000_000);
    }

    #[test]
    fn ceiling_stays_below_2_to_the_53() {
        assert_eq!(room((1 << 53) - BASE - 6, 0), 5);
    }

    #[test]
    fn clock_gives_sixteen_digits_or_nothing() {
        let floor = |micros| floor_of_clock(WallTime::from_unix_micros(micros));
        assert_eq!(floor(0), Some(10_u64.pow(15)));
        assert_eq!(floor(BASE), Some(BASE));
        assert_eq!(floor(MAX_CLOCK_BASE), Some(MAX_CLOCK_BASE));
        assert_eq!(floor(MAX_CLOCK_BASE + 1), None);
    }

    #[test]
    fn separate_base_is_next_number_that_ends_with_the_id() {
        let node = NodeId::from_bytes([0x11; 16]);
        for (floor, base) in [
            (0, 0x1_1111),
            (0x51_1110, 0x51_1111),
            (0x51_1111, 0x51_1111),
            (0x51_1112, 0x61_1111),
            (u64::MAX - 1, u64::MAX),
        ] {
            assert_eq!(separate_base(floor, node), base, "{floor:#x}");
        }
    }
}
