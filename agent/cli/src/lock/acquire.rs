//! Waits for a lock, even across a restart of the agent.

use super::ancestors::{self, Nesting};
use super::held::Held;
use super::job::{Job, USUAL_TTL};
use super::lease::{Lease, Line, now_ms};
use super::processes::TOKEN_VARIABLE;
use super::signals::{Signals, is_init};
use super::{millis, once, wait};
use crate::client::answers::{Mode, Text};
use crate::client::{self, Lines, NoAgent, Problem};
use crate::output::note;
use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use core::fmt;
use hyper::Method;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::Value;
use socket2::{SockAddr, SockRef};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long to wait for the agent's answer, on top of the time in the queue. The agent may have to wait for a
/// quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const NO_ANSWER: &str = "the agent did not respond in time; check whether it is paused";
/// The time between attempts to reach the agent, in milliseconds.
const RETRY_MS: u64 = 200;
/// After this many consecutive leases that are too short for the command, it is not started.
const MAX_SHORT_LEASES: u32 = 5;
/// A renewal that extends a lease by less than this many milliseconds only reflects clock drift.
const MIN_GAIN_MS: u64 = 100;

/// The error returned when a signal interrupts the wait.
#[derive(Debug)]
pub(super) struct Interrupted(pub(super) Signal);

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "interrupted by {} while waiting", self.0)
    }
}

impl core::error::Error for Interrupted {}

/// The fields that appear only in the first line about a lock.
#[derive(Deserialize)]
struct Grant {
    token: String,
    secret: String,
    ttl_ms: Option<u64>,
    warning: Option<Text>,
}

/// Takes the job's lock, waiting for at most `wait`. `fields` returns an object with additional fields for
/// each request.
///
/// # Errors
/// A [`Problem`] if the agent has refused the request.
pub(crate) async fn acquire(
    job: &Job,
    fields: impl Fn() -> Value,
    wait: Option<Duration>,
) -> anyhow::Result<Held<'_>> {
    if !is_init() {
        // Without handlers, a signal terminates this process, which cancels its request.
        return ask_until_answered(job, &fields, wait).await;
    }

    // The kernel drops any signal that an init process does not handle.
    let mut signals = Signals::new()?;
    let mut held = tokio::select! {
        biased;
        signal = signals.fatal() => return Err(Interrupted(signal).into()),
        held = ask_until_answered(job, &fields, wait) => held?,
    };

    held.signals = Some(signals);
    Ok(held)
}

/// Requests the lock, and retries while the agent may be restarting.
async fn ask_until_answered<'a>(
    job: &'a Job,
    fields: impl Fn() -> Value,
    wait: Option<Duration>,
) -> anyhow::Result<Held<'a>> {
    let began = now_ms();
    let left_ms = || wait.map(|wait| millis(wait).saturating_sub(now_ms().saturating_sub(began)));
    let mut has_reached_agent = false;
    let mut has_reported = false;

    loop {
        let error = match job.client.connect() {
            Ok(stream) => {
                has_reached_agent = true;
                match request_lock(job, stream, fields(), left_ms()).await {
                    Ok(held) => return Ok(held),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };

        // Without a limit, wait only for an agent that has been reached before. Otherwise a wrong socket path
        // would make the command wait forever.
        let may_wait = left_ms().map_or(has_reached_agent, |left_ms| left_ms > 0);
        if !may_wait || !is_restart(&error) {
            return Err(error);
        }

        if job.reports_wait() && !has_reported && now_ms().saturating_sub(began) >= millis(wait::PATIENCE) {
            has_reported = true;
            note(format_args!("quorate: waiting for {:?}: {error:#}", job.key));
        }

        let delay_ms = left_ms().map_or(RETRY_MS, |left| left.min(RETRY_MS));
        sleep(Duration::from_millis(delay_ms)).await;
    }
}

/// Returns whether an error could be caused by a restart of the agent.
fn is_restart(error: &anyhow::Error) -> bool {
    error.is::<NoAgent>() || error.is::<hyper::Error>() || Problem::kind_of(error) == Some("leaving")
}

/// Requests the lock on this connection.
async fn request_lock<'a>(
    job: &'a Job,
    stream: UnixStream,
    mut fields: Value,
    wait_ms: Option<u64>,
) -> anyhow::Result<Held<'a>> {
    if wait_ms != Some(0) {
        let mode = Option::deserialize(&fields["mode"])?.unwrap_or(Mode::Exclusive);

        // The waiters ahead of this request may be waiting for the ancestor, which waits for this process.
        if ancestors::check(job, &mode).await? == Nesting::Shares {
            fields["priority"] = u8::MAX.into();
        }
    }

    let connection = stream.as_fd().try_clone_to_owned()?;
    let path = job.path();

    // A draining agent serves only jobs that already hold a lock.
    let holding = outer_token().map(|token| format!("&holding={token}"));
    let target = format!(
        "{path}?{}{}",
        release_on_close(&stream),
        holding.unwrap_or_default()
    );
    let body = serde_json::to_vec(&job.request(fields, wait_ms))?;

    let asked_at = now_ms();
    let limit = wait_ms.map(|wait| Duration::from_millis(wait) + ANSWER_TIMEOUT);
    let response = tokio::select! {
        response = client::send(stream, Method::POST, &target, body.into()) => response?,
        never = wait::report(&job.client, &path, &job.key), if job.reports_wait() => match never {},
        () = sleep(limit.unwrap_or_default()), if limit.is_some() => bail!(NO_ANSWER),
    };

    let mut lines = Lines::new(response);
    let granted: Value = next_line(&mut lines, ANSWER_TIMEOUT).await?;
    let grant = Grant::deserialize(&granted)?;
    let line = Line::deserialize(&granted)?;

    // Accept only a number, because the command may paste the token into a query or a script.
    let token = grant
        .token
        .parse::<u64>()
        .ok()
        .context("the agent sent a token that is not a number")?;
    if let Some(warning) = &grant.warning
        && !job.quiet
    {
        note(format_args!("quorate: {warning}"));
    }

    let lease_path = format!("/v1/leases/{token}?secret={}", client::encode(&grant.secret));
    if job.gives_way && once::must_give_way(job, asked_at).await {
        // If the release gets no answer, the lock ends at its first deadline. The caller will retry.
        let _ = timeout(ANSWER_TIMEOUT, job.client.read(Method::DELETE, &lease_path)).await;
        bail!(NoAgent("another host is recording a finished run".to_owned()));
    }

    let inherited = timeout(ANSWER_TIMEOUT, connect_for_command(job, &lease_path))
        .await
        .ok()
        .context(NO_ANSWER)??;
    let ttl = grant.ttl_ms.map_or(USUAL_TTL, Duration::from_millis);
    let mut lease = Lease::new(&line, ttl, job);
    await_long_lease(&mut lease, &mut lines).await?;

    Ok(Held {
        job,
        granted,
        token,
        lease,
        lease_path,
        lines: Some(lines),
        connection,
        inherited: Some(inherited),
        signals: None,
    })
}

