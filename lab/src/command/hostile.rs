//! `hostile`: a member sends one frame with one absurd number. The damage must not outlast the sender.
//!
//! The frames come from recorded runs, and every number that their decoders read gets forged. New frame types
//! are therefore covered without maintaining a list of fields.

mod recovery;

use super::Verdict;
use super::args::{self, Seeds};
use super::batch::{in_order, interrupted, stop_on_interrupt};
use super::output::Progress;
use crate::forged::{ForgedFrame, ReceivedFrame};
use crate::mutant::plant;
use crate::panics;
use quorate_core::FRAME_KINDS;
use quorate_sim::{Duration, NodeId, Schedule};
use recovery::{frames_of, run_forged};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::ControlFlow;

/// A schedule that makes members send every type of frame. Partitions come before restarts, while all
/// processes are still up, because a group that loses its quorum takes any damage with it.
const STORY: &str = "
    seed 1
    hosts 3
    max_ttl 2s
    fast true
    small true
    chaos 60s
    messages 60
    requests 60
    locks 120
    max_size 20000
    6s +1s split left=0
    9s +1s split left=1
    12s +1s split left=2
    15s +2s one-way from=0 to=1
    18s +2s one-way from=1 to=2
    21s +2s one-way from=2 to=0
    25s +2s pause host=1
    29s +3s leave host=0
    34s +3s leave host=1
    39s +3s leave host=2
    44s +1s crash host=0
    49s +1s crash host=1
    54s +1s crash host=2
    44s +4s one-way from=0 to=1
    44s +4s one-way from=1 to=0
";
/// The first session-layer frame type. The story doesn't have to cover these types, because they only affect
/// their own session.
const FIRST_SESSION_KIND: u8 = 0x60;
/// Two frames have the same shape if their first `SHAPE_NUMBERS` numbers have the same widths, and the
/// single-byte ones among them also have the same values.
const SHAPE_NUMBERS: usize = 12;
/// Maximum number of forged numbers in one frame.
const MAX_NUMBERS: usize = 24;
/// Position of the last number to forge in APPEND and SNAPSHOT. The rest is log content, where a follower
/// cannot tell a forged owner or request from a real one.
const LAST_CHECKED: usize = 11;
/// How much longer recovery may take than in the same run without the forgery. This allows for randomised
/// election timeouts.
const MARGIN: Duration = Duration::from_secs(4);

/// The lock mode to run the story in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    ClusterSize,
    BestEffort,
    Witness,
}

/// One frame with one forged number.
#[derive(Clone, Copy, Debug)]
struct Case {
    setting: Setting,
    frame: ForgedFrame,
    receiver: NodeId,
    kind: &'static str,
    /// Whether the sender leaves gracefully after the frame, rather than crashing.
    leaves: bool,
}

pub(crate) fn run(args: &args::Hostile, out: &mut dyn Write) -> anyhow::Result<Verdict> {
    stop_on_interrupt()?;
    let story = match &args.story {
        Some(file) => std::fs::read_to_string(file)?.parse()?,
        None => STORY.parse::<Schedule>()?,
    };

    let mut cases = Vec::new();
    let mut sent = BTreeSet::new();
    for setting in [Setting::ClusterSize, Setting::BestEffort, Setting::Witness] {
        let frames = record(&story, setting)?;
        let mut of_setting = cases_of(setting, &frames);
        // Only this frame needs a witness.
        of_setting.retain(|case| setting != Setting::Witness || case.kind == "MANDATE");
        sent.extend(frames.iter().map(|frame| frame.kind));
        cases.extend(of_setting);
    }

    // A frame type that the story never sends cannot be forged, so it fails the run.
    let never_sent: Vec<_> = FRAME_KINDS
        .iter()
        .filter(|&(kind, _)| *kind < FIRST_SESSION_KIND && !sent.contains(kind))
        .map(|&(_, name)| name)
        .collect();

    cases.retain(|case| case.kind.contains(&args.frame));
    let cases: Vec<_> = cases.into_iter().step_by(args.every.into()).collect();
    anyhow::ensure!(!cases.is_empty(), "--frame matches no recorded frame type");

    let mut progress = Progress::new("frames", cases.len() as u64);
    let mut failed = Vec::new();
    let mut frames = 0;
    let numbers = Seeds::from(0, cases.len() as u64);
    let work = |number: u64| {
        let _planted = plant(args.plant);
        run_case(&story, &cases[number as usize])
    };
    in_order(numbers, args.jobs.count(), work, |number, result| {
        frames += 1;
        if let Some(what) = result {
            failed.push(format!("{}: {what}", cases[number as usize]));
        }
        progress.step("");
        Ok(ControlFlow::Continue(()))
    })?;
    progress.clear();

    for damage in &failed {
        writeln!(out, "{damage}")?;
    }
    for name in &never_sent {
        writeln!(out, "{name} was never sent; extend the `hostile` story")?;
    }
    let interrupted = if interrupted() { ", interrupted" } else { "" };
    writeln!(
        out,
        "{frames} forged frames, {} with lasting damage{interrupted}",
        failed.len()
    )?;
    Ok(Verdict::bad_if(!failed.is_empty() || !never_sent.is_empty()))
}

