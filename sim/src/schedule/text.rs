//! The text format of schedules. It is described in `sim/schedules.md`.

#[cfg(test)]
mod tests;

use super::fields::Field;
use super::{MAX_FAULTS, Schedule, time};
use crate::fault::{Fault, FaultKind};
use crate::frame::FrameType;
use quorate_core::Duration;
use std::fmt;
use std::str::FromStr;

/// An error in the text of a schedule, with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParseError {
    /// Line, counted from 1.
    pub line: usize,
    /// Column in characters, counted from 1.
    pub column: usize,
    /// Description of the error, with the allowed values.
    pub message: String,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}: {}", self.line, self.column, self.message)
    }
}

impl std::error::Error for ParseError {}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut header = Self {
            faults: Vec::new(),
            ..*self
        };
        let mut result = Ok(());
        header.each_field(&mut |name, field| {
            result = result.and_then(|()| writeln!(f, "{name} {field}"));
        });
        result?;

        for fault in &self.faults {
            writeln!(f, "{fault}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", time::write(self.at))?;
        if !self.duration.is_zero() {
            write!(f, " +{}", time::write(self.duration))?;
        }
        write!(f, " {}", self.kind)?;
        if let Some(frame) = self.on {
            write!(f, " on={}", frame.name())?;
        }
        Ok(())
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut result = f.write_str(self.name());
        let mut kind = *self;
        kind.each_field(&mut |name, field| {
            result = result.and_then(|()| write!(f, " {name}={field}"));
        });
        result
    }
}

/// A word of a line, and the column in which it starts.
#[derive(Clone, Copy, Debug)]
struct Word<'a> {
    column: usize,
    text: &'a str,
}

impl Word<'_> {
    /// Returns an error that points at this word.
    const fn error(self, message: String) -> LineError {
        LineError {
            column: self.column,
            message,
        }
    }
}

/// A [`ParseError`] whose line number is not known yet.
#[derive(Debug)]
struct LineError {
    column: usize,
    message: String,
}

impl LineError {
    fn in_line(self, line: usize) -> ParseError {
        ParseError {
            line,
            column: self.column,
            message: self.message,
        }
    }
}

/// Splits a line into words, without its comment.
fn words(line: &str) -> Vec<Word<'_>> {
    let line = line.split_once('#').map_or(line, |(before, _)| before);
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        let offset = word.as_ptr() as usize - line.as_ptr() as usize;
        let column = line[..offset].chars().count() + 1;
        words.push(Word { column, text: word });
    }
    words
}

impl FromStr for Schedule {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut schedule = Self::default();
        let mut given = Vec::new();
        let mut fault_lines = Vec::new();
        let mut last_line = 1;

        for (index, line) in text.lines().enumerate() {
            let number = index + 1;
            let words = words(line);
            let Some((&first, values)) = words.split_first() else {
                continue;
            };
            last_line = number;

            // A fault starts with its time, and a setting with its name.
            if first
                .text
                .starts_with(|character: char| character.is_ascii_digit())
            {
                if schedule.faults.len() == MAX_FAULTS {
                    let message = format!("a schedule can have at most {MAX_FAULTS} faults");
                    return Err(first.error(message).in_line(number));
                }
                let fault = read_fault(&words).map_err(|error| error.in_line(number))?;
                schedule.faults.push(fault);
                fault_lines.push(number);
            } else {
                if given.contains(&first.text) {
                    let message = format!("duplicate setting '{}'", first.text);
                    return Err(first.error(message).in_line(number));
                }
                schedule
                    .read_setting(first, values)
                    .map_err(|error| error.in_line(number))?;
                given.push(first.text);
            }
        }

        // If two fields contradict each other, blame the line of the fault, or else the last line.
        if let Err(invalid) = schedule.validate() {
            let line = invalid.fault.map_or(last_line, |fault| fault_lines[fault]);
            let message = super::Invalid {
                fault: None,
                ..invalid
            }
            .to_string();
            return Err(ParseError {
                line,
                column: 1,
                message,
            });
        }
        Ok(schedule)
    }
}

impl Schedule {
    /// Parses a line that is not a fault: the name of a setting, and its value.
    fn read_setting(&mut self, setting: Word<'_>, values: &[Word<'_>]) -> Result<(), LineError> {
        let name = setting.text;
        let mut result = None;
        let mut names = Vec::new();
        self.each_field(&mut |known, mut field| {
            names.push(known);
            if known == name {
                result = Some(read_value(name, &mut field, setting.column, values));
            }
        });

        result.unwrap_or_else(|| {
            let names = names.join(", ");
            let message =
                format!("unknown setting '{name}', expected a fault's start time or one of {names}");
            Err(setting.error(message))
        })
    }
}

