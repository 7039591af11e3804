//! The log of an agent, on standard error.

use super::options::{LogFormat, LogLevel};
use std::io::{self, Write};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::prelude::*;

/// Maximum number of lines that wait to be written. More ones are lost.
const QUEUE: usize = 1024;
/// Maximum time that the end of the process waits for the last lines.
const FLUSH: Duration = Duration::from_secs(1);

/// Target of the few lines about the start and the end of the agent. They are written at every level, also `off`.
const AGENT: &str = "quorate::agent";

/// A running log. Dropping it waits until all lines are written.
#[derive(Debug)]
pub(super) struct Log(SyncSender<Item>);

enum Item {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// Writes everything from this level on. A thread of its own does it, because a node that waits for a slow terminal or
/// pipe sends no heartbeats.
pub(super) fn start(level: LogLevel, format: LogFormat) -> anyhow::Result<Log> {
    let (sender, items) = sync_channel(QUEUE);
    thread::Builder::new().name("log".to_owned()).spawn(move || {
        for item in items {
            match item {
                // If standard error is closed, there is nowhere to report it.
                Item::Line(line) => drop(io::stderr().write_all(&line)),
                Item::Flush(done) => drop(done.try_send(())),
            }
        }
    })?;
    let writer = sender.clone();
    let lines = tracing_subscriber::fmt::layer().with_writer(move || Line(writer.clone()));
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_span_list(false).boxed(),
    };
    let least = match level {
        LogLevel::Off => LevelFilter::OFF,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    let filter = filter_fn(move |event| {
        *event.level() <= least || (event.target() == AGENT && *event.level() <= Level::INFO)
    });
    tracing_subscriber::registry()
        .with(lines)
        .with(filter)
        .try_init()?;
    Ok(Log(sender))
}

impl Drop for Log {
    fn drop(&mut self) {
        let (done, written) = sync_channel(1);
        if self.0.try_send(Item::Flush(done)).is_ok() {
            let _ = written.recv_timeout(FLUSH);
        }
    }
}

/// Passes one event of the log to the thread.
struct Line(SyncSender<Item>);

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self.0.try_send(Item::Line(line.to_vec()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
