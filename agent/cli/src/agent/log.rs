//! The agent's log, which goes to standard error.

use super::options::{LogFormat, LogLevel};
use crate::output::printable;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::prelude::*;

/// The maximum number of lines waiting to be written. Any further lines are dropped.
const QUEUE: usize = 1024;
/// How long an exiting process waits for the last lines to be written.
const FLUSH: Duration = Duration::from_secs(1);

/// The target of the few lines about the agent's startup and shutdown. They are written at every level, even
/// `off`.
const AGENT: &str = "quorate::agent";

/// A running log. Dropping it waits until all lines are written.
#[derive(Debug)]
pub(super) struct Log {
    sender: SyncSender<Item>,
}

enum Item {
    Line(Vec<u8>),
    Flush(SyncSender<()>),
}

/// Starts logging events at `level` and above. A dedicated thread writes them, because a node that is blocked
/// on a slow terminal or pipe sends no heartbeats.
pub(super) fn start(level: LogLevel, format: LogFormat) -> anyhow::Result<Log> {
    let (sender, items) = sync_channel(QUEUE);
    thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || write_items(items))?;

    let writer = sender.clone();
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(move || LineWriter {
            sender: writer.clone(),
            format,
        });
    let layer = match format {
        LogFormat::Text => layer.boxed(),
        LogFormat::Json => layer.json().flatten_event(true).with_span_list(false).boxed(),
    };

    let max_level = match level {
        LogLevel::Off => LevelFilter::OFF,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    let filter = filter_fn(move |event| {
        *event.level() <= max_level || (event.target() == AGENT && *event.level() <= Level::INFO)
    });

    tracing_subscriber::registry()
        .with(layer)
        .with(filter)
        .try_init()?;
    Ok(Log { sender })
}

/// Runs the log's thread.
fn write_items(items: Receiver<Item>) {
    for item in items {
        match item {
            Item::Line(line) => {
                // If standard error is closed, there is nowhere to report that.
                let _ = io::stderr().write_all(&line);
            }
            Item::Flush(done) => {
                let _ = done.try_send(());
            }
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let (done, written) = sync_channel(1);
        if self.sender.try_send(Item::Flush(done)).is_ok() {
            let _ = written.recv_timeout(FLUSH);
        }
    }
}

/// Passes one log event to the log's thread.
struct LineWriter {
    sender: SyncSender<Item>,
    format: LogFormat,
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let shown = match self.format {
            // An event can quote a client, a peer or the witness's server.
            LogFormat::Text => {
                let text = String::from_utf8_lossy(line);
                format!("{}\n", printable(text.trim_end_matches('\n'))).into_bytes()
            }
            LogFormat::Json => line.to_vec(),
        };

        let _ = self.sender.try_send(Item::Line(shown));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
