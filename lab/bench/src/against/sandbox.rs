//! A directory and a process group for servers. Both are cleaned up when this process exits, even on
//! `SIGKILL`.

use anyhow::Context as _;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TMPFS: &str = "/dev/shm";
/// The minimum free space per node. Containers often have a 64 MiB tmpfs, which a single etcd log fills.
const BYTES_PER_NODE: u64 = 512 << 20;

/// Waits for EOF on stdin, then kills a process group and removes a directory. A dying server can still
/// create files there.
const CLEANER: &str = r#"
    trap '' HUP INT TERM
    read -r line
    kill -s KILL -- "-$1"
    command -p rm -rf -- "$2" || { command -p sleep 1; command -p rm -rf -- "$2"; }
"#;

pub(crate) struct Sandbox {
    pub(super) folder: PathBuf,
    pub(super) in_memory: bool,
    /// An idle process that keeps the process group's ID from being reused.
    group_leader: Child,
    cleaner: Child,
}

impl Sandbox {
    pub(crate) fn create(nodes: u8) -> anyhow::Result<Self> {
        let free = rustix::fs::statvfs(TMPFS).map_or(0, |fs| fs.f_bavail.saturating_mul(fs.f_frsize));
        Self::new(free >= BYTES_PER_NODE * u64::from(nodes))
    }

    /// Creates a sandbox in the temporary directory, for a server whose fsync is part of the measurement.
    pub(crate) fn on_disk() -> anyhow::Result<Self> {
        Self::new(false)
    }

    /// Returns the median time to overwrite and sync a page, as a database does for its log.
    pub(crate) fn time_of_fsync(&self) -> io::Result<Duration> {
        let file = File::create(self.folder.join("fsync"))?;
        let mut times = Vec::new();
        for round in 0..101 {
            let began = Instant::now();
            file.write_all_at(&[round; 8192], 0)?;
            file.sync_data()?;
            times.push(began.elapsed());
        }

        times.sort_unstable();
        Ok(times[times.len() / 2])
    }

    fn new(in_memory: bool) -> anyhow::Result<Self> {
        let parent = if in_memory {
            PathBuf::from(TMPFS)
        } else {
            std::path::absolute(std::env::temp_dir())?
        };
        let folder = parent.join(format!("quorate-bench-{:016x}", getrandom::u64()?));

        let group_leader = shell("read -r line").spawn().context("failed to start /bin/sh")?;
        let cleaner = shell(CLEANER)
            .arg(group_leader.id().to_string())
            .arg(&folder)
            .spawn()?;
        let sandbox = Self {
            folder,
            in_memory,
            group_leader,
            cleaner,
        };

        DirBuilder::new()
            .mode(0o700)
            .create(&sandbox.folder)
            .with_context(|| format!("failed to create {}", sandbox.folder.display()))?;
        Ok(sandbox)
    }

    pub(super) fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        command
            .process_group(self.group_leader.id().cast_signed())
            .spawn()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // `wait` closes stdin first. An error means that the process has already exited.
        let _ = self.cleaner.wait();
        let _ = self.group_leader.wait();
    }
}

/// Returns a shell in its own process group, which Ctrl-C does not reach.
fn shell(script: &str) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script, "quorate-bench"]).process_group(0);
    shell
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    shell
}
