//! A real Postgres witness. It runs behind a proxy on the router, so that any host can be partitioned from
//! it.

use super::network::{self, NAME_SERVER};
use super::sandbox::{execute, tool};
use super::{PATIENCE, write};
use anyhow::Context as _;
use quorate_proxy::Proxy;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The proxy's port and the server's.
pub(super) const PORT: u16 = 5432;
const SERVER_PORT: u16 = 5433;
const DATA: &str = "/run/postgres";
const RESTORED_DATA: &str = "/run/restored";

pub(super) fn url() -> String {
    format!("postgres://chaos@{NAME_SERVER}:{PORT}/postgres?sslmode=disable&row=chaos")
}

fn local_url(port: u16) -> String {
    format!("postgres://chaos@127.0.0.1:{port}/postgres")
}

pub(super) struct Postgres {
    programs: PathBuf,
    log: File,
    server: Option<Child>,
    proxy: Proxy,
}

impl Postgres {
    /// Creates a database using the binaries in `programs`, and starts its server.
    pub(super) fn create(programs: &Path, log: &Path) -> anyhow::Result<Self> {
        let mut postgres = Self {
            programs: programs.to_owned(),
            log: File::create(log).with_context(|| format!("failed to write {}", log.display()))?,
            server: None,
            proxy: Proxy::start(
                (Ipv4Addr::UNSPECIFIED, PORT).into(),
                (Ipv4Addr::LOCALHOST, SERVER_PORT).into(),
            )?,
        };
        postgres.init(DATA)?;
        postgres.start()?;
        Ok(postgres)
    }

    fn init(&self, data: &str) -> anyhow::Result<()> {
        execute(
            self.command("initdb")
                .args(["--username=chaos", "--no-sync", data]),
        )
        .with_context(|| {
            format!(
                "--postgres {} must contain initdb and postgres",
                self.programs.display()
            )
        })?;
        write(&Path::new(data).join("pg_hba.conf"), "host all all all trust\n")
    }

    /// Starts a second server from a dump of this one. On `host`, it listens at the address in the witness
    /// URL, like a local proxy.
    pub(super) fn restore_on(&self, host: usize) -> anyhow::Result<Child> {
        if !Path::new(RESTORED_DATA).exists() {
            self.init(RESTORED_DATA)?;
        }

        let on_host = |program| {
            let mut outer = network::on_host(host);
            let inner = self.command(program);
            outer.arg(inner.get_program()).args(inner.get_args());
            outer
        };

        let address = format!("{NAME_SERVER}/32");
        execute(network::on_host(host).args(["ip", "address", "replace", &address, "dev", "lo"]))?;

        let dump = format!("{RESTORED_DATA}/dump.sql");
        execute(self.command("pg_dump").args([
            "--clean",
            "--if-exists",
            "--file",
            &dump,
            &local_url(SERVER_PORT),
        ]))?;

        let mut postgres = on_host("postgres");
        postgres.args(["-D", RESTORED_DATA, "-h", "*", "-k", "", "-p", &PORT.to_string()]);
        let server = postgres.stderr(self.log.try_clone()?).spawn()?;

        // The restore fails until the new server accepts connections.
        let restore = ["-Xq", "--set=ON_ERROR_STOP=1", "--file", &dump, &local_url(PORT)];
        let end = Instant::now() + PATIENCE;
        while let Err(error) = execute(on_host("psql").args(restore)) {
            anyhow::ensure!(Instant::now() < end, "failed to restore the dump: {error}");
            thread::sleep(Duration::from_millis(100));
        }
        Ok(server)
    }

    pub(super) fn record(&self) -> anyhow::Result<String> {
        self.query("select record from quorate.quorate_witness")
    }

    /// Starts the server. `synchronous_commit` is off, so a crash loses writes unless the witness overrides
    /// it.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let mut command = self.command("postgres");
        command.args(["-D", DATA, "-h", "*", "-k", "", "-c", "synchronous_commit=off"]);
        command.args(["-p", &SERVER_PORT.to_string()]);
        self.server = Some(command.stderr(self.log.try_clone()?).spawn()?);
        let end = Instant::now() + PATIENCE;
        while let Err(error) = self.query("") {
            anyhow::ensure!(Instant::now() < end, "failed to start Postgres: {error}");
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    pub(super) fn crash(&mut self) -> anyhow::Result<()> {
        self.server
            .take()
            .map_or(Ok(()), |mut server| Self::stop(&mut server))
    }

    /// Stops a server without a checkpoint.
    pub(super) fn stop(server: &mut Child) -> anyhow::Result<()> {
        kill_process(Pid::from_child(server), Signal::QUIT)?;
        server.wait()?;
        Ok(())
    }

    pub(super) const fn proxy(&self) -> &Proxy {
        &self.proxy
    }

    /// Sets whether commits wait for a synchronous standby that doesn't exist.
    pub(super) fn require_standby(&self, is_required: bool) -> anyhow::Result<()> {
        let names = if is_required { "standby" } else { "" };
        self.query(&format!("alter system set synchronous_standby_names = '{names}'"))?;
        self.query("select pg_reload_conf()").map(drop)
    }

    /// Starts a client that locks the witness table for this many seconds.
    pub(super) fn lock_table(&self, seconds: f64) -> anyhow::Result<Child> {
        let script = format!("lock table quorate.quorate_witness; select pg_sleep({seconds})");
        Ok(self.psql(&script).stdout(Stdio::null()).spawn()?)
    }

    /// Returns how many of the replicas' sessions are waiting for a lock or a standby.
    pub(super) fn waiting_sessions(&self) -> anyhow::Result<usize> {
        let waits = "wait_event_type = 'Lock' or wait_event = 'SyncRep'";
        let count = self.query(&format!("select count(*) from pg_stat_activity where {waits}"))?;
        Ok(count.trim().parse()?)
    }

    fn query(&self, sql: &str) -> anyhow::Result<String> {
        let output = self.psql(sql).output()?;
        anyhow::ensure!(
            output.status.success(),
            "{sql}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn psql(&self, sql: &str) -> Command {
        let mut command = self.command("psql");
        command.args(["-XAt", &local_url(SERVER_PORT), "-c", sql]);
        command
    }

    /// Postgres refuses to run as root, so its programs run in a user namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = tool("unshare");
        command
            .args(["--map-user=65534", "--map-group=65534"])
            .arg(self.programs.join(program));
        command
    }
}
