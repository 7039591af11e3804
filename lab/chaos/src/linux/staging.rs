//! A second service on a separate host, with the first service's key and witness URL, and a restored dump.

use super::network;
use super::postgres::Postgres;
use super::{HOSTS, PATIENCE};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The second service's host, which faults never hit.
pub(super) const HOST: usize = HOSTS;
const SOCKET: &str = "/run/staging.sock";
const POLL: Duration = Duration::from_millis(200);
/// A generous bound on the time until all voters have heard of a write, which takes one heartbeat interval.
const NEWS_DELAY: Duration = Duration::from_secs(2);

/// Restores a dump of `witness`, and runs an agent against it for at least the given time. `command` carries
/// the agent's settings. Returns what the agent did wrong, if anything.
pub(super) fn run(
    witness: &Postgres,
    program: &str,
    mut command: Command,
    length: Duration,
) -> anyhow::Result<Option<&'static str>> {
    let mut server = witness.restore_on(HOST)?;
    let dumped = witness.record()?;

    // A copy cannot be told from the original until the voters know of a later write.
    let end = Instant::now() + PATIENCE;
    while witness.record()? == dumped && Instant::now() < end {
        sleep(POLL);
    }
    sleep(NEWS_DELAY);

    let mut agent = command
        .args([program, "agent", "--socket", SOCKET])
        .stdout(Stdio::null())
        .spawn()?;

    let began = Instant::now();
    let failure = loop {
        sleep(POLL);
        let is_reported = ask(program, "check")?.contains("is a copy");
        // After a takeover, the first service no longer writes to the record that was copied.
        let is_obsolete = group(&witness.record()?) != group(&dumped);
        if ask(program, "members")?.lines().count() > 2 {
            break Some("joined the first service");
        } else if began.elapsed() > length && (is_reported || is_obsolete) {
            break None;
        } else if began.elapsed() > PATIENCE {
            break Some("did not report that its record is a copy");
        }
    };

    agent.kill()?;
    agent.wait()?;
    Postgres::stop(&mut server)?;
    Ok(failure)
}

/// Returns a subcommand's output, which is empty until the agent is listening.
fn ask(program: &str, subcommand: &str) -> anyhow::Result<String> {
    let output = network::on_host(HOST)
        .args([program, subcommand, "--socket", SOCKET])
        .output()?;
    Ok(String::from_utf8(output.stdout)?)
}

fn group(record: &str) -> Option<&str> {
    record.split(' ').find(|field| field.starts_with("group="))
}
