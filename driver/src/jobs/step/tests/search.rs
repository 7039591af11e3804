//! A seeded search: random fleets and faults, most of them near a due time. The invariants never read a record.

use super::world::{Fact, Fate, HOUR, Input, MINUTE, Plan, Planted, Rules, World};
use super::*;
use std::collections::{BTreeMap, BTreeSet};

const ORIGIN: u64 = 20_000 * 24 * HOUR;
/// The histories without a planted fault. Each planted fault has to show in one of them.
const SEEDS: u64 = 3000;

/// A finished history.
struct History {
    world: World,
    /// Whether it had nothing but clean updates.
    is_calm: bool,
    replicas: usize,
}

fn pick<T: Copy>(random: &mut fastrand::Rng, values: &[T]) -> T {
    values[random.usize(..values.len())]
}

fn history(seed: u64, planted: Option<Planted>) -> History {
    use Fate::{Error, Kill, Stop, Success};
    let random = &mut fastrand::Rng::with_seed(seed);

    let is_calm = random.u8(..5) == 0;
    let period = if is_calm {
        3 * HOUR
    } else {
        pick(random, &[2 * HOUR, 2 * HOUR, 3 * HOUR, 20 * MINUTE])
    };
    let voters = pick(random, &[1, 1, 2, 3]);
    let replicas = voters + usize::from(random.u8(..10) < 3);
    let fates: [&[Fate]; 5] = [
        &[Success],
        &[Success],
        &[Success, Success, Error],
        &[Success, Error, Kill],
        &[Kill],
    ];
    let rules = Rules {
        settings: Settings {
            max_delay: Duration::from_secs(if is_calm { 20 * MINUTE } else { HOUR }),
            backoff: Backoff::new(Duration::from_secs(1), Duration::from_mins(5)),
            catches_up: random.u8(..20) < 3,
        },
        has_witness: is_calm || random.u8(..10) < 6,
        fits: is_calm || random.u8(..10) < 9,
        lag: pick(random, &[1, 3]),
        observer: voters,
        work_time: if is_calm {
            40 * MINUTE
        } else {
            pick(random, &[0, 20, period / 8])
        },
        fates: if is_calm { fates[0] } else { pick(random, &fates) },
        planted,
    };
    let work_time = rules.work_time;
    let mut world = World::new(rules, seed);

    let offset = random.u64(1..20) * MINUTE;
    let mut plan = Plan {
        key: 0,
        every: Every { period, offset },
    };
    let began = ORIGIN + random.u64(..period);
    for slot in 0..replicas {
        world.at(began, Input::Up(slot, plan));
    }

    let mut time = began;
    for _ in 0..random.u8(1..=if is_calm { 3 } else { 6 }) {
        let near = [
            0,
            38,
            40,
            41,
            42,
            62,
            41 + work_time,
            40 + work_time / 2,
            30 * MINUTE,
        ];
        let near = plan.every.next(time) - 40 + pick(random, &near);
        let far = time + random.u64(..if is_calm { 30 * MINUTE } else { period });
        time = if random.u8(..10) < 6 { near } else { far }.max(time + 1);

        let fault = if is_calm { 0 } else { random.u8(..12) };
        match fault {
            // An update, which may move or rename the job, and may leave one replica behind.
            0..=3 => {
                let is_moved = matches!(fault, 1 | 2);
                if is_moved {
                    plan.every = Every {
                        period: pick(random, &[period, period, HOUR]),
                        offset: random.u64(..period / MINUTE) * MINUTE,
                    };
                }
                plan.key += u8::from(fault == 3);

                let fate = if is_calm || random.u8(..10) < 7 {
                    Stop
                } else {
                    Kill
                };
                let gap = pick(random, &[20, MINUTE, if is_calm { MINUTE } else { 40 * MINUTE }]);
                let mut slots: Vec<_> = (0..replicas).collect();
                random.shuffle(&mut slots);
                let behind = usize::from(is_moved && replicas > 1 && random.u8(..10) < 3);
                for &slot in &slots[behind..] {
                    world.at(time, Input::Down(slot, fate));
                    world.at(time + 5, Input::Up(slot, plan));
                    time += gap;
                }
            }
            4 => world.at(time, Input::Cut(pick(random, &[5, 40, 10 * MINUTE]))),
            5 => world.at(
                time,
                Input::Hold(plan.key, pick(random, &[10 * MINUTE, 3 * HOUR])),
            ),
            // The observer sleeps through an update that moves the job, and through a restart across its next run.
            6 if replicas > voters => {
                plan.every.offset = random.u64(..period / MINUTE) * MINUTE;
                let restart = plan.every.next(time + MINUTE) + pick(random, &[0, MINUTE]) - 10;
                world.at(time, Input::Nap(voters, restart - time + 2 * MINUTE));
                for slot in 0..voters {
                    world.at(time + slot as u64, Input::Up(slot, plan));
                    world.at(restart, Input::Down(slot, Kill));
                    world.at(restart + 20, Input::Up(slot, plan));
                }
                time = restart + 20;
            }
            // An outage of one replica, of the voters, or of all.
            _ => {
                let one = random.usize(..replicas);
                let hit = pick(
                    random,
                    &[
                        (one, one + 1),
                        (0, voters),
                        (0, voters),
                        (0, replicas),
                        (0, replicas),
                    ],
                );
                let fate = pick(random, &[Stop, Kill]);
                let away = pick(random, &[2, 10, 10 * MINUTE, 70 * MINUTE]);
                if hit == (0, voters) && random.bool() {
                    world.at(
                        (time - 2 * MINUTE).max(began + 1),
                        Input::Nap(voters, 3 * MINUTE + away),
                    );
                }
                for slot in hit.0..hit.1 {
                    world.at(time, Input::Down(slot, fate));
                    world.at(time + away, Input::Up(slot, plan));
                }
                time += away;
            }
        }
    }

    world.run_until(time + period + 2 * HOUR);
    History {
        world,
        is_calm,
        replicas,
    }
}

