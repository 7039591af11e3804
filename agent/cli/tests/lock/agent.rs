//! Agents that tests start, and requests to them.

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTSTP};
use signal_hook::flag;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

/// Longer than any step of a test takes on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A folder for one test. It is removed at the end.
#[derive(Debug)]
pub(crate) struct Folder(pub(crate) PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        // Paths of sockets have at most 107 bytes, so this is not a folder of the build.
        let path = std::env::temp_dir().join(format!("quorate-test-{}-{count}", std::process::id()));
        fs::create_dir(&path).expect("a new folder");
        Self(path)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Gives all children the default actions for the signals of a terminal. This process ignores them if a script has
/// started it in the background, and `quorate lock` passes that on to its command.
fn restore_signals() {
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTSTP] {
        // A handler ends at `exec`. Until then, this one takes the default action.
        flag::register_conditional_default(signal, Arc::new(AtomicBool::new(true))).expect("a handler");
    }
}

pub(crate) fn quorate() -> Command {
    static RESTORED: Once = Once::new();
    RESTORED.call_once(restore_signals);
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.stdin(Stdio::null());
    command
}

/// A running agent. It is killed when this value is dropped.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) child: Child,
    pub(crate) socket: PathBuf,
    /// The lines that the agent has printed.
    lines: Arc<Mutex<Vec<String>>>,
}

impl Agent {
    pub(crate) fn start(socket: PathBuf, args: &[&str]) -> Self {
        Self::start_with(quorate(), socket, args)
    }

    /// Starts an agent with a prepared command.
    pub(crate) fn start_with(mut command: Command, socket: PathBuf, args: &[&str]) -> Self {
        command.arg("agent").arg("--socket").arg(&socket).args(args);
        let mut child = command.stderr(Stdio::piped()).spawn().expect("an agent");
        let output = BufReader::new(child.stderr.take().expect("piped")).lines();
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let copy = Arc::clone(&lines);
        thread::spawn(move || {
            for line in output.map_while(Result::ok) {
                copy.lock().expect("no panic").push(line);
            }
        });
        Self { child, socket, lines }
    }

    /// Returns the address that the agent has printed after this text.
    pub(crate) fn addr_after(&self, text: &str) -> String {
        let find = || {
            let lines = self.lines.lock().expect("no panic");
            let rest = lines.iter().find_map(|line| line.split(text).nth(1));
            rest.map(|rest| {
                rest.trim_end_matches('/')
                    .split(',')
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            })
        };
        wait_until(text, || find().is_some());
        find().expect("found before")
    }

    pub(crate) fn has_printed(&self, text: &str) -> bool {
        let lines = self.lines.lock().expect("no panic");
        lines.iter().any(|line| line.contains(text))
    }

    pub(crate) fn dev(folder: &Folder) -> Self {
        let agent = Self::start(folder.path("agent.sock"), &["--dev"]);
        agent.wait_until_ready();
        agent
    }

    pub(crate) fn wait_until_ready(&self) {
        // The agent prints this when its socket exists.
        self.addr_after("node at ");
        wait_until("the agent is ready", || {
            self.request("GET", "/readyz", "").starts_with("HTTP/1.1 200")
        });
    }

    pub(crate) fn lock(&self, args: &[&str]) -> Command {
        let mut command = quorate();
        command.arg("lock").arg("--socket").arg(&self.socket).args(args);
        command
    }

    /// Sends a request and returns the whole response.
    pub(crate) fn request(&self, method: &str, path: &str, body: &str) -> String {
        request(&self.socket, method, path, body)
    }

    /// Returns the number of holders of a lock, or of waiters.
    pub(crate) fn count(&self, key: &str, rows: &str) -> usize {
        let response = self.request("GET", &format!("/v1/locks/{key}"), "");
        let body = response.split("\r\n\r\n").nth(1).unwrap_or_default();
        let info: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        info[rows].as_array().map_or(0, Vec::len)
    }

    pub(crate) fn signal(&self, signal: &str) {
        send_signal(signal, self.child.id().to_string());
    }
}

/// Sends a signal to a process, or to a process group if the id is negative.
pub(crate) fn send_signal(signal: &str, id: String) {
    let status = Command::new("kill").args(["-s", signal, "--", &id]).status();
    assert!(status.expect("kill").success(), "kill -s {signal} {id}");
}

pub(crate) fn request(socket: &Path, method: &str, path: &str, body: &str) -> String {
    let mut stream = UnixStream::connect(socket).expect("the agent listens");
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("a request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) fn wait_until(what: &str, check: impl Fn() -> bool) {
    let start = Instant::now();
    while !check() {
        assert!(start.elapsed() < TIMEOUT, "timeout: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}