/// Returns the parameter that makes closing this connection release the lock, unless there is a forwarder in
/// between. A forwarder can close its connection to the agent while the command is still working.
fn release_on_close(stream: &UnixStream) -> String {
    let own = SockRef::from(stream).local_addr().ok();
    match own.as_ref().and_then(SockAddr::as_abstract_namespace) {
        Some(name) => format!("release_on_close=@{}", String::from_utf8_lossy(name)),
        None => "release_on_close=false".to_owned(),
    }
}

/// Returns the token of the lock under which this process runs.
fn outer_token() -> Option<u64> {
    std::env::var(TOKEN_VARIABLE).ok()?.parse().ok()
}

async fn next_line<T: serde::de::DeserializeOwned>(lines: &mut Lines, limit: Duration) -> anyhow::Result<T> {
    let line = timeout(limit, lines.next()).await.ok().context(NO_ANSWER)??;
    line.ok_or_else(|| NoAgent("the agent stopped".to_owned()).into())
}

fn lost_before_start() -> anyhow::Error {
    NoAgent("the lock was lost before the command started; run `quorate check` to see why".to_owned()).into()
}

/// Opens the connection that the command inherits, which also confirms the grant. The connection holds the
/// lock and can do nothing else.
async fn connect_for_command(job: &Job, lease_path: &str) -> anyhow::Result<OwnedFd> {
    let stream = job.client.connect()?;
    let connection = stream.as_fd().try_clone_to_owned()?;
    let target = format!("{lease_path}&{}", release_on_close(&stream));

    match client::send(stream, Method::POST, &target, Bytes::new()).await {
        // Dropping the response closes only the sending side, which does not release the lock.
        Ok(_) => Ok(connection),
        Err(error) if Problem::kind_of(&error) == Some("not-found") => Err(lost_before_start()),
        Err(error) => Err(error),
    }
}

/// Waits for a lease that leaves enough time to stop the command. The first lease after a wait is short, and
/// with a witness no lease outlasts the coordinator's mandate.
async fn await_long_lease(lease: &mut Lease, lines: &mut Lines) -> anyhow::Result<()> {
    let needed = lease.needed_ms();
    let mut short_leases = 0;
    let mut last_end = 0;

    loop {
        let now = now_ms();
        let left = lease.left_ms(now);
        if left >= needed {
            return Ok(());
        }

        let end = now + left;
        let gain = end.saturating_sub(last_end);
        last_end = end;

        // Count only renewals that really extend the lease. While the witness is failing, all leases end with
        // the mandate, so it is not `max_ttl` that keeps them short. Lines whose deadline has already passed
        // piled up while this process was paused.
        if left > 0 && gain >= MIN_GAIN_MS.max(left / 6) {
            short_leases += 1;
        }
        ensure!(
            short_leases < MAX_SHORT_LEASES,
            "the cluster is granting leases of only {left} ms, but the command needs {needed} ms; \
             lower --kill-after, or raise max_ttl on all replicas"
        );

        let line: Line = next_line(lines, lease.ttl.max(ANSWER_TIMEOUT)).await?;
        if line.deadline_ms.is_none() || line.event == "stop" {
            return Err(lost_before_start());
        }
        lease.update(&line);
    }
}
