//! `quorate agent`: a member of the cluster that holds locks for other processes on its machine.

mod log;
mod options;
mod secrets;
mod server;
pub(crate) mod settings;
mod signals;

use crate::socket;
use anyhow::{Context as _, ensure};
use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use options::Options;
use quorate::config::LockMode;
use quorate::{Cluster, Config, Locks, SecretKey};
use quorate_http::Access;
use quorate_witness::Memory;
use settings::{ConfigFile, NEEDS_LOCK_SETTING, Settings, name_flags, read_keys};
use signals::{Request, Signals};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tracing::{error, info, warn};

/// Interval at which a new agent checks whether its group has opened.
const OPEN_CHECK: Duration = Duration::from_millis(100);
/// Time that jobs get to finish without `--drain`. Docker kills a container after 10 s, and the agent needs the
/// rest of that time to stop its jobs and to leave.
const DEFAULT_DRAIN: Duration = Duration::from_secs(5);
/// Interval at which an agent checks whether its jobs have finished.
const DRAIN_CHECK: Duration = Duration::from_millis(50);
/// Time that clients have to read their last lines.
const LAST_LINES: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "Each flag can be in the file of --config, with _ for -, such as http_token_file = \"/etc/token\".
All settings of a node can be in that file too, or in variables such as QUORATE_MAX_TTL=15s.
Flags come first, then variables, then the file.

Signals:
  SIGTERM  send waiters away, let running jobs finish within --drain, stop the rest, and leave
  SIGINT   stop the jobs and leave, as a second SIGTERM does. A further signal ends the agent at once
  SIGHUP   read the key file again"
)]
pub(crate) struct Agent {
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    options: Options,
}

/// Returns the settings of the node, and the file that its keys come from.
fn node_config(settings: &Settings, file: ConfigFile) -> anyhow::Result<(Config, Option<PathBuf>)> {
    let (mut config, key_file) = settings.load(file)?;
    if let Some(path) = &key_file {
        config = config.keys(read_keys(path)?);
    }
    Ok((config, key_file))
}

/// Starts the node of `--dev`. All its clients use one socket, so without an old socket there is no old lease to wait for.
async fn start_dev(has_old_socket: bool) -> anyhow::Result<Cluster> {
    let config = Config::default()
        .key(SecretKey::generate()?)
        .bind("127.0.0.1:0")
        .local();
    let witness = if has_old_socket {
        Memory::default()
    } else {
        Memory::released()
    };
    Ok(quorate::start_with_witness(config.locks(Locks::witness("memory:")), witness).await?)
}

/// Runs an agent until SIGTERM or SIGINT. All its output goes through the log, so a blocked reader delays nothing.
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
    // This runtime serves all connections that are ready before the node, which can then pack their calls into few
    // datagrams. A worker of the other runtime would run the node after each request.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = file.and_then(|file| runtime.block_on(serve(&agent.settings, file, &options)));
    // The end of the runtime would wait for a blocked call to DNS or to the witness. It would also close the
    // connections one by one, and so could release locks whose holders still work.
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
        "--dev runs alone: remove it, or remove the settings of a cluster from the flags and from --config"
    );
    // Each client needs an open file, and the usual limit is 1,024. If the system refuses more, that is the limit.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    let mut signals = Signals::new()?;
    // Bind everything before the node starts: an agent that clients cannot reach should not join.
    let (mut file, listener) = socket::listen(options.socket.as_deref(), options.socket_group()?)?;
    let listener = UnixListener::from_std(listener)?;
    let tcp = match options.http()? {
        Some((addr, access)) => {
            let listener = TcpListener::bind(addr)
                .await
                .with_context(|| format!("--http {addr}"))?;
            Some((listener, access))
        }
        None => None,
    };
    let (cluster, key_file) = if options.dev {
        (start_dev(file.must_stay).await?, None)
    } else {
        let (config, key_file) = node_config(settings, config_file)?;
        (quorate::start(config).await?, key_file)
    };
    file.must_stay = true;
    if cluster.config().locks.mode() == LockMode::Off {
        warn!("takes no locks: {NEEDS_LOCK_SETTING}");
    }
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    if options.dev {
        api = api.with_warning("this lock holds on this machine only: the agent runs with --dev");
    }
    info!("node at {}, socket {}", cluster.local_addr(), file.path.display());
    if let Some((listener, access)) = tcp {
        info!("page and metrics at http://{}/", listener.local_addr()?);
        server::spawn_tcp(listener, api.with_access(access), cluster.clone())?;
    }
    if options.dev {
        info!("locks hold on this machine only. Try: quorate lock hello -- sleep 5");
    }
    let server = tokio::spawn(server::unix(listener, api.clone(), cluster.clone()));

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
    api.drain();
    if request == Request::Terminate {
        let limit = options.drain.unwrap_or(DEFAULT_DRAIN);
        unless_signalled(await_jobs(&cluster, limit), &mut signals, key_file, &cluster).await;
    }
    let has_opened = has_opened || is_open(&cluster).await;
    match held_locks(&cluster).await {
        0 => {}
        locks => warn!(
            locks,
            "stops its jobs, and leaves when they have ended. A further signal ends it at once"
        ),
    }
    let has_left = unless_signalled(cluster.shutdown(), &mut signals, key_file, &cluster).await;
    ensure!(
        has_left,
        "ended before it had left the cluster: its locks stay taken until their leases end"
    );
    // After a clean shutdown, no client of this agent has a lease. Those of an earlier agent end before the group
    // opens.
    file.must_stay = !has_opened || cluster.closed().await.is_err();
    let _ = tokio::time::timeout(LAST_LINES, server).await;
    Ok(())
}

/// Returns whether the group of the node grants locks.
async fn is_open(cluster: &Cluster) -> bool {
    let health = cluster.health().await;
    health.is_ok_and(|health| health.problem.is_none_or(|problem| !problem.blocks_locks()))
}

async fn held_locks(cluster: &Cluster) -> usize {
    cluster.health().await.map_or(0, |health| health.own_held)
}

/// Waits until no lock is held, but at most for `limit`.
async fn await_jobs(cluster: &Cluster, limit: Duration) {
    let locks = held_locks(cluster).await;
    if locks == 0 {
        return;
    }
    info!(
        locks,
        "waits up to {limit:?} for its jobs to finish (--drain). A second signal stops them"
    );
    let released = async {
        while held_locks(cluster).await > 0 {
            tokio::time::sleep(DRAIN_CHECK).await;
        }
    };
    // The caller stops the jobs that remain.
    let _ = tokio::time::timeout(limit, released).await;
}

/// Runs a step of the shutdown until SIGTERM or SIGINT, and returns whether the step has finished.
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
        return warn!("SIGHUP reads the key file again, and there is none");
    };
    let owned = path.to_owned();
    let reload = async {
        let keys = tokio::task::spawn_blocking(move || read_keys(&owned)).await??;
        anyhow::Ok(cluster.set_keys(keys).await?)
    };
    match reload.await {
        Ok(()) => info!("uses the keys in {}", path.display()),
        Err(error) => warn!("keeps its keys: {error:#}"),
    }
}
