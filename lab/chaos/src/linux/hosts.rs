//! Starts, pauses and stops each host's process.

use super::agent::Agent;
use super::dns::{self, Dns};
use super::history::{Event, History, Step, View};
use super::postgres::{self, Postgres};
use super::workload::{LONG_KEY, Workload};
use super::{Args, HOSTS, PATIENCE, network, note, sandbox, spawn, staging, write};
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const KEY_FILE: &str = "/run/key";
/// Copies of the binaries, so that rebuilding them doesn't affect a run in progress.
const AGENTS: [&str; 2] = ["/run/quorate", "/run/other-quorate"];
const REPLICA: &str = "/run/chaos";
const POLL: Duration = Duration::from_millis(20);

/// Returns whether a host runs `quorate agent`. The others use the library.
pub(super) const fn has_agent(host: usize) -> bool {
    host % 2 == 1
}

struct Process {
    number: usize,
    child: Child,
    _running: Arc<()>,
}

pub(super) struct Hosts<'a> {
    pub(super) dns: Dns,
    postgres: Option<Postgres>,
    /// The `max_ttl` for new processes, in seconds. With the default, recovering from a lost quorum would
    /// outlast several faults.
    max_ttl: u64,
    /// Extra agents, which share the hosts' addresses and have no clients. They can vote and lead.
    extras: Vec<(usize, Child)>,
    args: &'a Args,
    history: History,
    logs: Vec<File>,
    addresses: BTreeMap<usize, Ipv4Addr>,
    /// Number of agents that each host has started so far.
    starts: [usize; HOSTS],
    processes: BTreeMap<usize, Process>,
    /// For each process so far, the thread that adds its records to the history.
    reporters: Vec<JoinHandle<()>>,
    has_failed: bool,
}

impl<'a> Hosts<'a> {
    pub(super) fn new(args: &'a Args, history: History) -> anyhow::Result<Self> {
        write(KEY_FILE.as_ref(), quorate::SecretKey::generate()?.to_text())?;

        let agent = args.quorate.as_ref().context("--quorate is missing")?;
        let other = args.other_quorate.as_ref().unwrap_or(agent);
        for (command, copy) in [agent, other].into_iter().zip(AGENTS) {
            fs::copy(command, copy).with_context(|| format!("failed to copy {}", command.display()))?;
        }
        fs::copy("/proc/self/exe", REPLICA).context("failed to copy this program")?;

        let log = |host| {
            let path = log_path(args, host);
            File::create(&path).with_context(|| format!("failed to write {}", path.display()))
        };
        let create_postgres = |programs| Postgres::create(programs, &args.output.join("postgres.log"));
        Ok(Self {
            dns: Dns::start()?,
            postgres: args.postgres.as_deref().map(create_postgres).transpose()?,
            max_ttl: 10,
            extras: Vec::new(),
            args,
            history,
            logs: (0..=staging::HOST).map(log).collect::<Result<_, _>>()?,
            addresses: BTreeMap::new(),
            starts: [0; HOSTS],
            processes: BTreeMap::new(),
            reporters: Vec::new(),
            has_failed: false,
        })
    }

