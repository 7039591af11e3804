//! `quorate lock` ends its command after the loss of the lock, also under bad conditions.

use crate::agent::{Agent, Folder, wait_until};
use std::cell::RefCell;
use std::fs;
use std::process::{Child, Stdio};

/// Ignores SIGTERM, writes its process id, and outlasts the timeout of a test.
const WORK: &str = "trap '' TERM; echo $$ > tmp; mv tmp pid; exec sleep 100";

/// Runs a script that starts `sh work`, and checks that the work ends when `fault` takes the lock away.
fn assert_work_ends(options: &[&str], script: &str, fault: impl FnOnce(&Agent, &mut Child)) -> Folder {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    fs::write(folder.path("work"), WORK).expect("a file");
    let mut command = agent.lock(options);
    command.args(["--ttl", "6s", "--kill-after", "1s", "k", "--", "sh", "-c", script]);
    command.current_dir(&folder.0).stderr(Stdio::piped());
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let holder = RefCell::new(command.spawn().expect("a holder"));
    wait_until("the work runs", || folder.path("pid").exists());
    fault(&agent, &mut holder.borrow_mut());
    let status = || holder.borrow_mut().try_wait().expect("a child");
    wait_until("the holder ends", || status().is_some());
    assert_eq!(status().and_then(|status| status.code()), Some(75));
    let pid = fs::read_to_string(folder.path("pid")).expect("written");
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().expect("a number"));
    assert!(nix::sys::signal::kill(pid, None).is_err(), "the work still runs");
    folder
}

#[test]
fn work_ends_when_stderr_is_closed() {
    assert_work_ends(&[], "sh work", |agent, holder| {
        drop(holder.stderr.take());
        agent.signal("INT");
    });
}

#[test]
#[cfg(target_os = "linux")]
fn work_ends_when_in_another_process_group() {
    assert_work_ends(&[], "timeout 100 sh work; true", |agent, _| agent.signal("INT"));
}

#[test]
#[cfg(target_os = "linux")]
fn work_ends_when_in_another_session() {
    for script in ["setsid --wait sh work; true", "setsid --fork sh work; sleep 100"] {
        assert_work_ends(&[], script, |agent, _| crate::handover::revoke(agent));
    }
}

#[test]
fn work_ends_when_its_parent_is_paused() {
    assert_work_ends(&[], "sh work & kill -STOP $$; wait", |agent, _| {
        agent.signal("INT")
    });
}

#[test]
fn on_lost_kill_sends_no_sigterm() {
    let script = "trap 'touch term' TERM; sh work & wait";
    let folder = assert_work_ends(&["--on-lost", "kill"], script, |agent, _| agent.signal("INT"));
    assert!(!folder.path("term").exists());
}

#[test]
fn holder_ends_when_agent_stays_paused() {
    assert_work_ends(&[], "sh work", |agent, _| agent.signal("STOP"));
}
