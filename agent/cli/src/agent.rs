//! `quorate agent`: a cluster member that holds locks for other processes on its machine.

mod log;
mod options;
mod secrets;
mod server;
pub(crate) mod settings;
mod signals;

use crate::socket;
use anyhow::ensure;
use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use options::Options;
use quorate::config::LockMode;
use quorate::{Cluster, Config, Locks, SecretKey};
use quorate_http::Access;
use quorate_witness::Memory;
use settings::{ConfigFile, NEEDS_LOCK_SETTING, Settings, name_flags, read_keys};
use signals::{Request, Signals};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::UnixListener;
use tracing::{error, info, warn};

/// How often a new agent checks whether its group has opened.
const OPEN_CHECK: Duration = Duration::from_millis(100);
/// How long jobs get to finish if `--drain` is not given. Docker kills a container after 10 s, and the agent
/// needs the rest of that time to stop its jobs and leave.
const DEFAULT_DRAIN: Duration = Duration::from_secs(5);
/// How often a draining agent checks whether its jobs have finished.
const DRAIN_CHECK: Duration = Duration::from_millis(50);
/// How long clients get to read their last lines.
const LAST_LINES: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "Any flag can also be set in the --config file, with _ instead of -, as in \
                  http_token_file = \"/etc/token\".
Any node setting can go in that file too, or in an environment variable such as QUORATE_MAX_TTL=15s.
Flags override environment variables, which override the file.

Signals:
  SIGTERM  reject waiters, give running jobs --drain to finish, stop the rest, leave the cluster
  SIGINT   stop jobs and leave, like a second SIGTERM; signal again to exit immediately
  SIGHUP   reload the key file"
)]
pub(crate) struct Agent {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    options: Options,
}

/// Returns the node's settings, and the file that its keys come from.
fn node_config(settings: &Settings, file: ConfigFile) -> anyhow::Result<(Config, Option<PathBuf>)> {
    let (mut config, key_file) = settings.load(file)?;
    if let Some(path) = &key_file {
        config = config.keys(read_keys(path)?);
    }
    Ok((config, key_file))
}

/// Starts the node for `--dev`. All of its clients use one socket, so if no earlier agent has left a socket
/// behind, there is no old lease to wait for.
async fn start_dev(socket_file: &socket::SocketFile) -> anyhow::Result<Cluster> {
    let config = Config::default()
        .key(SecretKey::generate()?)
        .bind("127.0.0.1:0")
        .fast_timings();
    let witness = if socket_file.must_stay {
        Memory::default()
    } else {
        Memory::released()
    };

    Ok(quorate::start_with_witness(config.locks(Locks::witness("memory:")), witness).await?)
}