/// A loop's turn.
#[derive(Clone, Copy)]
struct Turn {
    at: u64,
    plan: Plan,
    /// When its process started.
    started: u64,
}

impl History {
    fn find<T>(&self, select: impl Fn(u64, &Fact) -> Option<T>) -> Vec<T> {
        self.world
            .facts
            .iter()
            .filter_map(|(time, fact)| select(*time, fact))
            .collect()
    }

    fn deployments(&self) -> Vec<(u64, Plan)> {
        self.find(|time, fact| {
            if let Fact::Up(plan) = *fact {
                Some((time, plan))
            } else {
                None
            }
        })
    }

    fn turns(&self) -> Vec<Turn> {
        self.find(|at, fact| {
            if let Fact::Turn { plan, started } = *fact {
                Some(Turn { at, plan, started })
            } else {
                None
            }
        })
    }

    fn group_starts(&self) -> Vec<u64> {
        self.find(|time, fact| (*fact == Fact::GroupBegan).then_some(time))
    }

    /// Returns whether a restart of all voters loses the records.
    const fn forgets(&self) -> bool {
        !(self.world.rules.has_witness && self.world.rules.fits)
    }

    fn check(&self) -> Result<(), String> {
        self.check_repeats()?;
        self.check_deaths()?;
        self.check_planned()?;
        self.check_silence()?;
        self.check_blocked()
    }

    /// Returns whether a restart may have lost the record of a run by this time.
    fn may_be_lost(&self, due: u64, time: u64) -> bool {
        self.forgets()
            && self
                .group_starts()
                .iter()
                .any(|&start| due <= start + HOUR && start <= time)
    }

    /// Returns whether a witness would have a run's success by this time.
    fn is_stored(&self, key: u8, due: u64, time: u64) -> bool {
        let World { facts, rules, .. } = &self.world;
        let is_success =
            |(at, fact): &(u64, Fact)| *fact == Fact::Committed(key, due) && at + rules.lag < time;
        facts.iter().any(is_success)
    }

