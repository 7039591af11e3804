//! Human-readable and machine-readable output.

use anyhow::Context as _;
use serde::Serialize;
use std::io::{self, IsTerminal as _, Write};

/// Writes a JSON object as one line, and flushes it so that the reader sees it immediately.
pub(crate) fn json_line(out: &mut dyn Write, value: &impl Serialize) -> anyhow::Result<()> {
    let line = serde_json::to_string(value).context("failed to write the report as JSON")?;
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

/// Writes a line to standard error. Unlike `eprintln!`, it doesn't panic if the reader has gone away.
pub(crate) fn note(line: impl core::fmt::Display) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Shows the current step on a terminal. This is not part of the report.
pub(crate) fn progress(action: &str, subject: &str) {
    if io::stderr().is_terminal() {
        note(format_args!("{action} {subject} ..."));
    }
}

/// Writes a table with the first column left-aligned and the others right-aligned.
pub(crate) fn table(out: &mut dyn Write, header: &[&str], rows: &[Vec<String>]) -> io::Result<()> {
    let header: Vec<String> = header.iter().map(ToString::to_string).collect();
    let all_rows = || core::iter::once(&header).chain(rows);

    let mut widths = vec![0; header.len()];
    for row in all_rows() {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }

    for row in all_rows() {
        for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
            match column {
                0 => write!(out, "{cell:<width$}")?,
                _ => write!(out, "  {cell:>width$}")?,
            }
        }
        writeln!(out)?;
    }
    Ok(())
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
    fn table_aligns_columns() {
        let mut out = Vec::new();
        let rows = [vec!["a".into(), "9".into()], vec!["longer".into(), "123".into()]];
        table(&mut out, &["case", "µs"], &rows).expect("writing to a vector succeeds");
        assert_eq!(
            str::from_utf8(&out),
            Ok("case     µs\na         9\nlonger  123\n")
        );
    }
}
