//! Converts a job's record to and from the core's. `docs/design/wire.md` describes the format.
//!
//! The witness stores the `state`, so every later version has to read it.

#[cfg(test)]
mod tests;

use super::{Ending, MAX_ERROR, Note, Record, Run, RunOutcome, State};
use crate::time::{before, later};
use quorate_core::internal::{RunRecord, Wire as _, decode_time, encode_time, wire};
use quorate_core::{MAX_NAME, WallTime};
use std::iter::Peekable;

/// The letter in front of a run's `due`. A successful run needs none, because the first fields describe it.
const LETTERS: [(State, char); 6] = [
    (State::Ready, 'i'),
    (State::Running, 's'),
    (State::Retrying, 'f'),
    (State::Crashed, 'c'),
    (State::Failed, 'x'),
    (State::Missed, 'm'),
];

wire! { struct Note { last, missed, next_attempt, runner } }
wire! { struct Ending { due, outcome, number, at, took_ms, host, error } }
wire! { enum RunOutcome { 0 = Succeeded, 1 = Failed { retry }, 2 = Interrupted, 3 = Missed } }

impl Record {
    pub(in crate::jobs) fn encode(&self) -> RunRecord {
        let times = Times { until: self.until };
        let mut fields = vec![
            u8::from(self.is_removed).to_string(),
            times.write(self.succeeded),
            times.write(self.succeeded_at),
        ];

        if let Some(run) = self.run.filter(|&run| Some(run) != self.finished_run()) {
            write_run(run, times, &mut fields);
        }

        fields.extend(self.next.map(|next| format!("n{}", times.write(Some(next)))));
        fields.extend(self.not_before.map(|at| format!("t{}", times.write(Some(at)))));
        if self.deaths > 0 {
            fields.push(format!("k{:x}", self.deaths));
        }
        if self.finished != times.usual_finish() {
            fields.push(format!("z{}", times.write(self.finished)));
        }

        // The core drops a record without a state first, so a retired job takes no room from the others.
        if Self::removed(self.until, self.seq) == *self && self.until > WallTime::default() {
            fields.clear();
        }

        RunRecord {
            until: self.until,
            seq: self.seq,
            state: fields.join(",").into(),
            note: self.note.encode().into(),
        }
    }

    /// Of a malformed record, only the finished run is kept, so that it is not repeated.
    pub(in crate::jobs) fn decode(stored: &RunRecord) -> Self {
        if stored.state.is_empty() && stored.until > WallTime::default() {
            return Self::removed(stored.until, stored.seq);
        }

        let times = Times { until: stored.until };
        let least = Self {
            until: stored.until,
            seq: stored.seq,
            finished: times.usual_finish(),
            ..Self::default()
        };

        let mut record = least.clone().with_state(&stored.state, times).unwrap_or(least);
        record.run = record.run.or(record.finished_run());

        let note = Note::decode(&stored.note).filter(Note::is_within_limits);
        record.note = note.unwrap_or_else(|| record.implied_note());
        record
    }

    /// Reads the `state`, and skips the fields of later versions.
    fn with_state(mut self, state: &str, times: Times) -> Option<Self> {
        let mut fields = state.split(',').peekable();
        let was_removed = fields.next()? != "0";
        self.succeeded = times.read(fields.next()?)?;
        self.succeeded_at = times.read(fields.next()?)?;

        if let Some(&(state, _)) = fields
            .peek()
            .and_then(|field| LETTERS.iter().find(|(_, letter)| field.starts_with(*letter)))
        {
            self.run = Some(read_run(state, times, &mut fields)?);
        }

        for field in fields {
            match field.split_at_checked(1) {
                Some(("r", count)) => self.run.as_mut()?.failures = read_count(count)?,
                Some(("n", time)) => self.next = times.read(time)?,
                Some(("t", time)) => self.not_before = times.read(time)?,
                Some(("k", count)) => self.deaths = read_count(count)?,
                Some(("z", time)) => self.finished = times.read(time)?,
                _ => {}
            }
        }

        self.finished = self.finished.max(self.succeeded);
        self.is_removed = was_removed && self.finished.is_none() && self.run.is_none();
        Some(self)
    }

