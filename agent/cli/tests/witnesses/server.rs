//! A Postgres for one test, which may change the settings of the whole server.

use crate::{PATIENCE, run, sql, variable};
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
    processes: Mutex<Vec<Child>>,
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

impl Server {
    pub(crate) fn start(settings: &[&str]) -> Self {
        let folder = Folder::new();
        run(
            folder
                .command("initdb")
                .args(["--username=admin", "--no-sync", "data"]),
            "",
        );

        let postgres = |port: u16| {
            let mut command = folder.command("postgres");
            command.args([
                "-D",
                "data",
                "-h",
                "127.0.0.1",
                "-k",
                &folder.path(""),
                "-p",
                &port.to_string(),
            ]);
            command.arg("--shared_buffers=8MB");
            command.args(settings.iter().map(|setting| format!("--{setting}")));
            command
        };
        let answers = |port: u16| {
            let mut command = folder.command("pg_isready");
            command.args([
                "--quiet",
                "--username=admin",
                "--host",
                &folder.path(""),
                "--port",
                &port.to_string(),
            ]);
            command.status().unwrap().success()
        };

        let (child, port) = launch(postgres, answers);
        let processes = Mutex::new(vec![child]);
        let server = Self {
            port,
            processes,
            folder,
        };

        sql(
            &server.url("admin"),
            "create role app login; grant create on database postgres to app",
        );
        server
    }

    pub(crate) fn url(&self, user: &str) -> String {
        format!("postgres://{user}@127.0.0.1:{}/postgres?row=test", self.port)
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
                "[databases]\npostgres = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
                 listen_port = {port}\nunix_socket_dir =\n{pool}\nauth_type = trust\nauth_file = users\n",
                self.port
            );
            fs::write(self.folder.path("pgbouncer.ini"), settings).unwrap();
            let mut command = self.folder.command("pgbouncer");
            command.arg("pgbouncer.ini");
            command
        };
        let (child, port) = launch(pgbouncer, |port| TcpStream::connect(("127.0.0.1", port)).is_ok());
        self.processes.lock().unwrap().push(child);
        format!("postgres://{user}@127.0.0.1:{port}/postgres?row=test")
    }

    /// Changes a setting, and waits until new sessions have it.
    pub(crate) fn set(&self, name: &str, value: &str) {
        let socket = format!(
            "postgres://admin@/postgres?host={}&port={}",
            self.folder.path(""),
            self.port
        );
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
        for mut child in self.processes.get_mut().unwrap().drain(..) {
            // SIGQUIT ends both servers at once. But an older PgBouncer ignores it in a background job of a shell.
            for signal in [Signal::SIGQUIT, Signal::SIGTERM] {
                let _ = kill(Pid::from_raw(child.id().cast_signed()), signal);
            }
            let _ = child.wait();
        }
    }
}