    pub(super) fn start(&mut self, host: usize, new_address: bool) -> anyhow::Result<()> {
        let ip = match self.addresses.get(&host) {
            Some(&ip) if !new_address => ip,
            old => network::next_address(host, old.copied())?,
        };
        self.addresses.insert(host, ip);
        self.dns.add(ip);

        let process = self.reporters.len();
        let history = self.history.clone();
        history.push(Event::Started { process, host, ip });
        writeln!(self.logs[host], "== process {process} at {ip}")?;

        let Args {
            seed, ignore_loss, ..
        } = *self.args;
        let socket = format!("/run/agent-{process}.sock");
        let mut command = self.command(host, ip)?;
        let is_observer = self.args.two_voters && host >= 2;
        command.env("QUORATE_ROLE", if is_observer { "observer" } else { "eligible" });
        if has_agent(host) {
            // Alternate between the two programs, which differ with `--other-quorate`.
            let agent = AGENTS[self.starts[host] % 2];
            self.starts[host] += 1;
            writeln!(self.logs[host], "== running {agent}")?;
            command
                .args([agent, "agent", "--socket", &socket])
                .stdout(Stdio::null());
        } else {
            command.args([
                REPLICA,
                "--replica",
                &process.to_string(),
                "--seed",
                &seed.to_string(),
            ]);
            command
                .args(ignore_loss.then_some("--ignore-loss"))
                .stdout(Stdio::piped());
        }

        let mut child = command
            .spawn()
            .with_context(|| format!("failed to start host {host}"))?;

        // A replica runs the workload itself and prints its records. For an agent, a thread runs it here.
        let owner = Arc::new(());
        let running = Arc::downgrade(&owner);
        self.reporters.push(match child.stdout.take() {
            Some(output) => spawn("reading a replica", move || read_records(output, &history)),
            None => spawn("a client of an agent", move || {
                let agent = Agent {
                    socket,
                    history,
                    running,
                };
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                runtime.block_on(Workload::run(agent, process, seed, ignore_loss))
            }),
        });

        let process = Process {
            number: process,
            child,
            _running: owner,
        };
        self.processes.insert(host, process);
        Ok(())
    }

    fn command(&self, host: usize, ip: Ipv4Addr) -> anyhow::Result<Command> {
        let mut command = network::on_host(host);
        sandbox::remove_variables(&mut command, "QUORATE_");
        match self.postgres {
            Some(_) => command.env("QUORATE_WITNESS", postgres::url()),
            None => command.env("QUORATE_CLUSTER_SIZE", HOSTS.to_string()),
        };

        command
            .env("QUORATE_NAME", format!("host-{host}"))
            .env("QUORATE_BIND", format!("{ip}:{}", network::PORT))
            .env("QUORATE_SEEDS", format!("{}:{}", dns::NAME, network::PORT))
            .env("QUORATE_KEY_FILE", KEY_FILE)
            .env("QUORATE_MAX_VOTERS", self.args.max_voters.to_string())
            .env("QUORATE_MAX_TTL", format!("{}s", self.max_ttl))
            // With the default, a bad DNS answer would outlast several faults.
            .env("QUORATE_REFRESH_INTERVAL", "2s")
            .stdin(Stdio::null())
            .stderr(self.logs[host].try_clone()?);

        if self.args.no_seeds {
            command.env_remove("QUORATE_SEEDS");
        }
        Ok(command)
    }

    /// Starts extra agents, round-robin across these hosts. They find the others through the witness.
    pub(super) fn start_extras(&mut self, hosts: &[usize], count: usize) -> anyhow::Result<()> {
        for &host in hosts.iter().cycle().take(count) {
            let ip = self.addresses[&host];
            let number = self.extras.len();

            let mut command = self.command(host, ip)?;
            command
                .env("QUORATE_NAME", format!("extra-{number}"))
                .env("QUORATE_BIND", format!("{ip}:0"))
                .env_remove("QUORATE_SEEDS")
                .args([
                    AGENTS[number % 2],
                    "agent",
                    "--socket",
                    &format!("/run/extra-{number}.sock"),
                ]);
            self.extras.push((host, command.stdout(Stdio::null()).spawn()?));
        }
        Ok(())
    }

    /// Asks these hosts and all extra agents to leave at the same time, and waits for them to exit.
    pub(super) fn stop_with_extras(&mut self, hosts: &[usize]) -> anyhow::Result<()> {
        for (_, extra) in &self.extras {
            kill_process(Pid::from_child(extra), Signal::TERM)?;
        }
        self.stop(hosts.iter().copied())?;

        let end = Instant::now() + PATIENCE;
        for (host, mut extra) in std::mem::take(&mut self.extras) {
            while extra.try_wait()?.is_none() && Instant::now() < end {
                thread::sleep(POLL);
            }

            extra.kill()?;
            let status = extra.wait()?;
            if !status.success() && status.signal() != Some(Signal::TERM.as_raw()) {
                self.fail(
                    host,
                    &format!("had an extra agent that did not exit cleanly ({status})"),
                );
            }
        }
        Ok(())
    }

