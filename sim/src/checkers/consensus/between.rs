//! Rules between groups: a younger group ends all older ones, and its tokens are higher.

use super::ledger::Ledger;
use crate::world::{NodeIndex, World};
use quorate_core::GroupId;
use std::collections::BTreeMap;

/// Start of the year 2020 in microseconds since 1970, and the number of tokens for each microsecond since then.
const EPOCH_MICROS: u64 = 1_577_836_800_000_000;
const TOKENS: u64 = 1 << 12;

/// Returns the lowest `token_base` that the wall clock of the creator allows for a new group.
pub(super) fn wall_base(world: &World, creator: NodeIndex) -> u64 {
    let micros = world.wall(world.process(creator).host).as_unix_micros();
    micros.saturating_sub(EPOCH_MICROS).saturating_mul(TOKENS)
}

/// Returns whether the creator of a group is a member of the cluster, not a stranger.
pub(in crate::checkers) fn created_by_member(world: &World, group: GroupId) -> bool {
    let creator = world.find(group.creator.node);
    creator.is_some_and(|creator| world.process(creator).member)
}

/// Returns whether the tokens of the younger group must be above those of the older one.
///
/// They must if the creator's wall clock was ahead of the older tokens, or if the witness or one of its voters knew
/// them. Otherwise, all processes that knew them had ended, and the wall clock had been set back.
pub(in crate::checkers) fn tokens_must_rise(older: &Ledger, younger: &Ledger) -> bool {
    let highest = older.tokens.map_or(older.bootstrap.token_base, |(_, last)| last);
    younger.knows_ceiling || younger.wall_base > highest || younger.known_floor > highest
}

/// Checks a changed group against all others.
///
/// With fixed seats, when a group is bootstrapped, Q live processes have empty logs. At most N voters are alive, so fewer
/// than Q of them belong to any older group. These cannot commit an entry that was appended later, nor complete a
/// quorum round that began later.
pub(super) fn check(
    world: &World,
    groups: &BTreeMap<GroupId, Ledger>,
    changed: GroupId,
) -> Result<(), String> {
    let Some(changed) = groups.get(&changed) else {
        return Ok(());
    };
    let members = |ledger: &Ledger| created_by_member(world, ledger.group);
    for other in groups.values().filter(|other| other.group != changed.group) {
        if !members(changed) || !members(other) {
            continue;
        }
        let (older, younger) = if other.created <= changed.created {
            (other, changed)
        } else {
            (changed, other)
        };
        check_pair(older, younger)?;
    }
    Ok(())
}

pub(super) fn check_pair(older: &Ledger, younger: &Ledger) -> Result<(), String> {
    let created = younger.created;
    if younger.rules.is_fixed() && younger.is_bootstrapped() {
        check!(
            OlderGroupCommitsNothing,
            older.newest_entry <= created,
            "the group {} commits an entry that was appended after the younger group {} was created",
            older.group,
            younger.group
        )?;
        check!(
            OlderGroupCompletesNoRound,
            older.newest_round <= created,
            "the group {} completes a quorum round that began after the younger group {} was created",
            older.group,
            younger.group
        )?;
    }
    let (Some((_, last)), Some((first, _))) = (older.tokens, younger.tokens) else {
        return Ok(());
    };
    check!(
        TokensRiseAcrossGroups.unless(!tokens_must_rise(older, younger)),
        last < first,
        "token {first} of the group {} is not above token {last} of the older group {}",
        younger.group,
        older.group
    )
}
