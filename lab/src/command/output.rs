//! Text and JSON output.

use serde::Serialize;
use std::io::{self, IsTerminal as _, Write};
use std::time::{Duration, Instant};

/// Writes a JSON object as one line, and flushes it for consumers that stream the output.
pub(crate) fn json_line(out: &mut dyn Write, value: &impl Serialize) -> anyhow::Result<()> {
    serde_json::to_writer(&mut *out, value)?;
    writeln!(out)?;
    Ok(out.flush()?)
}

/// Serializes a 64-bit number as a string, because many JSON readers are exact only up to 2^53.
pub(crate) fn as_string<S: serde::Serializer>(
    value: &impl std::fmt::Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

pub(crate) fn hash(value: u64) -> String {
    format!("{value:016x}")
}

/// Rounds to this number of significant digits.
pub(crate) fn significant(value: f64, digits: i32) -> f64 {
    if value == 0.0 || !value.is_finite() {
        return 0.0;
    }

    let shift = digits - 1 - value.abs().log10().floor() as i32;
    let factor = 10_f64.powi(shift.abs());
    if shift >= 0 {
        (value * factor).round() / factor
    } else {
        (value / factor).round() * factor
    }
}

/// Formats a number with thousands separators. Only numbers below 100 keep their decimals.
pub(crate) fn grouped(value: f64) -> String {
    if value.abs() < 100.0 && value.fract() != 0.0 {
        return format!("{}", significant(value, 3));
    }

    let digits = format!("{:.0}", value.abs());
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }

    if value < 0.0 { format!("-{text}") } else { text }
}

/// Formats a time in seconds, minutes or hours.
pub(crate) fn duration(seconds: f64) -> String {
    match seconds {
        s if s < 120.0 => format!("{} s", grouped(significant(s, 3))),
        s if s < 7_200.0 => format!("{:.0} min", s / 60.0),
        s => format!("{} h", grouped((s / 3_600.0).round())),
    }
}

/// A progress line on stderr. Writes nothing unless stderr is a terminal.
#[derive(Debug)]
pub(crate) struct Progress {
    unit: &'static str,
    total: u64,
    done: u64,
    started: Instant,
    drawn_at: Option<Instant>,
    terminal: bool,
}

impl Progress {
    pub(crate) fn new(unit: &'static str, total: u64) -> Self {
        Self {
            unit,
            total,
            done: 0,
            started: Instant::now(),
            drawn_at: None,
            terminal: io::stderr().is_terminal(),
        }
    }

    /// Counts one more finished item.
    pub(crate) fn step(&mut self, note: &str) {
        self.done += 1;
        let due = self
            .drawn_at
            .is_none_or(|at| at.elapsed() >= Duration::from_millis(200));
        if self.terminal && due {
            self.drawn_at = Some(Instant::now());
            let line = line(self.unit, self.done, self.total, self.started.elapsed(), note);
            eprint!("\r\x1b[2K{line}");
        }
    }

    /// Shows `note` in place of the count.
    pub(crate) fn note(&mut self, note: &str) {
        if self.terminal {
            self.drawn_at = Some(Instant::now());
            eprint!("\r\x1b[2K{note}");
        }
    }

    /// Removes the line before other output is written.
    pub(crate) fn clear(&mut self) {
        if self.drawn_at.take().is_some() {
            eprint!("\r\x1b[2K");
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn line(unit: &str, done: u64, total: u64, elapsed: Duration, note: &str) -> String {
    let rate = done as f64 / elapsed.as_secs_f64().max(1e-3);
    let left = duration(((total - done.min(total)) as f64 / rate).ceil());
    let rate = grouped(significant(rate, 3));
    format!("{done} of {total} {unit}, {rate} per second, {left} left{note}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let cases = [
            (0.0, "0"),
            (12.346, "12.3"),
            (999.0, "999"),
            (1e3, "1,000"),
            (-1_234_567.0, "-1,234,567"),
        ];
        for (value, text) in cases {
            assert_eq!(grouped(value), text);
        }
        assert_eq!(significant(1_234_567.0, 3), 1_230_000.0);
        assert_eq!(significant(0.012_345, 2), 0.012);
        assert_eq!(significant(f64::NAN, 2), 0.0);
        assert_eq!(duration(1.5), "1.5 s");
        assert_eq!(duration(600.0), "10 min");
        assert_eq!(duration(240_000.0), "67 h");
        assert_eq!(hash(0x2a), "000000000000002a");
    }

    #[test]
    fn progress_shows_rate_and_remaining_time() {
        let line = line("seeds", 250, 1_000, Duration::from_secs(10), ", 1 violation");
        assert_eq!(line, "250 of 1000 seeds, 25 per second, 30 s left, 1 violation");
    }
}