    /// Runs a second service with a restored dump. Fails if that service joins, or does not say why it cannot.
    pub(super) fn run_staging(&mut self, length: Duration) -> anyhow::Result<()> {
        // The dump must name a live coordinator.
        (0..HOSTS).try_for_each(|host| self.wait_until_ready(host))?;
        let mut command = self.command(staging::HOST, network::next_address(staging::HOST, None)?)?;
        command.env_remove("QUORATE_SEEDS");
        if let Some(failure) = staging::run(self.witness()?, AGENTS[0], command, length)? {
            self.fail(staging::HOST, failure);
        }
        Ok(())
    }

    /// Changes the `max_ttl` that new processes get.
    pub(super) const fn change_max_ttl(&mut self) {
        self.max_ttl = if self.max_ttl == 10 { 15 } else { 10 };
    }

    pub(super) fn crash_witness(&mut self, length: Duration) -> anyhow::Result<()> {
        let postgres = self.postgres.as_mut().context("there is no witness")?;
        postgres.crash()?;
        thread::sleep(length);
        postgres.start()
    }

    pub(super) fn witness(&self) -> anyhow::Result<&Postgres> {
        self.postgres.as_ref().context("there is no witness")
    }

    /// Fails if sessions have piled up in the witness.
    pub(super) fn count_sessions(&mut self) -> anyhow::Result<()> {
        let sessions = self.witness()?.waiting_sessions()?;
        if sessions > 2 * HOSTS {
            self.fail(
                0,
                &format!("and the others have {sessions} waiting sessions in the witness"),
            );
        }
        Ok(())
    }

    pub(super) fn pause(&self, host: usize, length: Duration) -> anyhow::Result<()> {
        self.signal(host, Signal::STOP, Event::Paused)?;
        thread::sleep(length);
        self.signal(host, Signal::CONT, Event::Resumed)
    }