/// Sets a field to the only word in `values`. A missing value is reported at `column`.
fn read_value(
    name: &str,
    field: &mut Field<'_>,
    column: usize,
    values: &[Word<'_>],
) -> Result<(), LineError> {
    match *values {
        [] => {
            let message = format!("missing value for {name}, expected {}", field.allowed());
            Err(LineError { column, message })
        }
        [value] => {
            if field.read(value.text) {
                Ok(())
            } else {
                Err(value.error(format!("{name} must be {}, got {}", field.allowed(), value.text)))
            }
        }
        [_, extra, ..] => Err(extra.error(format!("unexpected '{}': {name} takes one value", extra.text))),
    }
}

impl FromStr for Fault {
    type Err = ParseError;

    /// Parses one line. Does not check whether its hosts exist: [`Schedule::validate`] does.
    fn from_str(line: &str) -> Result<Self, ParseError> {
        read_fault(&words(line)).map_err(|error| error.in_line(1))
    }
}

/// Parses a fault: its start, an optional `+length`, its kind, and `name=value` pairs.
fn read_fault(words: &[Word<'_>]) -> Result<Fault, LineError> {
    let mut words = words.iter().copied().peekable();
    let start = words.next().unwrap_or(Word { column: 1, text: "" });
    let at = read_time("start time", start)?;

    let mut duration = Duration::ZERO;
    if let Some(word) = words.next_if(|word| word.text.starts_with('+')) {
        let text = &word.text[1..];
        duration = read_time("duration", Word { text, ..word })?;
    }

    let kind_word = words.next().unwrap_or(Word { text: "", ..start });
    let mut kind = read_kind(kind_word)?;

    let mut given = Vec::new();
    let mut on = None;
    for word in words {
        let Some((key, text)) = word.text.split_once('=') else {
            let message = format!("expected name=value without spaces, got '{}'", word.text);
            return Err(word.error(message));
        };
        if given.contains(&key) {
            return Err(word.error(format!("duplicate field '{key}'")));
        }
        given.push(key);

        let value = Word { text, ..word };
        if key == "on" {
            // Any frame type will do as a placeholder, because the value overwrites it.
            let frame = on.insert(FrameType::of("join"));
            read_value(key, &mut Field::Choice(frame), value.column, &[value])?;
        } else {
            read_field(&mut kind, key, value)?;
        }
    }

    if let Some(message) = missing_field(kind, &given) {
        return Err(kind_word.error(message));
    }
    Ok(Fault {
        at,
        duration,
        kind,
        on,
    })
}

/// Returns the kind of fault with this name, with neutral values in its fields.
fn read_kind(word: Word<'_>) -> Result<FaultKind, LineError> {
    let found = FaultKind::blanks()
        .into_iter()
        .find(|kind| kind.name() == word.text);
    found.ok_or_else(|| {
        let names = FaultKind::NAMES.join(", ");
        word.error(format!(
            "unknown fault kind '{}', expected one of {names}",
            word.text
        ))
    })
}

/// Describes the first required field that is not among the `given` ones.
fn missing_field(mut kind: FaultKind, given: &[&str]) -> Option<String> {
    let kind_name = kind.name();
    let mut missing = None;
    kind.each_field(&mut |name, field| {
        if missing.is_none() && !given.contains(&name) && !field.is_optional(name) {
            missing = Some(format!(
                "missing field '{name}' for {kind_name}, expected {}",
                field.allowed()
            ));
        }
    });
    missing
}

fn read_time(name: &str, word: Word<'_>) -> Result<Duration, LineError> {
    let mut value = Duration::ZERO;
    read_value(
        name,
        &mut Field::Time(&mut value, super::MAX_CHAOS),
        word.column,
        &[word],
    )?;
    Ok(value)
}

fn read_field(kind: &mut FaultKind, key: &str, value: Word<'_>) -> Result<(), LineError> {
    let name = kind.name();
    let mut result = None;
    let mut names = Vec::new();
    kind.each_field(&mut |known, mut field| {
        names.push(known);
        if known == key {
            result = Some(read_value(key, &mut field, value.column, &[value]));
        }
    });

    result.unwrap_or_else(|| {
        let allowed = match names.len() {
            0 => "which has no fields".to_owned(),
            _ => format!("expected one of {}", names.join(", ")),
        };
        Err(value.error(format!("unknown field '{key}' for {name}, {allowed}")))
    })
}
