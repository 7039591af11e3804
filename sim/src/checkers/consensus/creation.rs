//! Rules for the creation of a group.

use super::ledger::{Ledger, Rules};
use super::view::{ReplicaSummary, View};
use super::{Consensus, between};
use crate::checkers::describe_id;
use crate::coverage::Situation;
use crate::world::{NodeIndex, World};
use quorate_core::{Config, Duration, LockMode, Role};

impl Consensus {
    /// Adds a new group and checks its bootstrap.
    ///
    /// Its tokens must begin above the creator's wall clock and above the floor of each seat. Each seat must belong
    /// to a voter. The creator must not see too many voters or other settings.
    pub(super) fn create(
        &mut self,
        world: &World,
        node: NodeIndex,
        before: &ReplicaSummary,
        view: &View<'_>,
    ) -> Result<(), String> {
        let config = &world.process(node).config;
        let floor = if config.locks.witness_url().is_some() {
            0
        } else {
            before.floor
        };
        let rules = Rules {
            mode: config.locks.mode(),
            seats: config.locks.fixed_voters(),
            grace: grace(config),
        };
        let mut ledger = Ledger::new(view, rules, world.now())?;
        ledger.wall_base = between::wall_base(world, node);
        // A takeover chooses its base when it is sent. The checker of the witness looks at that moment.
        if rules.mode == LockMode::Witness {
            ledger.wall_base = 0;
        }
        check!(
            TokensBeginAtWallClock,
            ledger.bootstrap.token_base >= ledger.wall_base,
            "the tokens of the group {} begin at {}, below the wall clock of its creator: {}",
            view.group,
            ledger.bootstrap.token_base,
            ledger.wall_base
        )?;
        check!(
            TokensBeginAboveFloors,
            ledger.bootstrap.token_base >= floor,
            "the tokens of the group {} begin at {}, but the floor of its creator is {floor}",
            view.group,
            ledger.bootstrap.token_base
        )?;
        ledger.known_floor = floor;
        ledger.knows_ceiling = rules.mode == LockMode::Witness && !self.was_deleted;
        if rules.mode == LockMode::Witness {
            // The wait for a takeover relies on the clock of its author, and on the clocks of the leaders before it.
            let members = || {
                world
                    .processes()
                    .map(|(_, process)| process)
                    .filter(|process| process.member)
            };
            let longest = members()
                .map(|process| process.config.max_ttl)
                .max()
                .unwrap_or_default();
            let since = world.now() - 2 * longest;
            ledger.opened_in_time =
                members().all(|process| self.clocks.within_bound_since(process.host, since));
        }
        if !rules.is_fixed() && !self.groups.is_empty() {
            self.tally.count(Situation::GroupTakenOver);
        }
        self.broken |= rules.mode == LockMode::BestEffort
            && between::created_by_member(world, view.group)
            && !self.groups.is_empty();
        self.tally.count(Situation::GroupBootstrapped);
        if ledger.bootstrap.seats.len() < rules.seats {
            self.tally.count(Situation::BootstrappedWithEmptySeats);
        }
        // A reason counts only if it existed before and after this input. Otherwise, the creator may not have known
        // it yet, or it had just ended.
        let observed = self.observed[node.0].as_ref();
        let is_forbidden =
            observed.is_some_and(|observed| observed.must_not_bootstrap && observed.has_objection(config));
        // The write of a takeover was sent some time before.
        check!(
            BootstrapNeedsAgreement.unless(rules.mode == LockMode::Witness),
            !is_forbidden,
            "the creator of the group {} lists too many voters or a node with other settings",
            view.group
        )?;
        for seat in view.bootstrap.seats.iter() {
            let other = require!(
                SeatIsReal,
                world.find(seat.node),
                "the group {} names {seat}, which never existed",
                view.group
            )?;
            check!(
                ObserversHaveNoSeat,
                world.process(other).config.role == Role::Eligible,
                "the group {} names {seat}, which is an observer",
                view.group
            )?;
            let Some(summary) = self
                .observed
                .get(other.0)
                .and_then(Option::as_ref)
                .map(|observed| observed.summary)
            else {
                continue;
            };
            let alive = world.process(other).ended.is_none();
            // A floor that it learned from the new group, or from another one since then, does not count.
            let is_unchanged =
                rules.is_fixed() && alive && summary.raft_id == seat && summary.group.is_none();
            let other_floor = if is_unchanged { summary.floor } else { 0 };
            ledger.known_floor = ledger.known_floor.max(other_floor);
            check!(
                TokensBeginAboveFloors,
                view.bootstrap.token_base >= other_floor,
                "the tokens of the group {} begin at {}, but the floor of {} is {other_floor}",
                view.group,
                view.bootstrap.token_base,
                describe_id(world, seat.node)
            )?;
        }
        if rules.is_fixed() && ledger.bootstrap.token_base > ledger.wall_base {
            self.tally.count(Situation::TokenByFloor);
        }
        self.groups.insert(view.group, ledger);
        Ok(())
    }
}

/// Returns the time after which all leases that a process has granted have ended.
pub(super) fn grace(config: &Config) -> Duration {
    config.max_ttl + config.max_ttl * u32::from(config.drift_permille) / 1000
}