    fn signal(&self, host: usize, signal: Signal, event: fn(usize) -> Event) -> anyhow::Result<()> {
        if let Some(process) = self.processes.get(&host) {
            self.history.push(event(process.number));
            kill_process(Pid::from_child(&process.child), signal)?;
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, host: usize) -> anyhow::Result<()> {
        if let Some(process) = self.processes.get_mut(&host) {
            process.child.kill()?;
            process.child.wait()?;
        }
        self.reap(host, Some(Signal::KILL)).map(drop)
    }

    /// Asks processes to leave, all at once, and waits for them to exit.
    pub(super) fn stop(&mut self, hosts: impl IntoIterator<Item = usize> + Clone) -> anyhow::Result<()> {
        self.has_failed()?;
        for host in hosts.clone() {
            self.signal(host, Signal::TERM, Event::Leaving)?;
        }
        let end = Instant::now() + PATIENCE;
        for host in hosts {
            while !self.reap(host, Some(Signal::TERM))? {
                if Instant::now() >= end {
                    self.fail(host, &format!("did not stop within {PATIENCE:?}"));
                    self.kill(host)?;
                }
                thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// Stops all processes, and waits until the history is complete.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        self.history.push(Event::Finished);
        self.stop(0..HOSTS)?;
        for host in 0..HOSTS {
            // An agent keeps running if one of its tasks panics.
            if String::from_utf8_lossy(&fs::read(log_path(self.args, host))?).contains("panicked at") {
                self.fail(host, "panicked");
            }
        }
        for reporter in self.reporters {
            reporter.join().expect("a panic ends the process");
        }
        Ok(())
    }

    /// Returns whether a host's process has exited. Any exit that the `sent` signal doesn't explain is a
    /// failure.
    fn reap(&mut self, host: usize, sent: Option<Signal>) -> anyhow::Result<bool> {
        let Some(process) = self.processes.get_mut(&host) else {
            return Ok(true);
        };
        let Some(status) = process.child.try_wait()? else {
            return Ok(false);
        };
        self.history.push(Event::Ended(process.number));
        self.processes.remove(&host);
        self.dns.remove(self.addresses[&host]);
        if !sent.is_some_and(|sent| status.success() || status.signal() == Some(sent.as_raw())) {
            self.fail(host, &format!("exited unexpectedly ({status})"));
        }
        Ok(true)
    }

    fn fail(&mut self, host: usize, failure: &str) {
        let text = format!("the process on host {host} {failure}; see host-{host}.log");
        note(&text);
        self.history.push(Event::Failed(text));
        self.has_failed = true;
    }

    /// Returns whether any process has failed so far.
    pub(super) fn has_failed(&mut self) -> anyhow::Result<bool> {
        for host in 0..HOSTS {
            self.reap(host, None)?;
        }
        Ok(self.has_failed)
    }

    /// Waits until a host is ready, like a readiness probe.
    pub(super) fn wait_until_ready(&mut self, host: usize) -> anyhow::Result<()> {
        let end = Instant::now() + PATIENCE;
        while !self.has_failed()? && !self.view(host).is_some_and(|view| view.ready && view.has_quorum) {
            if Instant::now() >= end {
                self.fail(host, &format!("was not ready within {PATIENCE:?}"));
            }
            thread::sleep(POLL);
        }
        Ok(())
    }

    /// Waits briefly for a standby, so that most faults happen while there is one. After repeated failures,
    /// naming one takes longer than this waits.
    pub(super) fn await_standby(&self) {
        let end = Instant::now() + Duration::from_secs(8);
        let is_named = || (0..2).all(|host| self.view(host).is_some_and(|view| view.has_standby));
        while !is_named() && Instant::now() < end {
            thread::sleep(POLL * 5);
        }
    }

    fn view(&self, host: usize) -> Option<View> {
        let number = self.processes.get(&host)?.number;
        self.history.latest(|event| match event {
            Event::View(process, view) if *process == number => Some(Some(view.clone())),
            Event::Started { process, .. } if *process == number => Some(None),
            _ => None,
        })?
    }

    pub(super) fn leader(&self) -> Option<usize> {
        (0..HOSTS).find(|&host| self.view(host).is_some_and(|view| view.leads()))
    }

    /// Waits briefly for the long lock's next holder. Its work outlasts its lease, so a fault can make the
    /// lease expire.
    pub(super) fn next_holder(&self) -> Option<usize> {
        let present = self.holder();
        let end = Instant::now() + Duration::from_secs(4);
        while self.holder() == present && Instant::now() < end {
            thread::sleep(POLL * 5);
        }
        self.holder()
    }

    /// Returns the host that made the latest successful request for the long lock.
    fn holder(&self) -> Option<usize> {
        let mut granted = BTreeSet::new();
        let number = self.history.latest(|event| {
            let &Event::Lock(process, request, ref step) = event else {
                return None;
            };
            if let Step::Held(_) = step {
                granted.insert((process, request));
            }
            let is_long = matches!(step, Step::Requested(key) if key == LONG_KEY);
            (is_long && granted.contains(&(process, request))).then_some(process)
        })?;
        self.processes
            .iter()
            .find_map(|(&host, process)| (process.number == number).then_some(host))
    }
}

fn log_path(args: &Args, host: usize) -> PathBuf {
    args.output.join(format!("host-{host}.log"))
}

fn read_records(output: ChildStdout, history: &History) -> anyhow::Result<()> {
    for line in BufReader::new(output).lines() {
        match serde_json::from_str(&line?) {
            // Killing the process can truncate the last line.
            Err(error) if error.is_eof() => {}
            record => history.insert(record?),
        }
    }
    Ok(())
}
