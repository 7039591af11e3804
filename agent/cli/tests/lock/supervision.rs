//! The watchdog, the remaining processes of a command, and `quorate lock` as the first process of a container.

use crate::agent::{Agent, Folder, send_signal, wait_until};
use crate::connection::hold;
use crate::handover::revoke;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

/// Notes SIGTERM and continues, writes its process id, and outlasts the timeout of a test. It counts its steps before
/// it writes the id, because a signal would also end `seq`.
const WORK: &str = "trap 'touch term' TERM; steps=$(seq 1000); echo $$ > tmp; mv tmp pid; \
    for i in $steps; do sleep 0.1; done";

/// A script that runs `sh work` under the lock `k`.
struct Run {
    wrapper: Child,
    agent: Agent,
    folder: Folder,
}

impl Run {
    fn start(script: &str) -> Self {
        Self::start_with(|agent| agent.lock(&["--ttl", "6s", "k", "--", "sh", "-c", script]))
    }

    /// Starts a script where a file of an unrelated process in `/proc` is a pipe, so that each search waits.
    /// Returns `None` if the system does not permit that.
    fn start_with_slow_proc(ttl: &str, script: &str) -> Option<Self> {
        let unshare = ["--map-root-user", "--mount"];
        let file = format!("/proc/{}/stat", std::process::id());
        let mount = ["mount", "--bind", "/dev/null", &file];
        let status = Command::new("unshare").args(unshare).args(mount).status();
        if !status.is_ok_and(|status| status.success()) {
            let is_required = std::env::var_os("QUORATE_TEST_NETWORKS").is_some();
            assert!(
                !is_required,
                "no namespace, although QUORATE_TEST_NETWORKS is set"
            );
            eprintln!("skipped: the system permits no namespace for mounts");
            return None;
        }
        let script = format!("mkfifo pipe && mount --bind pipe {file} || exit; {script}");
        Some(Self::start_with(|agent| {
            let lock = agent.lock(&["--ttl", ttl, "--kill-after", "3s", "k", "--", "sh", "-c", &script]);
            let mut command = Command::new("unshare");
            command
                .args(unshare)
                .arg(lock.get_program())
                .args(lock.get_args());
            command
        }))
    }

    fn start_with(wrapper: impl FnOnce(&Agent) -> Command) -> Self {
        let folder = Folder::new();
        let agent = Agent::dev(&folder);
        fs::write(folder.path("work"), WORK).expect("a file");
        let late = "until [ -e orphaned ]; do sleep 0.02; done; . ./work";
        fs::write(folder.path("late"), late).expect("a file");
        let mut command = wrapper(&agent);
        // A wrapper that stops its own group must not stop the tests.
        command.current_dir(&folder.0).process_group(0);
        command.stderr(File::create(folder.path("stderr")).expect("a file"));
        let wrapper = command.spawn().expect("a holder");
        wait_until("the work runs", || folder.path("pid").exists());
        Self {
            wrapper,
            agent,
            folder,
        }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path(name))
            .expect("a file")
            .trim()
            .to_owned()
    }

    fn is_working(&self) -> bool {
        // A zombie has no folder.
        fs::read_link(format!("/proc/{}/cwd", self.read("pid"))).is_ok()
    }

    fn is_held(&self) -> bool {
        self.agent.count("k", "holders") == 1
    }

    fn signal(&self, signal: &str) {
        send_signal(signal, self.wrapper.id().to_string());
    }

    fn kill_watchdog(&self) {
        let find = || {
            children(self.wrapper.id())
                .into_iter()
                .find(|(_, name)| name == "quorate-watch")
        };
        wait_until("the watchdog runs", || find().is_some());
        send_signal("KILL", find().expect("found before").0);
    }

    /// Lets each slow read of `/proc` return, until the lock is free.
    fn unblock_proc(&self) {
        wait_until("the lock is free", || {
            let pipe = self.folder.path("pipe");
            File::options().read(true).write(true).open(pipe).expect("a pipe");
            !self.is_held()
        });
    }

    /// Checks that the work gets SIGTERM, and ends before the lock is free.
    fn assert_stopped(&self) {
        wait_until("the lock is free", || !self.is_held());
        assert!(!self.is_working(), "the work still runs");
        assert!(self.folder.path("term").exists(), "the work got no SIGTERM");
    }

    fn code(&mut self) -> Option<i32> {
        self.wrapper.wait().expect("it ends").code()
    }
}

/// Returns the ids and names of the children of a process.
fn children(parent: impl ToString) -> Vec<(String, String)> {
    let mut ps = Command::new("ps");
    let output = ps
        .args(["-o", "pid=,comm=", "--ppid", &parent.to_string()])
        .output();
    let output = String::from_utf8(output.expect("ps").stdout).expect("UTF-8");
    let rows = output.lines().filter_map(|line| line.trim().split_once(' '));
    rows.map(|(pid, name)| (pid.to_owned(), name.trim().to_owned()))
        .collect()
}

#[test]
fn work_is_stopped_when_wrapper_is_killed() {
    let scripts = [
        "sh work",
        "timeout 100 sh work; true",
        // An orphan in another group, whose start the wrapper has not seen.
        "(timeout 100 sh work &); sleep 100",
        // The same, but it has closed the connection.
        "python3 -c 'import subprocess; subprocess.Popen([\"timeout\", \"100\", \"sh\", \"late\"])'; touch orphaned; sleep 100",
        // A daemon must not keep the lock.
        "setsid sh -c 'while [ -e work ]; do sleep 0.1; done' & sh work",
    ];
    thread::scope(|scope| {
        for script in scripts {
            scope.spawn(move || {
                let mut run = Run::start(script);
                run.signal("KILL");
                assert_eq!(run.code(), None);
                run.assert_stopped();
                wait_until(script, || run.read("stderr").contains("was killed"));
            });
        }
    });
}

