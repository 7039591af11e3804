//! `quorate once`: runs a scheduled job on one of the hosts that start it.

use super::held::{RELEASE_TIMEOUT, Released};
use super::lease::now_ms;
use super::signals::Signals;
use super::supervisor::Outcome;
use super::{End, HELD, Held, Job, acquire, exit, millis};
use crate::client::answers::{LockInfo, Text};
use crate::client::{self, Problem};
use crate::output::note;
use anyhow::Context as _;
use clap::Args;
use serde_json::json;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{sleep, timeout};

// The parameters with which a release records the run's outcome.
const SUCCEEDED: &str = "&outcome=succeeded";
const FAILED: &str = "&outcome=failed&finished=true";
const FAILED_WITH_RETRY: &str = "&outcome=failed";
const INTERRUPTED: &str = "&outcome=interrupted";

/// The maximum time in the queue for a late record. A new group grants no locks for `max_ttl` (30 s).
const RECORD_WAIT: Duration = Duration::from_secs(60);
/// The metadata key that marks a request which only records a finished run.
const LATE_RECORD: &str = "late_record";
/// How long it takes for all requests to reach a new group's queue. Agents retry their requests at least once
/// a second.
const QUEUE_FILLS: Duration = Duration::from_millis(1500);
/// The time between attempts to reach the next agent.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(
    after_help = "Put the same line in every host's crontab. One host runs the command while the others \
wait. If that host dies, loses the lock or is asked to stop while the command runs, another host \
retries the run, whatever the exit code. Once the run has succeeded, the others exit silently with 0.

If the line has |, > or &&, wrap it in sh -c, or the hosts that skip the run still execute the rest:
  quorate once backup -- sh -c 'pg_dump shop | gzip > /backups/shop.gz'

The host that runs the command exits with the command's exit code (128 + n if signal n stopped it, or interrupted a run that then exited with 0). \
Other exit codes:
  1    the lock was still held when --wait ran out or the next run was due
  64   invalid arguments, or the lock is held by the `quorate lock` that started this command
  69   no agent, no quorum, leases that are too short, or wrong clocks
  70   the run already failed and will not be retried
  71   the run was skipped because the cluster may have forgotten that it finished; see --catch-up
  75   the lock was lost
  124  the command exceeded --timeout
  126  the command could not be executed
  127  the command was not found"
)]
pub(crate) struct Once {
    /// Skip the job if a finished run started less than this long ago. Useful for timers with a random delay.
    #[arg(long, value_name = "TIME", value_parser = quorate_core::internal::parse_duration)]
    within: Option<Duration>,
    /// The run's scheduled time, as a Unix time in seconds. Default: the current minute.
    #[arg(long, value_name = "SECONDS", conflicts_with = "within")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=253_402_300_799))]
    due: Option<u64>,
    /// If the command fails, let another host or a later attempt retry the run.
    #[arg(long)]
    retry: bool,
    /// Run even if the cluster may have forgotten that this run has finished, as after a restart of all agents.
    /// Use this for jobs that are safe to repeat.
    #[arg(long)]
    catch_up: bool,
    /// Maximum time to wait for another host's run, including for the agent to restart. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = quorate_core::internal::parse_duration)]
    wait: Option<Duration>,
    /// Exit code to use if the lock is held by someone else.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = HELD)]
    conflict_exit_code: u8,
    #[command(flatten)]
    job: Job,
}

impl Once {
    /// Returns the parameters with which the release records `outcome`.
    fn release_query(&self, outcome: Outcome) -> &'static str {
        if outcome.lost {
            return INTERRUPTED;
        }

        // After `--timeout`, the run has failed regardless of how the command exited.
        if !outcome.timed_out {
            if outcome.stop_signal.is_some() {
                return INTERRUPTED;
            }
            if outcome.command == End::Code(0) {
                return SUCCEEDED;
            }
        }

        if self.retry { FAILED_WITH_RETRY } else { FAILED }
    }
}

/// Runs the command unless another host has done this run, and returns the exit code.
pub(crate) fn run(args: &Once) -> ExitCode {
    let began = now_ms();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let due = args.due.unwrap_or(now.as_secs() / 60 * 60);
    let fields = || {
        let mut fields = match args.within {
            // The agent measures from the request's arrival, and the request is sent again whenever the agent
            // restarts, so add the time that has passed.
            Some(within) => {
                json!({ "within_ms": millis(within).saturating_add(now_ms().saturating_sub(began)) })
            }
            None => json!({ "due_ms": due * 1000 }),
        };
        fields["catch_up"] = args.catch_up.into();
        fields
    };

    let mut job = args.job.clone();
    // Most hosts wait and then skip the run, and cron would mail every line of output.
    job.waits_silently = true;
    job.is_run = true;
    job.gives_way = true;

    exit(&job, args.conflict_exit_code, async {
        let mut held = match acquire(&job, fields, args.wait).await {
            Err(error) if Problem::kind_of(&error) == Some("finished") => return Ok(End::Code(0)),
            held => held?,
        };

        let due_ms = held.granted["due_ms"]
            .as_u64()
            .context("the agent's response is missing the run's scheduled time")?;
        let env = [("QUORATE_RUN_DUE", (due_ms / 1000).to_string())];
        let not_started = with_error(FAILED_WITH_RETRY, "the command could not be started");
        let mut outcome = held.run(&env, &not_started).await?;

        // A command that was asked to stop may have stopped halfway, whatever its exit code.
        if outcome.command == End::Code(0)
            && let Some(signal) = outcome.stop_signal
        {
            outcome.command = End::Code(128 + signal as u8);
        }

        let result = args.release_query(outcome);
        let query = match result {
            FAILED | FAILED_WITH_RETRY => with_error(result, &describe_failure(outcome)),
            _ => result.to_owned(),
        };
        match result {
            SUCCEEDED | FAILED => Ok(finish(held, outcome, &query, due_ms).await),
            _ => Ok(held.release(outcome, &query).await),
        }
    })
}

