//! Where a new group's tokens begin (docs/design/safety.md, "Tokens").

use crate::base::{NodeId, WallTime};

/// Distance between the highest token that a node knows and its floor. The group may have granted this many
/// tokens in entries that the node has not applied.
pub(crate) const FLOOR_AHEAD: u64 = 1 << 32;
/// Maximum token base that a wall clock can give, reached in the year 2082. Higher bases come only from
/// floors, which rise in small steps, so one absurd clock cannot use up the tokens.
pub(crate) const MAX_CLOCK_BASE: u64 = (1 << 63) - (1 << 60);
/// Maximum number of tokens that a group grants while a member receives none of them.
pub(crate) const MAX_NEW_TOKENS: u64 = 1 << 40;
/// 2020-01-01 in microseconds since 1970.
const EPOCH_MICROS: u64 = 1_577_836_800_000_000;

/// **SAFETY (tokens across groups)** Returns the floor of a node that knows this token, where 0 means none.
/// The floor is also above any tokens that the group may have granted since.
pub(super) const fn floor_of_token(token: u64) -> u64 {
    if token == 0 {
        0
    } else {
        token.saturating_add(FLOOR_AHEAD)
    }
}

/// Rounds a floor up to the next number that ends in 32 bits of a node's id. The leaders of two best-effort
/// groups can have the same floor, and would otherwise grant the same tokens.
///
/// Adding the bits would not be enough: two leaders that then exchange their floors would both reach the same
/// sum.
pub(super) fn separate_base(floor: u64, node: NodeId) -> u64 {
    let distance = u64::from(node.short()).wrapping_sub(floor) % (1 << 32);
    floor.saturating_add(distance)
}

/// Returns whether an honest process could send this token to a node with this floor. `announced` is an upper
/// bound on its group's first token.
pub(crate) fn is_plausible_token(token: u64, floor: u64, announced: u64) -> bool {
    token <= floor.max(announced).saturating_add(MAX_NEW_TOKENS)
}

/// Returns the floor at this time: 4,096 tokens for each microsecond since 2020. `None` if the clock is
/// absurd.
pub(super) fn floor_of_clock(wall: WallTime) -> Option<u64> {
    let micros = wall.as_unix_micros().saturating_sub(EPOCH_MICROS);
    micros
        .checked_mul(1 << 12)
        .filter(|&floor| floor <= MAX_CLOCK_BASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_base_is_next_number_that_ends_with_the_id() {
        let node = NodeId::from_bytes([0x11; 16]);
        for (floor, base) in [
            (0, 0x1111_1111),
            (0x5_1111_1110, 0x5_1111_1111),
            (0x5_1111_1111, 0x5_1111_1111),
            (0x5_1111_1112, 0x6_1111_1111),
            (u64::MAX - 1, u64::MAX),
        ] {
            assert_eq!(separate_base(floor, node), base, "{floor:#x}");
        }
    }
}