/// Runs an agent until SIGTERM or SIGINT. All of its output goes through the log, so a blocked reader cannot
/// delay it.
pub(crate) fn run(agent: Agent) -> anyhow::Result<ExitCode> {
    let file = agent.settings.file();
    let options = match &file {
        Ok(file) => agent.options.or(file.options.clone()),
        Err(_) => agent.options,
    };
    let _log = log::start(
        options.log.unwrap_or_default(),
        options.log_format.unwrap_or_default(),
    )?;

    // The node has a thread of its own. One more serves all connections, and the calls of those that are ready together
    // can then share datagrams.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = file.and_then(|file| runtime.block_on(serve(&agent.settings, file, &options)));

    // Dropping the runtime would wait for any blocked call to DNS or the witness. It would also close the
    // connections one by one, which could release locks whose holders are still working.
    core::mem::forget(runtime);

    if let Err(error) = result {
        error!("{:#}", name_flags(error));
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

async fn serve(settings: &Settings, config_file: ConfigFile, options: &Options) -> anyhow::Result<()> {
    ensure!(
        !(options.dev && settings.describes_cluster(&config_file)),
        "--dev cannot be combined with cluster settings; remove it, or remove them from the flags, from \
         --config and from the environment"
    );

    raise_file_limit();
    let mut signals = Signals::new()?;

    // Bind everything before the node starts: an agent that clients cannot reach should not join.
    let (mut file, listener) = socket::listen(options.socket.as_deref(), options.socket_group()?)?;
    let listener = UnixListener::from_std(listener)?;
    let tcp = bind_http(options)?;

    let (cluster, key_file) = if options.dev {
        (start_dev(&file).await?, None)
    } else {
        let (config, key_file) = node_config(settings, config_file)?;

        // Otherwise the crash of an agent would make every replica empty its cache.
        (quorate::start(config.may_cast(false)).await?, key_file)
    };

    // Clients can get leases from here on, so the socket file has to outlive an unclean exit.
    file.must_stay = true;

    if cluster.config().locks.mode() == LockMode::Off {
        warn!("locks are disabled: {NEEDS_LOCK_SETTING}");
    }

    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    if options.dev {
        api = api.with_warning("this lock applies to this machine only (the agent is running with --dev)");
    }

    info!(
        "started node at {}, listening on socket {}",
        cluster.local_addr(),
        file.path.display()
    );
    if let Some((listener, access)) = tcp {
        info!(
            "serving the status page and metrics at http://{}/",
            listener.local_addr()?
        );
        server::spawn_tcp(listener, api.with_access(access), cluster.clone())?;
    }
    if options.dev {
        info!("with --dev, locks apply to this machine only; try: quorate lock hello -- sleep 5");
    }
    let server = tokio::spawn(server::unix(listener, api.clone(), cluster.clone()));

    // Serve until the operator asks the agent to stop.
    let key_file = key_file.as_deref();
    let mut has_opened = false;
    let request = loop {
        tokio::select! {
            () = tokio::time::sleep(OPEN_CHECK), if !has_opened => has_opened = is_open(&cluster).await,
            request = signals.next() => match request {
                Request::ReloadKeys => reload_keys(key_file, &cluster).await,
                request => break request,
            },
            result = cluster.closed() => return Ok(result?),
        }
    };

    // SIGTERM gives running jobs time to finish, whereas SIGINT stops them right away.
    api.drain();
    if request == Request::Terminate {
        let limit = options.drain.unwrap_or(DEFAULT_DRAIN);
        unless_signalled(await_jobs(&cluster, limit), &mut signals, key_file, &cluster).await;
    }

    let has_opened = has_opened || is_open(&cluster).await;
    let locks = held_locks(&cluster).await;
    if locks > 0 {
        warn!(
            locks,
            "stopping jobs before leaving the cluster; signal again to exit immediately"
        );
    }

    let has_left = unless_signalled(cluster.shutdown(), &mut signals, key_file, &cluster).await;
    ensure!(
        has_left,
        "exiting without leaving the cluster; this agent's locks stay held until their leases expire"
    );

    // After a clean shutdown, none of this agent's clients has a lease, and the leases of an earlier agent's
    // clients ended before the group opened.
    file.must_stay = !has_opened || cluster.closed().await.is_err();

    let _ = tokio::time::timeout(LAST_LINES, server).await;
    Ok(())
}

/// Raises the soft limit on open files to the hard limit. Each client needs an open file, and the usual limit
/// is 1,024. If the system refuses, the old limit stays.
fn raise_file_limit() {
    if let Ok((_, hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit);
    }
}

/// Binds the `--http` address, if there is one, and returns its listener and access rules.
fn bind_http(options: &Options) -> anyhow::Result<Option<(TcpListener, Access)>> {
    let Some((addr, access)) = options.http()? else {
        return Ok(None);
    };
    Ok(Some((server::listen_tcp(addr)?, access)))
}

/// Returns whether the node's group grants locks.
async fn is_open(cluster: &Cluster) -> bool {
    let health = cluster.health().await;
    health.is_ok_and(|health| health.problem.is_none_or(|problem| !problem.blocks_locks()))
}

async fn held_locks(cluster: &Cluster) -> usize {
    cluster.health().await.map_or(0, |health| health.own_held)
}

/// Waits until no lock is held, but for no longer than `limit`.
async fn await_jobs(cluster: &Cluster, limit: Duration) {
    let locks = held_locks(cluster).await;
    if locks == 0 {
        return;
    }

    info!(
        locks,
        "waiting up to {limit:?} for jobs to finish (--drain); signal again to stop them"
    );

    let released = async {
        while held_locks(cluster).await > 0 {
            tokio::time::sleep(DRAIN_CHECK).await;
        }
    };
    // The caller stops the jobs that remain.
    let _ = tokio::time::timeout(limit, released).await;
}

/// Runs a step of the shutdown unless SIGTERM or SIGINT interrupts it. Returns whether the step finished.
async fn unless_signalled(
    step: impl Future<Output = ()>,
    signals: &mut Signals,
    key_file: Option<&Path>,
    cluster: &Cluster,
) -> bool {
    let mut step = pin!(step);
    loop {
        tokio::select! {
            () = &mut step => return true,
            request = signals.next() => match request {
                Request::ReloadKeys => reload_keys(key_file, cluster).await,
                Request::Terminate | Request::Interrupt => return false,
            },
        }
    }
}

async fn reload_keys(path: Option<&Path>, cluster: &Cluster) {
    let Some(path) = path else {
        warn!("ignoring SIGHUP: there is no key file to reload");
        return;
    };
    let owned = path.to_owned();
    let reload = async {
        let keys = tokio::task::spawn_blocking(move || read_keys(&owned)).await??;
        anyhow::Ok(cluster.set_keys(keys).await?)
    };

    match reload.await {
        Ok(()) => info!("reloaded the keys from {}", path.display()),
        Err(error) => warn!("failed to reload the key file, keeping the current keys: {error:#}"),
    }
}