/// Adds the text that `quorate jobs` shows to the parameters of a release.
fn with_error(query: &str, error: &str) -> String {
    format!("{query}&error={}", client::encode(error))
}

fn describe_failure(outcome: Outcome) -> String {
    match outcome.command {
        _ if outcome.timed_out => "the command exceeded --timeout".to_owned(),
        End::Code(code) => format!("the command ended with exit code {code}"),
        End::Signal(signal) => format!("the command was killed by {signal}"),
    }
}

/// Returns whether the lock that was just granted must be handed to a host that wants to record a finished
/// run.
///
/// A new group has no queue until it opens, so it grants the first request that arrives, regardless of
/// priority.
pub(super) async fn must_give_way(job: &Job, asked_at: u64) -> bool {
    if now_ms().saturating_sub(asked_at) < millis(QUEUE_FILLS) {
        return false;
    }

    sleep(QUEUE_FILLS).await;

    let name = Text::from(LATE_RECORD.to_owned());
    let info = job.client.get::<LockInfo>(&job.path()).await;
    info.is_ok_and(|info| {
        info.waiters
            .iter()
            .any(|waiter| waiter.metadata.contains_key(&name))
    })
}

/// Records the run, releases its lock, and returns how this process should exit.
async fn finish(held: Held<'_>, outcome: Outcome, query: &str, due_ms: u64) -> End {
    let mut end = held.end(outcome, None);

    let record = async {
        // Exiting would release the lock without a record, so give a slow agent the rest of the lease.
        let limit = Duration::from_millis(held.lease.left_ms(now_ms())) + RELEASE_TIMEOUT;
        let answer = timeout(limit, held.delete(query)).await.ok();
        end = held.end(outcome, answer.as_ref());

        let left_ms = held.lease.left_ms(now_ms());
        match answer {
            Some(Ok(answer)) => is_confirmed(&answer),
            // The release failed while the lease is still running, so the next agent may be able to record
            // the run.
            Some(Err(error)) if left_ms > 0 && Problem::kind_of(&error) != Some("lost") => {
                let job = held.job;
                drop(held);
                matches!(record_late(job, query, due_ms, left_ms).await, Ok(true))
            }
            _ => false,
        }
    };

    let is_recorded = tokio::select! {
        is_recorded = record => is_recorded,
        Ok(()) = interruption() => false,
    };
    if !is_recorded {
        note("quorate: the run finished but may not have been recorded, so another host may repeat it");
    }

    end
}

/// Waits for a signal that would terminate this process if the handlers for the command were not still
/// installed.
async fn interruption() -> std::io::Result<()> {
    let mut signals = Signals::new()?;
    // The signal that terminated the command must not prevent the run from being recorded.
    sleep(RELEASE_TIMEOUT).await;
    signals.fatal().await;
    Ok(())
}

fn is_confirmed(answer: &[u8]) -> bool {
    matches!(client::parse(answer), Ok(Released { confirmed: true }))
}

/// Records a run through the next agent, after the one that held its lock has exited. Returns whether the run
/// is now recorded.
///
/// The lock stays taken for the rest of its lease, `left_ms`. If the next agent starts within that time, a
/// request with the highest priority gets the lock ahead of the other hosts.
async fn record_late(job: &Job, query: &str, due_ms: u64, left_ms: u64) -> anyhow::Result<bool> {
    let give_up_at = now_ms().saturating_add(left_ms);
    let mut job = job.clone();
    job.quiet = true;
    job.gives_way = false;

    while job.client.connect().is_err() {
        if give_up_at <= now_ms() {
            return Ok(false);
        }
        sleep(RETRY).await;
    }

    let fields = || json!({ "due_ms": due_ms, "priority": u8::MAX, "metadata": { LATE_RECORD: "true" } });
    let held = match acquire(&job, fields, Some(RECORD_WAIT)).await {
        Err(error) if matches!(Problem::kind_of(&error), Some("finished" | "failed")) => return Ok(true),
        held => held?,
    };

    let answer = timeout(RELEASE_TIMEOUT, held.delete(query)).await??;
    Ok(is_confirmed(&answer))
}
