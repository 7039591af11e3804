//! Output for people and for programs.

use anyhow::Context as _;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};

/// Writes a JSON object as one line, and flushes it, so that a reader gets each line at once.
pub(crate) fn json_line(out: &mut dyn Write, value: &impl Serialize) -> anyhow::Result<()> {
    let line = serde_json::to_string(value).context("cannot write the report as JSON")?;
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

/// Writes a line to standard error. Unlike `eprintln!`, it does not panic after the reader has ended.
pub(crate) fn note(line: impl core::fmt::Display) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Returns whether standard output should have colours: it is a terminal that supports them, and `NO_COLOR` is unset
/// or empty (<https://no-color.org>).
pub(crate) fn use_colour() -> bool {
    let no_colour = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
    io::stdout().is_terminal() && !no_colour && !dumb
}

/// Rounds a measured value for a report. The omitted digits are only noise.
pub(crate) fn round(value: f64, digits: i32) -> f64 {
    let factor = 10_f64.powi(digits);
    (value * factor).round() / factor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_keeps_given_number_of_digits() {
        assert_eq!(round(1.25, 1), 1.3);
        assert_eq!(round(-0.04, 1), -0.0);
        assert_eq!(round(149_999.6, 0), 150_000.0);
    }

    #[test]
    fn json_line_escapes_line_breaks() {
        let mut out = Vec::new();
        json_line(&mut out, &serde_json::json!({"text": "a\nb"})).expect("writing to a vector succeeds");
        assert_eq!(out, b"{\"text\":\"a\\nb\"}\n");
    }
}