#[test]
fn work_gets_sigterm_when_search_takes_longer_than_kill_after() {
    // The work starts in a new group while the first search waits.
    let script = "touch pid; (timeout 100 sh work >/dev/null & sleep 4; touch waited) >pipe; sleep 100";
    let Some(mut run) = Run::start_with_slow_proc("30s", script) else {
        return;
    };
    run.signal("KILL");
    assert_eq!(run.code(), None);
    wait_until("the search has waited", || {
        run.folder.path("waited").exists() && !run.read("pid").is_empty()
    });
    run.unblock_proc();
    run.assert_stopped();
}

#[test]
fn work_is_killed_when_search_hangs() {
    for signal in ["KILL", "STOP"] {
        let Some(mut run) = Run::start_with_slow_proc("12s", "exec sh work") else {
            return;
        };
        // The wrapper names the group of the command to the watchdog before it forwards any signal.
        run.signal("TERM");
        wait_until("the signal is forwarded", || run.folder.path("term").exists());
        run.signal(signal);
        wait_until(signal, || !run.is_working());
        // The search could still find other work.
        assert!(run.is_held());
        run.unblock_proc();
        run.signal("KILL");
        assert_eq!(run.code(), None);
    }
}

#[test]
fn work_is_stopped_when_wrapper_stays_paused() {
    let mut run = Run::start("sh work");
    run.signal("STOP");
    run.assert_stopped();
    run.signal("CONT");
    assert_eq!(run.code(), Some(75));
}

#[test]
fn work_is_stopped_when_it_continues_without_its_suspended_wrapper() {
    // dash starts programs with `vfork`. If SIGTSTP stops the child before `exec`, dash itself never stops.
    // The default lease leaves 5 s between SIGTERM and SIGKILL, which the watchdog needs on a busy machine.
    let mut run = Run::start_with(|agent| agent.lock(&["k", "--", "sh", "-c", "exec bash work"]));
    run.signal("TSTP");
    let stat = format!("/proc/{}/stat", run.wrapper.id());
    wait_until("the wrapper is stopped", || {
        fs::read_to_string(&stat).is_ok_and(|stat| stat.contains(" T "))
    });
    send_signal("CONT", format!("-{}", run.read("pid")));
    run.assert_stopped();
    run.signal("CONT");
    assert_eq!(run.code(), Some(75));
}

#[test]
fn wrapper_still_supervises_when_watchdog_is_killed() {
    let mut run = Run::start("sh work");
    run.kill_watchdog();
    thread::sleep(Duration::from_secs(7));
    assert!(run.is_working() && !run.folder.path("term").exists());
    revoke(&run.agent);
    run.assert_stopped();
    assert_eq!(run.code(), Some(75));
}

#[test]
fn command_keeps_lock_when_wrapper_and_watchdog_are_killed() {
    let mut run = Run::start("exec sh work");
    run.kill_watchdog();
    run.signal("KILL");
    assert_eq!(run.code(), None);
    thread::sleep(Duration::from_secs(2));
    assert!(run.is_held() && run.is_working());
    send_signal("KILL", run.read("pid"));
    wait_until("the lock is free", || !run.is_held());
}

#[test]
fn remaining_process_is_reported_and_stopped_only_when_lock_is_lost() {
    let mut run = Run::start("sh work &");
    let name = format!("sh (pid {})", run.read("pid"));
    wait_until("the report", || run.read("stderr").contains(&name));
    assert!(run.is_held() && !run.folder.path("term").exists());
    revoke(&run.agent);
    run.assert_stopped();
    assert_eq!(run.code(), Some(75));
}

#[test]
fn signals_work_when_wrapper_is_first_process_of_container() {
    let unshare = || {
        let mut unshare = Command::new("env");
        unshare.args([
            "--default-signal",
            "unshare",
            "--map-root-user",
            "--pid",
            "--kill-child",
            "--mount-proc",
        ]);
        unshare.stdin(Stdio::null());
        unshare
    };
    if !unshare().arg("true").status().expect("env").success() {
        return eprintln!("skipped: the system permits no namespace for processes");
    }

    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    let start = || {
        let lock = agent.lock(&[
            "-q",
            "k",
            "--",
            "sh",
            "-c",
            "(true &); echo >started; exec sleep 100",
        ]);
        let mut unshare = unshare();
        unshare.arg(lock.get_program()).args(lock.get_args());
        unshare.current_dir(&folder.0).spawn().expect("a container")
    };
    let end = |mut container: Child, signal: &str| {
        send_signal(signal, children(container.id()).remove(0).0);
        container.wait().expect("it ends").code()
    };

    let (holder, _) = hold(&agent, "k", Duration::from_secs(15));
    let waiter = start();
    wait_until("it waits", || agent.count("k", "waiters") == 1);
    assert_eq!(end(waiter, "TERM"), Some(143));
    drop(holder);
    assert!(!folder.path("started").exists());

    let container = start();
    wait_until("the command runs", || folder.path("started").exists());
    let init = children(container.id()).remove(0).0;
    wait_until("the orphan is collected", || {
        let names: Vec<_> = children(&init).into_iter().map(|(_, name)| name).collect();
        names.len() == 2 && names.contains(&"sleep".to_owned())
    });
    assert_eq!(end(container, "INT"), Some(130));
}
