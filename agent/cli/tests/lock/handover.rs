//! Two commands never run under one lock, whatever ends the first one.

use crate::agent::{Agent, Folder, TIMEOUT, quorate, send_signal, wait_until};
use crate::connection::hold;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const TTL: Duration = Duration::from_secs(6);

/// Ignores SIGTERM, and has a child that writes the time every 10 ms and ignores SIGTERM too. The first line of the
/// file is the process group. After SIGUSR1 and SIGUSR2, it closes one or both directions of the sockets that it has.
const SCRIPT: &str = r#"
trap '' TERM
shut_down() { python3 -c "
import os, socket
for fd in range(3, 64):
    if os.path.exists(f'/dev/fd/{fd}') and os.stat(fd).st_mode >> 12 == 12:
        socket.socket(fileno=fd).shutdown(socket.$1)
        open('$0.shut', 'w')"; }
trap 'shut_down SHUT_WR' USR1
trap 'shut_down SHUT_RDWR' USR2
echo $$ >> "$0"
(exec 9<> <(:); while :; do echo "$EPOCHREALTIME" >> "$0"; read -rt 0.01 -u 9; done) &
while :; do wait; done
"#;

/// Three agents, each of them a voter.
pub(crate) struct Cluster {
    pub(crate) agents: [Agent; 3],
    pub(crate) folder: Folder,
    token: String,
}

impl Cluster {
    /// Starts the agents with these commands, which add a subcommand. The node of each one binds to its address.
    fn start(command: impl Fn() -> Command, hosts: [&str; 3]) -> Self {
        let folder = Folder::new();
        Self {
            agents: Self::start_agents(&folder, command, hosts),
            folder,
            token: "5a".repeat(32),
        }
    }

    fn start_agents(folder: &Folder, command: impl Fn() -> Command, hosts: [&str; 3]) -> [Agent; 3] {
        let [key, token] = ["key", "token"].map(|name| {
            let path = folder.path(name);
            fs::write(&path, "5a".repeat(32)).expect("a file");
            path.to_str().expect("UTF-8").to_owned()
        });

        let start = |i: usize, seeds: &[&str]| {
            let bind = format!("{}:0", hosts[i]);
            let mut args = vec![
                "--eligible",
                "--cluster-size",
                "3",
                "--key-file",
                &key,
                "--bind",
                &bind,
            ];
            args.extend(["--http", "127.0.0.1:0", "--http-token-file", &token]);
            args.extend(seeds);

            let mut command = command();
            // New agents wait for the longest lease.
            command.env("QUORATE_MAX_TTL", "15s");
            Agent::start_with(command, folder.path(&format!("{i}.sock")), &args)
        };

        let first = start(0, &[]);
        let seed = first.addr_after("node at ");
        let agents = [first, start(1, &["--seed", &seed]), start(2, &["--seed", &seed])];
        agents.iter().for_each(Agent::wait_until_ready);
        agents
    }

    pub(crate) fn on_loopback() -> Self {
        Self::start(quorate, ["127.0.0.1"; 3])
    }
}

/// The last write under the first lock, and the first one under the next, in microseconds.
type Writes = (u64, u64);

fn micros(time: &str) -> u64 {
    let digits: String = time.chars().filter(char::is_ascii_digit).collect();
    digits.parse().expect("a time")
}

fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(now.as_micros()).expect("before the year 586,000")
}

/// Starts a command at the second agent that waits for the lock and then writes the time.
fn start_next(cluster: &Cluster, file: &Path) -> Child {
    let script = r#"echo "$EPOCHREALTIME" > "$0""#;
    let file = file.to_str().expect("UTF-8");
    let next = cluster.agents[1]
        .lock(&["k", "--", "bash", "-c", script, file])
        .stderr(Stdio::null())
        .spawn();
    wait_until("the next command waits", || {
        cluster.agents[1].count("k", "waiters") == 1
    });
    next.expect("a command")
}

