//! `quorate agent`: a member of the cluster that holds locks for other processes on its machine.

mod log;
mod secrets;
mod server;
pub(crate) mod settings;

use crate::output::note;
use crate::socket;
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Gid, Group};
use quorate::{Cluster, Config, Key};
use quorate_http::Access;
use settings::{Settings, read_keys, why_no_locks};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::filter::LevelFilter;

/// Interval at which a new agent checks whether its group has opened.
const OPEN_CHECK: Duration = Duration::from_millis(100);
/// Time that clients have to read their last lines.
const LAST_LINES: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "All settings of a node can be set with variables, such as QUORATE_MAX_TTL=15s, and in the file of \
    --config. Flags come first, then variables, then the file."
)]
pub(crate) struct Agent {
    /// Run alone on this machine, without any configuration. Its locks hold on this machine only.
    #[arg(long, conflicts_with_all = [
        "config", "seed", "witness", "voters", "max_seats", "voter", "cluster_size", "bind", "key_file"
    ])]
    dev: bool,
    #[command(flatten)]
    settings: Settings,
    /// Least important events in the log on standard error: off, error, warn, info, debug or trace.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log: LevelFilter,
    /// Unix socket for clients. Default: /run/quorate/agent.sock, or a folder of this user.
    #[arg(long, value_name = "PATH", env = "QUORATE_SOCKET")]
    socket: Option<PathBuf>,
    /// Also let this group use the socket.
    #[arg(long, value_name = "GROUP", value_parser = group)]
    socket_group: Option<Gid>,
    /// Also serve HTTP at this address. Without a token it must be a loopback address, and is read only.
    #[arg(long, value_name = "ADDR")]
    http: Option<SocketAddr>,
    /// File with the token that HTTP clients have to send.
    #[arg(long, value_name = "FILE", requires = "http")]
    http_token_file: Option<PathBuf>,
    /// A name under which HTTP clients reach this machine. Can be repeated.
    #[arg(long, value_name = "NAME", requires = "http")]
    http_host: Vec<String>,
}

fn group(name: &str) -> anyhow::Result<Gid> {
    let group = Group::from_name(name)?.context("there is no such group")?;
    Ok(group.gid)
}

impl Agent {
    /// Returns the settings of the node, and the file that its keys come from.
    ///
    /// Clients outlive their agent, so a new group has to wait for their leases. Only with `--dev`, where all clients
    /// use one socket, does the lack of an old socket prove that there are none.
    fn config(&self, has_old_socket: bool) -> anyhow::Result<(Config, Option<PathBuf>)> {
        if self.dev {
            let config = Config::default().key(Key::generate()?).bind("127.0.0.1:0");
            return Ok((
                config.cluster_size(1).local().external_holders(has_old_socket),
                None,
            ));
        }
        let (mut config, key_file) = self.settings.load()?;
        if let Some(path) = &key_file {
            config = config.keys(read_keys(path)?);
        }
        Ok((config.external_holders(true), key_file))
    }

    /// Returns who may use the TCP address.
    fn http_access(&self, addr: SocketAddr) -> anyhow::Result<Access> {
        let access = match &self.http_token_file {
            Some(path) => {
                let token = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
                let token = token.trim();
                ensure!(
                    !token.is_empty(),
                    "{} is empty; it must have a token",
                    path.display()
                );
                Access::token(token)
            }
            None if addr.ip().is_loopback() => Access::read_only(),
            None => bail!("--http {addr}: an address that other machines reach needs --http-token-file"),
        };
        Ok(self.http_host.iter().fold(access, Access::host))
    }
}

/// Runs an agent until SIGTERM or SIGINT.
pub(crate) fn run(agent: &Agent) -> anyhow::Result<()> {
    let _log = log::start(agent.log)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(serve(agent))
}

async fn serve(agent: &Agent) -> anyhow::Result<()> {
    // Each client needs an open file, and the usual limit is 1,024. If the system refuses more, that is the limit.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // Bind everything before the node starts: an agent that clients cannot reach should not join.
    let (mut file, listener) = socket::listen(agent.socket.as_deref(), agent.socket_group)?;
    let listener = UnixListener::from_std(listener)?;
    let tcp = match agent.http {
        Some(addr) => {
            let access = agent.http_access(addr)?;
            let listener = TcpListener::bind(addr)
                .await
                .with_context(|| format!("--http {addr}"))?;
            Some((listener, access))
        }
        None => None,
    };
    let (config, key_file) = agent.config(file.must_stay)?;
    if let Some(reason) = why_no_locks(&config) {
        note(format_args!("quorate agent: takes no locks: {reason}"));
    }
    let cluster = quorate::start(config).await?;
    file.must_stay = true;
    let mut api = quorate_http::api(&cluster, Access::unix_socket());
    if agent.dev {
        api = api.on_one_machine("this lock holds on this machine only: the agent runs with --dev");
    }
    note(format_args!(
        "quorate agent: node at {}, socket {}",
        cluster.local_addr(),
        file.path.display()
    ));
    if let Some((listener, access)) = tcp {
        note(format_args!("quorate agent: http://{}/", listener.local_addr()?));
        server::spawn_tcp(listener, api.with_access(access), cluster.clone())?;
    }
    if agent.dev {
        note("quorate agent: locks hold on this machine only. Try: quorate lock hello -- sleep 5");
    }
    let server = tokio::spawn(server::unix(listener, api, cluster.clone()));

    let mut has_opened = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(OPEN_CHECK), if !has_opened => has_opened = is_open(&cluster).await,
            _ = term.recv() => break,
            _ = interrupt.recv() => break,
            _ = hangup.recv() => reload_keys(key_file.as_deref(), &cluster).await,
            result = cluster.closed() => return Ok(result?),
        }
    }
    let has_opened = has_opened || is_open(&cluster).await;
    note("quorate agent: leaves when all locks are released. A second signal ends it at once");
    tokio::select! {
        () = cluster.shutdown() => {}
        () = any(&mut term, &mut interrupt) => {
            note("quorate agent: ended before all locks were released");
            // A return would drop the connections, and so could release locks whose holders still work.
            std::process::exit(1)
        }
    }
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

async fn any(first: &mut Signal, second: &mut Signal) {
    tokio::select! {
        _ = first.recv() => {}
        _ = second.recv() => {}
    }
}

async fn reload_keys(path: Option<&Path>, cluster: &Cluster) {
    let Some(path) = path else {
        return note("quorate agent: SIGHUP reads the key file again, and there is none");
    };
    let result = match read_keys(path) {
        Ok(keys) => cluster.set_keys(keys).await.map_err(anyhow::Error::from),
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => note(format_args!("quorate agent: uses the keys in {}", path.display())),
        Err(error) => note(format_args!("quorate agent: keeps its keys: {error:#}")),
    }
}