/// Returns the first lasting damage that a frame of this type causes only when the mutant is enabled.
pub(super) fn detect(frame: &str, bug: &'static str) -> anyhow::Result<Option<String>> {
    let story: Schedule = STORY.parse()?;
    let mut cases = cases_of(Setting::ClusterSize, &record(&story, Setting::ClusterSize)?);
    cases.retain(|case| case.kind == frame);
    // High values do the most damage.
    cases.sort_by_key(|case| std::cmp::Reverse(case.frame.change.map(|(_, value)| value)));
    let damage = |case, bug| {
        let _planted = plant(bug);
        run_case(&story, case)
    };
    let mut cases = cases.iter().take_while(|_| !interrupted());
    Ok(cases.find_map(|case| damage(case, Some(bug)).filter(|_| damage(case, None).is_none())))
}

/// Returns all frames that nodes receive in a run of the story.
fn record(story: &Schedule, setting: Setting) -> anyhow::Result<Vec<ReceivedFrame>> {
    let frames = panics::catch(|| frames_of(&with_setting(story, setting)));
    frames.map_err(|panic| anyhow::anyhow!("the story failed even without a forged frame: {panic}"))
}

fn with_setting(story: &Schedule, setting: Setting) -> Schedule {
    let mut schedule = story.clone();
    schedule.cluster_size = if setting == Setting::ClusterSize { 3 } else { 0 };
    schedule.witness = setting == Setting::Witness;
    schedule
}

/// Returns the cases: the first frame of each shape, with each of its numbers replaced by absurd values.
fn cases_of(setting: Setting, frames: &[ReceivedFrame]) -> Vec<Case> {
    // A frame's shape is the width of each leading number, plus the value of those that are a single byte.
    let mut shapes = BTreeMap::new();
    for (place, frame) in frames.iter().enumerate() {
        let shape: Vec<_> = frame
            .numbers
            .iter()
            .take(SHAPE_NUMBERS)
            .map(|number| match number[..] {
                [tag] => (1, tag),
                _ => (number.len(), 0),
            })
            .collect();
        shapes.entry((frame.kind, shape)).or_insert((place, frame));
    }

    let mut cases = Vec::new();
    for &(place, frame) in shapes.values() {
        let Some(&(_, kind)) = FRAME_KINDS.iter().find(|&&(kind, _)| kind == frame.kind) else {
            continue;
        };
        let checked = match kind {
            "APPEND" | "SNAPSHOT" => LAST_CHECKED + 1,
            _ => MAX_NUMBERS,
        };

        let changes = frame
            .numbers
            .iter()
            .take(checked)
            .enumerate()
            .flat_map(|(number, old)| absurd_values(old).into_iter().map(move |value| (number, value)));
        for change in changes {
            let leaves = cases.len().is_multiple_of(2);
            let forged = ForgedFrame {
                place,
                from: frame.from,
                change: Some(change),
            };
            cases.push(Case {
                setting,
                frame: forged,
                receiver: frame.by,
                kind,
                leaves,
            });
        }
    }
    cases
}

/// Returns values that no honest member would send in a field of this width.
fn absurd_values(old: &[u8]) -> Vec<u64> {
    let values: &[u64] = match old.len() {
        1 => &[0, 1, 255],
        2 => &[0, 0xffff],
        4 => &[0, 1 << 31, 0xffff_ffff],
        8 => &[0, 1 << 40, (1 << 52) - 1, (1 << 53) - 1, (1 << 63) - 1, u64::MAX],
        _ => &[0xeeee_eeee_eeee_eeee],
    };
    let same = |value: &u64| old.len() <= 8 && value.to_be_bytes().ends_with(old);
    values.iter().copied().filter(|value| !same(value)).collect()
}

/// Runs a case with and without the forged number. Reports a violation, or a recovery that the forgery slowed
/// down.
fn run_case(story: &Schedule, case: &Case) -> Option<String> {
    let schedule = with_setting(story, case.setting);
    let run = |frame| {
        let result = panics::catch(|| run_forged(&schedule, frame, case.receiver, case.leaves))?;
        result.map_err(|violation| violation.to_string())
    };

    let baseline = ForgedFrame {
        change: None,
        ..case.frame
    };
    let baseline = match run(baseline) {
        Ok(recovery) => recovery,
        Err(violation) => return Some(format!("failed even without the forged frame: {violation}")),
    };
    let forged = match run(case.frame) {
        Ok(recovery) => recovery,
        Err(violation) => return Some(violation),
    };

    let is_too_slow = forged
        .iter()
        .zip(baseline)
        .any(|(&elapsed, baseline)| elapsed > baseline + MARGIN);
    if is_too_slow {
        return Some(format!(
            "recovery took {forged:?}, versus {baseline:?} without the forged frame"
        ));
    }
    None
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            setting,
            frame,
            kind,
            leaves,
            ..
        } = self;
        let (number, value) = frame.change.unwrap_or_default();
        let sender_end = if *leaves { "leaves" } else { "crashes" };
        write!(
            f,
            "{kind} (frame {}, {setting:?}) with {value:#x} as number {number}, then its sender {sender_end}",
            frame.place
        )
    }
}
