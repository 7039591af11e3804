//! Nodes in child processes, which are stopped and killed with Unix signals.

use crate::suite::{SCENARIO, test_command};
use crate::{Runtime, config, start, wait_until};
use core::time::Duration;
use quorate::ClusterEvent;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};

scenarios! {
    on [tokio, smol, async_std]:
    child,
    resumed_process_reports_no_failure,
    killed_process_can_be_replaced,
}

/// Environment variables that tell a child process its seed and which scenario's key to use.
const SEED_ENV: &str = "QUORATE_TEST_CHILD_SEED";
const SCENARIO_ENV: &str = "QUORATE_TEST_CHILD_SCENARIO";

/// The child process: a node that prints its membership events until it is killed. Does nothing in a normal test run.
async fn child(rt: Runtime) {
    let Ok(seed) = std::env::var(SEED_ENV) else { return };

    let scenario = std::env::var(SCENARIO_ENV).expect("both variables are set");
    SCENARIO.set(scenario.parse().expect("a number"));

    // The child is stopped for longer than this. The timeout is long because the parent may stall too, and
    // must not be declared failed.
    let timeout = Duration::from_secs(6);
    let node = start(
        rt,
        config()
            .tune(|tuning| tuning.heartbeat_timeout(timeout))
            .seed(seed),
    )
    .await;

    let mut events = node.events();
    println!("CHILD started {}", node.id());
    while let Some(event) = events.next().await {
        match event {
            ClusterEvent::MemberJoined(member) => println!("CHILD joined {}", member.id),
            ClusterEvent::MemberLeft { member, reason, .. } => {
                println!("CHILD left {} {reason:?}", member.id)
            }
            _ => {}
        }
    }
}

/// A child process, which is killed on drop.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Re-executes this test binary to run only the `child` scenario.
    fn start(rt: Runtime, seed: &str) -> Self {
        let mut child = test_command("os::children::child", rt)
            .env(SEED_ENV, seed)
            .env(SCENARIO_ENV, SCENARIO.get().to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a child");

        let output = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = sync_channel(1024);
        std::thread::spawn(move || {
            let found = |line: String| line.find("CHILD ").map(|at| line[at + 6..].to_owned());
            for line in output.lines().map_while(Result::ok).filter_map(found) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });

        Self { child, lines }
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("the child is alive");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A process that resumes after being stopped for about 10 s rejoins, and doesn't report any member as
/// failed.
async fn resumed_process_reports_no_failure(rt: Runtime) {
    let nodes = crate::cluster(rt, 3, config).await;
    let process = Process::start(rt, &nodes[0].local_addr().to_string());

    wait_until(rt, "the child", || {
        nodes.iter().all(|node| node.members().len() == 3)
    })
    .await;
    let mut joined = BTreeSet::new();
    wait_until(rt, "the child lists all members", || {
        let lines = process.lines.try_iter();
        joined.extend(lines.filter(|line| line.starts_with("joined")));
        joined.len() == 3
    })
    .await;

    process.signal(Signal::STOP);
    wait_until(rt, "the silence is noticed", || {
        nodes.iter().all(|node| node.members().len() == 2)
    })
    .await;

    rt.sleep(Duration::from_secs(5)).await;
    process.signal(Signal::CONT);
    wait_until(rt, "the child's return", || {
        nodes.iter().all(|node| node.members().len() == 3)
    })
    .await;

    rt.sleep(Duration::from_secs(4)).await;
    let after: Vec<String> = process.lines.try_iter().collect();
    assert!(
        !after.iter().any(|line| line.starts_with("left")),
        "the stopped process reported that other members left: {after:?}"
    );

    crate::shutdown(rt, nodes).await;
}

/// All nodes detect that a process was killed, and accept its successor.
async fn killed_process_can_be_replaced(rt: Runtime) {
    let nodes = crate::cluster(rt, 2, config).await;
    for _ in 0..2 {
        let process = Process::start(rt, &nodes[0].local_addr().to_string());
        wait_until(rt, "the child", || {
            nodes.iter().all(|node| node.members().len() == 2)
        })
        .await;
        drop(process);
        wait_until(rt, "the failure of the process", || {
            nodes.iter().all(|node| node.members().len() == 1)
        })
        .await;
    }
    crate::shutdown(rt, nodes).await;
}
