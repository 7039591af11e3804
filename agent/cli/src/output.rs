//! Output for people and for programs.

use anyhow::Context as _;
use quorate_core::is_control_character;
use serde::Serialize;
use std::io::{self, Write};

/// Writes a value as one line of JSON and flushes it, so that a reader gets each line immediately.
pub(crate) fn json_line(out: &mut dyn Write, value: &impl Serialize) -> anyhow::Result<()> {
    let line = serde_json::to_string(value).context("failed to serialize the output as JSON")?;
    writeln!(out, "{line}")?;
    Ok(out.flush()?)
}

/// Replaces control characters, with which a text could manipulate the terminal or forge a line of a log.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_control_character, "\u{fffd}")
}

/// Writes a [`printable`] line to standard error. Unlike `eprintln!`, it does not panic if the reader is
/// gone.
pub(crate) fn note(line: impl core::fmt::Display) {
    let _ = writeln!(io::stderr(), "{}", printable(&line.to_string()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_line_escapes_line_breaks() {
        let mut out = Vec::new();
        json_line(&mut out, &serde_json::json!({"text": "a\nb"})).expect("writing to a vector succeeds");
        assert_eq!(out, b"{\"text\":\"a\\nb\"}\n");
    }
}