    fn check_repeats(&self) -> Result<(), String> {
        let rules = &self.world.rules;
        let mut safe = BTreeMap::new();
        for &(time, ref fact) in &self.world.facts {
            match *fact {
                Fact::Committed(key, due) => {
                    safe.entry((key, due)).or_insert(time);
                }
                Fact::GroupEnded(ref stored) => safe.retain(|(key, due), committed| {
                    let is_stored = if rules.fits {
                        stored.get(key) >= Some(due)
                    } else {
                        *committed + rules.lag < time
                    };
                    (is_stored || !rules.has_witness) && !(self.forgets() && rules.settings.catches_up)
                }),
                Fact::Start(key, due) if safe.contains_key(&(key, due)) => {
                    return Err(format!("repeat of {due}"));
                }
                Fact::Missed(key, due) if safe.contains_key(&(key, due)) && !self.may_be_lost(due, time) => {
                    return Err(format!("false report of {due}"));
                }
                Fact::Missed(_, due) if self.is_calm => return Err(format!("clean updates cost {due}")),
                _ => {}
            }
        }
        Ok(())
    }

    fn check_deaths(&self) -> Result<(), String> {
        let rules = &self.world.rules;
        let is_counted = rules.fits && (rules.has_witness || !rules.settings.catches_up);

        let mut kills = BTreeMap::<_, usize>::new();
        for (_, fact) in &self.world.facts {
            if let Fact::Kill(key, due) = *fact {
                *kills.entry((key, due)).or_default() += 1;
            }
        }
        match kills.into_iter().find(|&(_, count)| count > 5 + self.replicas) {
            Some(((_, due), count)) if is_counted => Err(format!("{due} has killed {count} processes")),
            _ => Ok(()),
        }
    }

    /// No run from before its deployment starts or is reported.
    fn check_planned(&self) -> Result<(), String> {
        let deployments = self.deployments();
        let mut begun = Vec::new();
        for &(time, ref fact) in &self.world.facts {
            let (Fact::Start(key, due) | Fact::Missed(key, due)) = *fact else {
                continue;
            };
            let plans = || deployments.iter().filter(|(_, plan)| plan.key == key);
            let earlier = || {
                begun
                    .iter()
                    .filter(|&&(at, other, _)| other == key && at < time)
                    .map(|&(.., due)| due)
            };

            // The run may take the place of one that an older schedule has planned.
            let is_planned = plans().any(|&(since, plan)| {
                let stands_in = plan.every.next(earlier().fold(since, u64::max)) <= due;
                stands_in || (since < due && plan.every.last(due) == due)
            });
            let deployed = || plans().filter(|&&(since, _)| since <= time);
            let is_moved_earlier = deployed().any(|&(since, new)| {
                let replaces = |old: Plan| {
                    let passed = old.every.last(since);
                    let is_waiting = due < passed && !self.is_stored(key, passed, since);
                    let planned = if is_waiting { passed } else { old.every.next(since) };
                    old != new && planned < due + new.every.period / 2
                };
                new.every.last(since) == due && deployed().any(|&(_, old)| replaces(old))
            });

            let is_excused = self.world.rules.settings.catches_up || self.may_be_lost(due, time);
            if !(is_planned || is_moved_earlier || is_excused || earlier().any(|other| other == due)) {
                return Err(format!("{due} is unplanned"));
            }
            begun.push((time, key, due));
        }
        Ok(())
    }

