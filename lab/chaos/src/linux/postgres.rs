//! A real Postgres as the witness. It runs on the router, so that each host can be cut off from it.

use super::network::NAME_SERVER;
use super::sandbox::{execute, tool};
use super::write;
use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

pub(super) const PORT: u16 = 5432;
const DATA: &str = "/run/postgres";

pub(super) fn url() -> String {
    format!("postgres://chaos@{NAME_SERVER}:{PORT}/postgres?sslmode=disable")
}

pub(super) struct Postgres {
    programs: PathBuf,
    log: File,
    server: Option<Child>,
}

impl Postgres {
    /// Creates a database with the programs in this folder, and starts its server.
    pub(super) fn create(programs: &Path, log: &Path) -> anyhow::Result<Self> {
        let mut postgres = Self {
            programs: programs.to_owned(),
            log: File::create(log).with_context(|| format!("cannot write {}", log.display()))?,
            server: None,
        };
        execute(
            postgres
                .command("initdb")
                .args(["--username=chaos", "--no-sync", DATA]),
        )
        .with_context(|| format!("--postgres {} must have initdb and postgres", programs.display()))?;
        write(&Path::new(DATA).join("pg_hba.conf"), "host all all all trust\n")?;
        postgres.start()?;
        Ok(postgres)
    }

    /// Starts the server. With its `synchronous_commit`, a crash undoes writes unless the witness repairs the setting.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let mut command = self.command("postgres");
        command.args(["-D", DATA, "-h", "*", "-k", "", "-c", "synchronous_commit=off"]);
        self.server = Some(command.stderr(self.log.try_clone()?).spawn()?);
        Ok(())
    }

    /// Ends the server without a checkpoint.
    pub(super) fn crash(&mut self) -> anyhow::Result<()> {
        if let Some(mut server) = self.server.take() {
            kill_process(Pid::from_child(&server), Signal::QUIT)?;
            server.wait()?;
        }
        Ok(())
    }

    /// Postgres does not run as root, so its programs get a user namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = tool("unshare");
        command
            .args(["--map-user=65534", "--map-group=65534"])
            .arg(self.programs.join(program));
        command
    }
}
