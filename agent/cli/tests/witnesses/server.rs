//! A Postgres for one test, which may change the settings of the whole server.

use crate::{PATIENCE, run, sql, variable, without_row};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The user `nobody`. Postgres and PgBouncer do not run as root.
const NOBODY: u32 = 65534;

/// A temporary folder that the servers may write to. It is removed at the end.
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "quorate-witness-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        if geteuid().is_root() {
            std::os::unix::fs::chown(&path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        Self(path)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    /// Returns a command that runs in this folder, as the user of the servers.
    pub(crate) fn command(&self, program: &str) -> Command {
        let installed = format!("{}/bin/{program}", variable("SERVERS"));
        let mut command = Command::new(if fs::exists(&installed).unwrap() {
            &installed
        } else {
            program
        });
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.current_dir(&self.0).stderr(Stdio::null());
        command
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A server with the superuser `admin` and the user `app`, who need no password.
pub(crate) struct Server {
    pub(crate) port: u16,
    postgres: Mutex<Child>,
    poolers: Mutex<Vec<Child>>,
    pub(crate) folder: Folder,
}

/// Starts a server on a port that the system hands out, and waits until it `answers` there. If another process takes
/// the port first, the server ends, and gets another port.
fn launch(command: impl Fn(u16) -> Command, answers: impl Fn(u16) -> bool) -> (Child, u16) {
    let began = Instant::now();
    loop {
        let port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let mut child = command(port).spawn().unwrap();
        loop {
            assert!(began.elapsed() < PATIENCE, "{:?} does not start", command(port));
            let is_up = answers(port);
            std::thread::sleep(Duration::from_millis(100));
            match child.try_wait().unwrap() {
                Some(_) => break,
                None if is_up => return (child, port),
                None => {}
            }
        }
    }
}

/// Returns the command that runs the server in this folder. It listens on a socket there, and on `host`
/// unless that is empty.
fn postgres(folder: &Folder, host: &str, port: u16) -> Command {
    let mut command = folder.command("postgres");
    command.args(["-D", "data", "-h", host, "-k", &folder.path("")]);
    command.args(["-p", &port.to_string(), "--shared_buffers=8MB"]);
    command
}

fn accepts_connections(folder: &Folder, port: u16) -> bool {
    let mut command = folder.command("pg_isready");
    command.args(["--quiet", "--username=admin", "--host", &folder.path("")]);
    command.args(["--port", &port.to_string()]);
    command.status().unwrap().success()
}

impl Server {
    pub(crate) fn start(settings: &[&str]) -> Self {
        let folder = Folder::new();
        run(
            folder
                .command("initdb")
                .args(["--username=admin", "--no-sync", "data"]),
            "",
        );

        let server = Self::start_in(folder, settings);
        sql(
            &server.url("admin"),
            "create role app login; grant create on database postgres to app",
        );
        server
    }

    fn start_in(folder: Folder, settings: &[&str]) -> Self {
        let command = |port| {
            let mut command = postgres(&folder, "127.0.0.1", port);
            command.args(settings.iter().map(|setting| format!("--{setting}")));
            command
        };
        let (child, port) = launch(command, |port| accepts_connections(&folder, port));
        Self {
            port,
            postgres: Mutex::new(child),
            poolers: Mutex::default(),
            folder,
        }
    }

    /// Starts a standby that has this server's current data, and misses all later writes.
    pub(crate) fn start_standby(&self) -> Self {
        let folder = Folder::new();
        let mut backup = folder.command("pg_basebackup");
        backup.args(["--pgdata=data", "--checkpoint=fast", "--no-sync"]);
        run(backup.args(["--dbname", &without_row(&self.url("admin"))]), "");

        fs::write(folder.path("data/standby.signal"), "").unwrap();
        Self::start_in(folder, &[])
    }

    pub(crate) fn promote(&self) {
        assert_eq!(sql(&self.url("admin"), "select pg_promote()"), "t");
    }

    /// Restarts the server as a standby. See [`restart`](Self::restart).
    pub(crate) fn demote(&self) {
        fs::write(self.folder.path("data/standby.signal"), "").unwrap();
        self.restart();
    }

    /// Shuts the server down, and waits until it has exited.
    pub(crate) fn stop(&self) {
        let mut child = self.postgres.lock().unwrap();
        kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).unwrap();
        child.wait().unwrap();
    }

    /// Restarts the server with default settings. Another process may take its port meanwhile, so from then
    /// on only [`socket_url`](Self::socket_url) and PgBouncer lead to it.
    pub(crate) fn restart(&self) {
        self.restart_after(|| ());
    }

    /// Copies the server's disk while it is stopped. See [`restart`](Self::restart).
    pub(crate) fn take_snapshot(&self) {
        self.restart_after(|| {
            run(self.folder.command("cp").args(["-Rp", "data", "snapshot"]), "");
        });
    }

    /// Returns to the [snapshot](Self::take_snapshot), which keeps the timeline.
    pub(crate) fn restore_snapshot(&self) {
        self.restart_after(|| {
            fs::remove_dir_all(self.folder.path("data")).unwrap();
            fs::rename(self.folder.path("snapshot"), self.folder.path("data")).unwrap();
        });
    }

    /// Like [`restart`](Self::restart), but calls this function in between.
    pub(crate) fn restart_after(&self, while_stopped: impl FnOnce()) {
        self.stop();
        while_stopped();
        *self.postgres.lock().unwrap() = postgres(&self.folder, "", self.port).spawn().unwrap();

        let began = Instant::now();
        while !accepts_connections(&self.folder, self.port) {
            assert!(began.elapsed() < PATIENCE, "the server did not restart");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub(crate) fn url(&self, user: &str) -> String {
        format!("postgres://{user}@127.0.0.1:{}/postgres?row=test", self.port)
    }

    /// Returns the URL of the server's Unix socket, which no other server can take over.
    pub(crate) fn socket_url(&self, user: &str) -> String {
        let host = self.folder.path("");
        format!(
            "postgres://{user}@/postgres?row=test&host={host}&port={}",
            self.port
        )
    }

    /// Starts PgBouncer in transaction mode, and returns the URL that leads through it.
    pub(crate) fn start_pgbouncer(&self, user: &str) -> String {
        self.start_pgbouncer_with(user, "pool_mode = transaction")
    }

    /// Like [`start_pgbouncer`](Self::start_pgbouncer), but with these settings for its pool.
    pub(crate) fn start_pgbouncer_with(&self, user: &str, pool: &str) -> String {
        fs::write(self.folder.path("users"), format!("\"{user}\" \"\"\n")).unwrap();
        let pgbouncer = |port| {
            let settings = format!(
                "[databases]\npostgres = host={} port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
                 listen_port = {port}\nunix_socket_dir =\n{pool}\nauth_type = trust\nauth_file = users\n",
                self.folder.path(""),
                self.port
            );
            fs::write(self.folder.path("pgbouncer.ini"), settings).unwrap();
            let mut command = self.folder.command("pgbouncer");
            command.arg("pgbouncer.ini");
            command
        };
        let (child, port) = launch(pgbouncer, |port| TcpStream::connect(("127.0.0.1", port)).is_ok());
        self.poolers.lock().unwrap().push(child);
        format!("postgres://{user}@127.0.0.1:{port}/postgres?row=test")
    }

    /// Changes a setting, and waits until new sessions have it.
    pub(crate) fn set(&self, name: &str, value: &str) {
        let socket = self.socket_url("admin");
        sql(
            &socket,
            &format!("alter system set {name} = '{value}';\nselect pg_reload_conf();"),
        );
        let began = Instant::now();
        while sql(&socket, &format!("show {name}")) != value {
            assert!(began.elapsed() < PATIENCE, "{name} does not change");
        }
    }

    /// Makes all commits wait for a synchronous standby that does not exist.
    pub(crate) fn lose_standby(&self) {
        self.set("synchronous_standby_names", "standby");
        // The setting takes effect when the checkpointer has read it, which it does before a checkpoint.
        sql(&self.url("admin"), "checkpoint");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let postgres = self.postgres.get_mut().unwrap();
        for child in self.poolers.get_mut().unwrap().iter_mut().chain([postgres]) {
            // The id of a server that was stopped may belong to another process by now.
            if matches!(child.try_wait(), Ok(Some(_))) {
                continue;
            }

            // SIGQUIT ends both servers at once. But an older PgBouncer ignores it in a background job of a shell.
            for signal in [Signal::SIGQUIT, Signal::SIGTERM] {
                let _ = kill(Pid::from_raw(child.id().cast_signed()), signal);
            }
            let _ = child.wait();
        }
    }
}