    /// A run succeeds or is reported if replicas with its schedule have a turn before it and one after it, and no
    /// crash erases those.
    fn check_silence(&self) -> Result<(), String> {
        let handled: BTreeSet<_> = self
            .find(|_, fact| {
                if let Fact::Succeeded(key, due) | Fact::Missed(key, due) = *fact {
                    Some((key, due))
                } else {
                    None
                }
            })
            .into_iter()
            .collect();
        let starts = self.find(|time, fact| {
            if let Fact::Start(key, due) = *fact {
                Some((time, key, due))
            } else {
                None
            }
        });
        let ends = self.find(|time, fact| matches!(fact, Fact::GroupEnded(_)).then_some(time));
        let deployments = self.deployments();
        let all_turns = self.turns();
        let is_erased = |turn: &Turn| {
            ends.iter()
                .any(|end| (turn.at..=turn.at + self.world.rules.lag).contains(end))
        };
        let lasting: Vec<_> = all_turns
            .iter()
            .copied()
            .filter(|turn| !is_erased(turn))
            .collect();

        for plan in deployments.iter().map(|&(_, plan)| plan).collect::<BTreeSet<_>>() {
            let Plan { key, every } = plan;
            let turns: Vec<_> = lasting.iter().filter(|turn| turn.plan == plan).collect();
            for pair in turns.windows(2) {
                let before = pair[0].at;
                let after = pair[1].at;
                for due in successors(Some(every.next(before)), |&due| Some(every.next(due)))
                    .take_while(|&due| due <= after)
                {
                    if handled.contains(&(key, due)) || self.world.open_runs[&key] == Some(due) {
                        continue;
                    }

                    // Only replicas with another schedule lived through the run, or their next run overtook it.
                    let deployed = deployments
                        .iter()
                        .filter(|&&(since, plan)| plan.key == key && since <= after);
                    let passed = deployed.map(|(_, plan)| plan.every.next(before)).min().unwrap();
                    let is_rival = |turn: &Turn| {
                        turn.plan.key == key && turn.plan != plan && (passed..=after).contains(&turn.at)
                    };
                    let is_watched = turns.iter().any(|turn| turn.started < due && due <= turn.at);
                    let mut runs = handled
                        .iter()
                        .copied()
                        .chain(starts.iter().map(|&(_, key, due)| (key, due)));
                    let is_overtaken =
                        runs.any(|(other, later)| other == key && due < later && later <= after);
                    if all_turns.iter().any(is_rival) && (!is_watched || is_overtaken) {
                        continue;
                    }

                    // A restart that loses the record can look like a first start, or like a new schedule.
                    let tried = starts.iter().filter(|start| (start.1, start.2) == (key, due));
                    let last_seen = tried.map(|start| start.0).fold(before, u64::max);
                    let restart = self.group_starts().into_iter().find(|&start| start >= last_seen);
                    if let Some(restart) = restart.filter(|_| self.forgets()) {
                        let back = lasting
                            .iter()
                            .find(|turn| turn.plan.key == key && turn.at >= restart.max(due));
                        if back.is_none_or(|back| {
                            back.at > due + HOUR || every.last(back.at) > due || back.plan != plan
                        }) {
                            continue;
                        }
                    }
                    return Err(format!("{due} has neither succeeded nor been reported"));
                }
            }
        }
        Ok(())
    }

    /// A run that waits for a script's lock is reported, unless its replicas come and go.
    fn check_blocked(&self) -> Result<(), String> {
        let (_, plan) = self.deployments()[0];
        let happens = |from: u64, to: u64, select: &dyn Fn(&Fact) -> bool| {
            self.world
                .facts
                .iter()
                .any(|(time, fact)| (from..=to).contains(time) && select(fact))
        };

        for &(time, ref fact) in &self.world.facts {
            let Fact::Held(key, length) = *fact else { continue };
            let earlier = time - 10 * MINUTE;
            let deadline = plan.every.next(time) + 3 * MINUTE;

            let is_watched = happens(
                earlier,
                time,
                &|fact| matches!(fact, Fact::Turn { plan: seen, .. } if *seen == plan),
            ) && !happens(earlier, deadline, &|fact| {
                matches!(fact, Fact::Up(_) | Fact::Absent)
            });
            let is_blocked = key == plan.key && deadline < (time + length).min(self.world.now);
            if is_watched && is_blocked && !happens(time, deadline, &|fact| *fact == Fact::Overdue) {
                return Err(format!("nobody has reported the lock that was taken at {time}"));
            }
        }
        Ok(())
    }
}

#[test]
fn no_history_breaks_an_invariant() {
    for seed in 0..SEEDS {
        let history = history(seed, None);
        if let Err(violation) = history.check() {
            let facts = history
                .find(|time, fact| Some(format!("{time} {fact:?}\n")))
                .concat();
            panic!("{facts}seed {seed}: {violation}");
        }
    }
}

#[test]
fn search_finds_each_planted_fault() {
    use Planted::*;
    let planted = [
        LastWriteWins,
        AnyRecordLiftsMark,
        NoWaitForWitness,
        NoDeathLimit,
        StopIsFailure,
        OwesThePast,
        NoStoredPlan,
        NoOwnPlan,
        PlanOverwritten,
        LostIsNew,
        StalePlanHidesLoss,
        WaitersSilent,
    ];
    let found = planted.map(|fault| {
        let seed = (0..SEEDS).find(|&seed| history(seed, Some(fault)).check().is_err());
        (fault, seed)
    });
    assert!(found.iter().all(|(_, seed)| seed.is_some()), "{found:?}");
}