fn wait_for(mut child: Child) {
    let start = Instant::now();
    while child.try_wait().expect("a child").is_none() {
        assert!(start.elapsed() < TIMEOUT, "the next command never got the lock");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Runs a command under the lock at the first agent, and another one at the second. `end` ends the first one.
fn hand_over(cluster: &mut Cluster, end: impl FnOnce(&mut Cluster, &Child, &str)) -> Writes {
    let [old, new] = ["old", "new"].map(|name| cluster.folder.path(name));
    let file = old.to_str().expect("UTF-8");
    let ttl = format!("{}s", TTL.as_secs());
    let args = [
        "--ttl",
        &ttl,
        "--kill-after",
        "1s",
        "k",
        "--",
        "bash",
        "-c",
        SCRIPT,
        file,
    ];

    let mut first = cluster.agents[0]
        .lock(&args)
        .stderr(Stdio::null())
        .spawn()
        .expect("a command");
    let lines = || fs::read_to_string(&old).unwrap_or_default();
    wait_until("the first command writes", || lines().lines().count() > 10);

    let next = start_next(cluster, &new);
    let group = lines().lines().next().expect("it has written").to_owned();
    assert!(
        !new.exists(),
        "the first command has lost its lock before the fault"
    );

    end(cluster, &first, &group);
    wait_for(next);

    // Anything that still runs would write in this time.
    thread::sleep(Duration::from_millis(200));
    first.wait().expect("it has ended");

    let last = lines().lines().last().map(micros).expect("it has written");
    (last, micros(&fs::read_to_string(&new).expect("it has written")))
}

/// The command calls `shutdown` on the connection that it has inherited, and works for longer than a lease.
fn shut_down_inherited(signal: &str) -> Writes {
    hand_over(&mut Cluster::on_loopback(), |cluster, _, group| {
        send_signal(signal, group.to_owned());
        wait_until("the shutdown", || cluster.folder.path("old.shut").exists());
        thread::sleep(TTL);
        revoke(&cluster.agents[1]);
    })
}

/// A client on the Unix socket that closes its sending side, and works for longer than a lease.
fn half_close(cluster: &Cluster) -> Writes {
    let file = cluster.folder.path("new");
    let (stream, _) = hold(&cluster.agents[0], "k", TTL);
    let next = start_next(cluster, &file);
    stream.shutdown(Shutdown::Write).expect("a socket");
    thread::sleep(TTL);
    let last = now();
    drop(stream);
    wait_for(next);
    (last, micros(&fs::read_to_string(&file).expect("it has written")))
}

/// A client over TCP that writes as long as its lease lasts, because it does not notice the end of its connection.
fn reset_connection(cluster: &Cluster) -> Writes {
    let file = cluster.folder.path("new");
    let addr = cluster.agents[0].addr_after("http://");
    let mut stream = TcpStream::connect(addr).expect("the agent listens");
    let token = &cluster.token;
    let start = Instant::now();
    let body = format!(r#"{{"now_ms":0,"ttl_ms":{}}}"#, TTL.as_millis());

    let length = body.len();
    write!(
        stream,
        "POST /v1/locks/k HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("a request");

    let mut lines = BufReader::new(&stream).lines().map(|line| line.expect("a line"));
    let granted = lines
        .find(|line| line.contains("granted"))
        .expect("a line for the grant");
    let granted: serde_json::Value = serde_json::from_str(&granted).expect("JSON");
    let deadline = start + Duration::from_millis(granted["deadline_ms"].as_u64().expect("a deadline"));

    let next = start_next(cluster, &file);
    socket2::SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .expect("a TCP socket");
    drop(stream);

    let mut last = 0;
    while Instant::now() < deadline {
        last = now();
        thread::sleep(Duration::from_millis(10));
    }

    wait_for(next);
    (last, micros(&fs::read_to_string(&file).expect("it has written")))
}

/// A network of its own, in which a node can be cut off.
struct Network(Child);

impl Network {
    /// Returns `None` where the system does not permit it, unless this variable says that it does.
    fn new() -> Option<Self> {
        let script = "ip link set lo up && for i in 1 2 3; do ip address add 10.7.0.$i/32 dev lo; done && \
                      echo up && exec sleep 1000";
        let mut unshare = Command::new("unshare");
        unshare
            .args(["--map-root-user", "--net", "sh", "-c", script])
            .stdout(Stdio::piped());
        let mut child = unshare.spawn().ok()?;
        let mut line = String::new();
        let mut output = BufReader::new(child.stdout.take().expect("piped"));
        output.read_line(&mut line).expect("UTF-8");
        let network = Self(child);
        let is_required = std::env::var_os("QUORATE_TEST_NETWORKS").is_some();
        assert!(
            line == "up\n" || !is_required,
            "no network namespace, although QUORATE_TEST_NETWORKS is set"
        );
        (line == "up\n").then_some(network)
    }

    /// Returns a command that runs a program in this network.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--net", "--preserve-credentials", "--target"]);
        command
            .arg(self.0.id().to_string())
            .arg(program)
            .stdin(Stdio::null());
        command
    }

    fn cut_off(&self, host: &str) {
        let status = self
            .command("ip")
            .args(["address", "delete", host, "dev", "lo"])
            .status();
        assert!(status.expect("ip").success());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn cut_off() -> Option<Writes> {
    let Some(network) = Network::new() else {
        eprintln!("skipped: the system permits no network namespace, or `ip` of iproute2 is not installed");
        return None;
    };
    let start = || network.command(env!("CARGO_BIN_EXE_quorate"));
    let mut cluster = Cluster::start(start, ["10.7.0.1", "10.7.0.2", "10.7.0.3"]);
    let cut = |_: &mut Cluster, _: &Child, _: &str| network.cut_off("10.7.0.1/32");
    Some(hand_over(&mut cluster, cut))
}

pub(crate) fn revoke(agent: &Agent) {
    let info = agent.request("GET", "/v1/locks/k", "");
    let token = info
        .split("\"token\":\"")
        .nth(1)
        .and_then(|rest| rest.split('"').next());
    let path = format!("/v1/locks/k?token={}", token.expect("a holder has a token"));
    assert!(agent.request("DELETE", &path, "").starts_with("HTTP/1.1 200"));
}

#[test]
fn next_command_never_overlaps_the_one_before() {
    type Case = fn() -> Writes;
    let cases: [(&str, Case); 12] = [
        ("the agent is killed", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, _, _| {
                cluster.agents[0].signal("KILL")
            })
        }),
        ("the agent is stopped for two leases", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, _, _| {
                cluster.agents[0].signal("STOP");
                thread::sleep(TTL * 2);
                cluster.agents[0].signal("CONT");
            })
        }),
        ("the agent ends with SIGTERM", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, _, _| {
                cluster.agents[0].signal("TERM")
            })
        }),
        ("the lock is revoked", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, _, _| {
                revoke(&cluster.agents[1])
            })
        }),
        ("`quorate lock` is killed", || {
            hand_over(&mut Cluster::on_loopback(), |_, first, _| {
                send_signal("KILL", first.id().to_string())
            })
        }),
        ("`quorate lock` and its agent are killed", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, first, _| {
                cluster.agents[0].signal("KILL");
                send_signal("KILL", first.id().to_string());
            })
        }),
        ("`quorate lock` is paused, lock revoked", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, first, _| {
                send_signal("STOP", first.id().to_string());
                revoke(&cluster.agents[1]);
                wait_until("the next command runs", || cluster.folder.path("new").exists());
                thread::sleep(Duration::from_millis(200));
                send_signal("CONT", first.id().to_string());
            })
        }),
        ("all agents are killed and started again", || {
            hand_over(&mut Cluster::on_loopback(), |cluster, _, _| {
                for agent in &mut cluster.agents {
                    agent.child.kill().expect("it runs");
                    agent.child.wait().expect("it ends");
                }
                cluster.agents = Cluster::start_agents(&cluster.folder, quorate, ["127.0.0.1"; 3]);
            })
        }),
        ("the command half-closes its socket", || {
            shut_down_inherited("USR1")
        }),
        ("the command shuts its socket down", || {
            shut_down_inherited("USR2")
        }),
        ("a client half-closes its socket", || {
            half_close(&Cluster::on_loopback())
        }),
        ("the connection of a TCP client is reset", || {
            reset_connection(&Cluster::on_loopback())
        }),
    ];

    let cut_off = thread::spawn(cut_off);
    let runs = cases.map(|(cause, run)| (cause, thread::spawn(run)));
    let rows = runs.map(|(cause, run)| (cause, run.join().unwrap_or_else(|_| panic!("{cause}"))));
    let mut rows = Vec::from(rows);
    let cut_off = cut_off.join().expect("the agent is cut off");
    rows.extend(cut_off.map(|writes| ("the agent is cut off from the others", writes)));

    let start = rows.iter().map(|(_, (last, _))| *last).min().unwrap_or(0);
    println!(
        "{:<40} {:>12} {:>12} {:>10}",
        "", "last write", "next write", "gap"
    );
    for (cause, (last, next)) in rows {
        let at = |time: u64| time.saturating_sub(start) / 1000;
        println!(
            "{cause:<40} {:>9} ms {:>9} ms {:>7} ms",
            at(last),
            at(next),
            (next.saturating_sub(last)) / 1000
        );
        assert!(next > last, "{cause}: two commands have run under one lock");
    }
}