    /// Returns the note for a record that comes from the witness.
    fn implied_note(&self) -> Note {
        let ending = |run: Run| {
            let outcome = match run.state {
                State::Succeeded => RunOutcome::Succeeded,
                State::Failed => RunOutcome::Failed { retry: false },
                State::Retrying => RunOutcome::Failed { retry: true },
                State::Ready | State::Crashed if run.attempts > 0 => RunOutcome::Interrupted,
                State::Ready | State::Crashed | State::Running | State::Missed => return None,
            };
            Some(Ending::new(run.due, outcome, run.attempts))
        };

        Note {
            last: self.run.and_then(ending).or(self.finished_run().and_then(ending)),
            missed: self
                .run
                .filter(|run| run.state == State::Missed)
                .map(|run| run.due),
            ..Note::default()
        }
    }
}

impl Note {
    /// Returns whether the note is sure to fit into the next record too.
    fn is_within_limits(&self) -> bool {
        let fits = |last: &Ending| last.host.len() <= MAX_NAME && last.error.len() <= MAX_ERROR;
        self.runner.len() <= MAX_NAME && self.last.as_ref().is_none_or(fits)
    }
}

/// Returns the run that a letter and a `due` stand for if no counts follow.
const fn first_attempt(due: WallTime, state: State) -> Run {
    let mut run = Run::single(due, state, 1);
    // Only a scheduled attempt records its start.
    if matches!(state, State::Running) {
        run.since = Some(due);
    }
    run
}

/// Returns a run's `failures` if no field has them.
const fn usual_failures(run: &Run) -> u32 {
    match run.state {
        State::Retrying => run.attempts,
        _ => 0,
    }
}

fn write_run(run: Run, times: Times, fields: &mut Vec<String>) {
    let Some((_, letter)) = LETTERS.iter().find(|(state, _)| *state == run.state) else {
        debug_assert!(false, "a successful run is the last finished one");
        return;
    };
    fields.push(format!("{letter}{}", times.write(Some(run.due))));

    if run.attempts != 1 || run.since != first_attempt(run.due, run.state).since {
        fields.push(format!("{:x}", run.attempts));
        fields.push(times.write(run.since));
    }
    if run.failures != usual_failures(&run) {
        fields.push(format!("r{:x}", run.failures));
    }
}

fn read_run<'a>(
    state: State,
    times: Times,
    fields: &mut Peekable<impl Iterator<Item = &'a str>>,
) -> Option<Run> {
    let due = times.read(&fields.next()?[1..])??;
    let mut run = first_attempt(due, state);

    // No tag is a hexadecimal digit.
    if let Some(attempts) = fields.next_if(|field| read_count(field).is_some()) {
        run.attempts = read_count(attempts)?;
        run.since = times.read(fields.next()?)?.or(run.since);
    }
    run.failures = usual_failures(&run);
    Some(run)
}

fn read_count(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 16).ok()
}

/// The format of the times in one record. Most are a little later than `until`, and are written as `+` and the
/// difference.
#[derive(Clone, Copy)]
struct Times {
    until: WallTime,
}

impl Times {
    /// Returns the last finished run of a record that has no field for it.
    fn usual_finish(self) -> Option<WallTime> {
        (self.until != WallTime::default()).then_some(self.until)
    }

    fn write(self, time: Option<WallTime>) -> String {
        let Some(time) = time else {
            return String::new();
        };
        if time == self.until {
            return "+".into();
        }

        let absolute = encode_time(time);
        let difference = before(time, self.until.saturating_since(WallTime::default()));
        let relative = format!("+{}", encode_time(difference));
        if time > self.until && relative.len() < absolute.len() {
            relative
        } else {
            absolute
        }
    }

    /// Returns `None` if the text is malformed, and `Some(None)` if it is empty.
    fn read(self, text: &str) -> Option<Option<WallTime>> {
        let time = match text.strip_prefix('+') {
            None if text.is_empty() => return Some(None),
            None => decode_time(text)?,
            Some("") => self.until,
            Some(difference) => later(
                self.until,
                decode_time(difference)?.saturating_since(WallTime::default()),
            ),
        };
        Some(Some(time))
    }
}
