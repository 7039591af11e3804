//! The commands for operators, with agents.

use crate::agent::{Agent, Folder, TIMEOUT, quorate, wait_until};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs a command and returns its exit code and standard output.
fn run(command: &mut Command) -> (Option<i32>, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().expect("it runs");
    let text = String::from_utf8(stdout).expect("UTF-8");
    println!("{command:?}\n{text}{}", String::from_utf8_lossy(&stderr));
    (status.code(), text)
}

/// Returns a command that asks this agent.
fn ask(agent: &Agent, args: &[&str]) -> Command {
    let mut command = quorate();
    command.args(args).arg("--socket").arg(&agent.socket);
    command
}

/// Runs a command that must succeed, and returns its output.
fn output(agent: &Agent, args: &[&str]) -> String {
    let (code, text) = run(&mut ask(agent, args));
    assert_eq!(code, Some(0), "{args:?}");
    text
}

fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).expect(text)
}

/// A command without an end.
struct Stream {
    child: Child,
    lines: Receiver<String>,
}

impl Stream {
    fn new(agent: &Agent, args: &[&str]) -> Self {
        let mut child = ask(agent, args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it runs");
        if args[0] == "events" {
            // The command reports that it has subscribed.
            BufReader::new(child.stderr.as_mut().expect("piped"))
                .lines()
                .next();
        }
        let output = BufReader::new(child.stdout.take().expect("piped")).lines();
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            output
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    /// Returns the next line with this text.
    fn find(&self, text: &str) -> String {
        loop {
            let line = self.lines.recv_timeout(TIMEOUT).expect(text);
            if line.contains(text) {
                return line;
            }
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Takes a lock until the returned process ends.
fn hold(agent: &Agent, key: &str) -> Child {
    let mut command = agent.lock(&[key, "--", "sleep", "1000"]);
    let holder = command.stderr(Stdio::null()).spawn().expect("a holder");
    let path = key.replace(' ', "%20");
    wait_until("the lock is held", || agent.count(&path, "holders") == 1);
    holder
}

#[test]
fn state_of_node_is_shown() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);

    let status = output(&agent, &["status"]);
    assert!(
        status.contains("voters       1\n") && status.contains("coordinator"),
        "{status}"
    );
    assert_eq!(
        json(&output(&agent, &["status", "--json"]))["health"]["ready"],
        true
    );

    let members = output(&agent, &["members"]);
    assert!(
        members.starts_with("node ")
            && members.contains(&format!("  eligible  alive  {VERSION:7}  coordinator\n")),
        "{members}"
    );
    let members = json(&output(&agent, &["members", "--json"]));
    assert_eq!(
        (&members[0]["this"], members.as_array().map(Vec::len)),
        (&true.into(), Some(1))
    );

    let keys = output(&agent, &["keys"]);
    let key = json(&output(&agent, &["keys", "--json"]))["key_usage"][0]["key"].clone();
    assert!(
        keys.contains(&format!("{}  encrypts  0\n", key.as_str().expect("text"))),
        "{keys}"
    );
}

#[test]
fn locks_are_listed_watched_and_revoked() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    assert_eq!(output(&agent, &["locks"]), "no holders or waiters\n");

    let watch = Stream::new(&agent, &["locks", "watch", "jobs/a b"]);
    watch.find("free, 0 waiting");
    let mut holder = hold(&agent, "jobs/a b");
    watch.find("held by ");

    for args in [
        &["locks"][..],
        &["locks", "ls", "jobs/"],
        &["locks", "show", "jobs/a b"],
    ] {
        let text = output(&agent, args);
        assert!(
            text.contains("jobs/a b  held ")
                && text.contains(" exclusive ")
                && text.contains("command=sleep"),
            "{text}"
        );
    }
    assert_eq!(
        output(&agent, &["locks", "ls", "other"]),
        "no holders or waiters\n"
    );

    let row = json(&output(&agent, &["locks", "--json"]));
    let token = row["token"].as_str().expect("a token");
    assert_eq!(
        json(&output(&agent, &["locks", "show", "jobs/a b", "--json"]))["holders"][0]["token"],
        token
    );

    let (code, _) = run(&mut ask(&agent, &["locks", "revoke", "jobs/a b", "--token", "1"]));
    assert_eq!(code, Some(1), "another token");
    let text = output(&agent, &["locks", "revoke", "jobs/a b"]);
    assert!(
        text.starts_with("revoked \"jobs/a b\" from ") && text.contains(token),
        "{text}"
    );
    assert_eq!(
        holder.wait().expect("it ends").code(),
        Some(75),
        "the holder has lost the lock"
    );
    watch.find("free, 0 waiting");
    let (code, _) = run(&mut ask(&agent, &["locks", "revoke", "jobs/a b"]));
    assert_eq!(code, Some(1), "there is no holder");
}

/// Starts one of three voters. The others have its address as their seed.
fn voter(folder: &Folder, name: &str, seed: Option<&str>) -> Agent {
    let key = folder.path("key");
    if seed.is_none() {
        let (code, text) = run(quorate().arg("keygen").arg("-o").arg(&key));
        assert!(code == Some(0) && text.contains("wrote key "), "{text}");
    }
    // The address is a flag, and so comes before the one in the file.
    let config = folder.path(&format!("{name}.toml"));
    let settings = format!(
        "role = 'eligible'\ncluster_size = 3\nmax_ttl = '5s'\nname = '{name}'\nbind = '192.0.2.1:1'\nkey_file = '{}'\n",
        key.display()
    );
    fs::write(&config, settings).expect("a file");
    let mut args = vec![
        "--config",
        config.to_str().expect("UTF-8"),
        "--bind",
        "127.0.0.1:0",
    ];
    args.extend(seed.into_iter().flat_map(|seed| ["--seed", seed]));
    Agent::start(folder.path(&format!("{name}.sock")), &args)
}

#[test]
fn zones_are_shown_and_missing_zone_is_a_warning() {
    let folder = Folder::new();
    let start = |name: &str, zone: &str, seed: &[&str]| {
        let mut command = quorate();
        command
            .env("QUORATE_INSECURE", "true")
            .env("QUORATE_BEST_EFFORT_LOCKS", "true")
            .env("QUORATE_ZONE", zone);
        let args = [&["--bind", "127.0.0.1:0"], seed].concat();
        Agent::start_with(command, folder.path(name), &args)
    };
    let first = start("a.sock", "west", &[]);
    let second = start("b.sock", "", &["--seed", &first.addr_after("node at ")]);

    wait_until("the check reports the missing zone", || {
        let (code, text) = run(&mut ask(&second, &["check"]));
        code == Some(1) && text.contains("only some replicas have a zone")
    });
    let status = output(&first, &["status"]);
    assert!(status.contains("  1 in west, 1 without a zone\n"), "{status}");
    let members = output(&first, &["members"]);
    assert!(members.contains("  west  "), "{members}");

    let metrics = second.request("GET", "/metrics", "");
    assert!(metrics.contains("\nquorate_zone_risk 1\n"), "{metrics}");
}

#[test]
fn check_reports_each_severity() {
    let folder = Folder::new();

    let check = |agent: &Agent, expected: (i32, &str)| {
        wait_until(expected.1, || {
            let (code, text) = run(&mut ask(agent, &["check"]));
            assert_eq!(text.lines().count(), 1, "{text}");
            code == Some(expected.0) && text.starts_with(expected.1)
        });
    };

    let first = voter(&folder, "a", None);
    let seed = first.addr_after("node at ");
    check(&first, (2, "CRITICAL: "));

    let events = Stream::new(&first, &["events"]);
    let json_events = Stream::new(&first, &["events", "--json"]);
    let second = voter(&folder, "b", Some(&seed));
    events.find(" joined at ");
    assert!(json(&json_events.find("member_joined"))["time_ms"].is_u64());
    check(
        &first,
        (
            2,
            "CRITICAL: refusing to form a cluster: the seeds don't list all eligible nodes",
        ),
    );

    let third = voter(&folder, "c", Some(&seed));
    check(&first, (0, "OK: "));

    let members = output(&third, &["members"]);
    assert!(
        ["a", "b", "c"]
            .iter()
            .all(|name| members.contains(&format!("  {name}  "))),
        "{members}"
    );
    wait_until("each member shows its version", || {
        output(&third, &["members"])
            .matches(&format!("  {VERSION}  "))
            .count()
            == 3
    });

    // A stream that starts after the joins does not repeat them.
    json_events.find("member_joined");
    let later_events = Stream::new(&first, &["events", "--json"]);
    drop(second);
    loop {
        let event = later_events.find("member_");
        assert!(!event.contains("member_joined"), "{event}");
        if event.contains("member_left") {
            break;
        }
    }

    check(&first, (1, "WARNING: "));
    drop(third);
    check(&first, (2, "CRITICAL: "));

    let (code, text) = run(quorate().args(["check", "--socket"]).arg(folder.path("none")));
    assert!(
        code == Some(3) && text.starts_with("UNKNOWN: failed to connect to an agent"),
        "{text}"
    );
}

#[test]
fn doctor_warns_of_silent_seed() {
    let folder = Folder::new();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let silent = socket.local_addr().expect("it is bound").to_string();
    let first = start_agent(&folder, "a", &["--voters=a"]);
    let live = first.addr_after("node at ");
    let second = start_agent(&folder, "b", &["--voters=a", "--seed", &live, "--seed", &silent]);
    second.wait_until_ready();

    wait_until("only the silent seed is reported", || {
        let (_, text) = run(&mut ask(&second, &["doctor", "--bind", "127.0.0.1:0"]));
        let warnings: Vec<_> = text.lines().filter(|line| line.starts_with("warn")).collect();
        matches!(warnings[..], [line] if line.contains(&format!("{silent} does not answer")))
    });
}

#[test]
fn doctor_names_faults() {
    let folder = Folder::new();
    let [key, other] = ["key", "other"].map(|name| folder.path(name));
    for path in [&key, &other] {
        assert_eq!(run(quorate().arg("keygen").arg("-o").arg(path)).0, Some(0));
    }
    let none = folder.path("none");
    let doctor = |socket, args: &[&str]| run(quorate().args(["doctor", "--socket"]).arg(socket).args(args));

    let key = key.to_str().expect("UTF-8");
    let settings = [
        "--bind",
        "127.0.0.1:0",
        "--key-file",
        key,
        "--seed",
        "localhost:5000",
    ];
    let (code, text) = doctor(&none, &settings);
    assert!(
        code == Some(0) && text.contains("-   cluster   failed to connect to an agent"),
        "{text}"
    );
    assert!(
        text.contains("ok  seed      localhost:5000 has a route to "),
        "{text}"
    );

    let args = [&settings[..4], &["--eligible", "--cluster-size", "1"]].concat();
    let agent = Agent::start(folder.path("agent.sock"), &args);
    agent.wait_until_ready();
    let addr = agent.addr_after("node at ");
    wait_until("the agent is healthy", || {
        let (code, text) = doctor(&agent.socket, &["--bind", &addr, "--key-file", key]);
        code == Some(0)
            && text.contains(&format!("the agent is using UDP {addr}"))
            && text.contains("the cluster can grant locks; lock mode: cluster_size")
    });

    let (code, text) = doctor(&agent.socket, &["--key-file", other.to_str().expect("UTF-8")]);
    assert!(code == Some(1) && text.contains("send it SIGHUP"), "{text}");

    fs::set_permissions(key, fs::Permissions::from_mode(0o644)).expect("its owner");
    let args = [
        "--bind",
        &addr,
        "--key-file",
        key,
        "--cluster-size",
        "16",
        "--seed",
        "no.invalid",
    ];
    let (code, text) = doctor(&none, &args);
    assert_eq!(code, Some(1));
    for fault in [
        "cluster_size = 16",
        "chmod o=",
        "is in use by another process",
        "no.invalid: ",
    ] {
        assert!(
            text.lines()
                .any(|line| line.starts_with("error") && line.contains(fault)),
            "{fault}: {text}"
        );
    }

    let (code, text) = doctor(&none, &["--config", "/nowhere"]);
    assert!(
        code == Some(1) && text.contains("error  settings  --config /nowhere: "),
        "{text}"
    );
}

#[test]
fn unknown_key_is_reported() {
    let folder = Folder::new();
    let start = |name: &str, seed: &[&str]| {
        let key = folder.path(&format!("{name}.key"));
        assert_eq!(run(quorate().args(["keygen", "-o"]).arg(&key)).0, Some(0));
        let key = key.to_str().expect("UTF-8");
        let args = [
            &[
                "--voters",
                name,
                "--name",
                name,
                "--bind",
                "127.0.0.1:0",
                "--key-file",
                key,
            ],
            seed,
        ];
        Agent::start(folder.path(&format!("{name}.sock")), &args.concat())
    };

    let agent = start("agent", &[]);
    let stranger = start("stranger", &["--seed", &agent.addr_after("node at ")]);
    stranger.wait_until_ready();

    let key = json(&output(&stranger, &["keys", "--json"]))["key_usage"][0]["key"].clone();
    let line = format!(
        "{}  unknown, used by {}",
        key.as_str().expect("text"),
        stranger.addr_after("node at ")
    );
    wait_until("the key is listed", || output(&agent, &["keys"]).contains(&line));

    let (_, text) = run(&mut ask(&agent, &["check"]));
    assert!(
        !text.contains("unknown key"),
        "a stranger must not raise an alarm: {text}"
    );
}

/// Returns the file with the key of all agents of a folder.
fn key_file(folder: &Folder) -> PathBuf {
    let path = folder.path("key");
    if !path.exists() {
        assert_eq!(run(quorate().args(["keygen", "-o"]).arg(&path)).0, Some(0));
    }
    path
}

/// Starts an agent with these flags and leases of at most 5 s.
fn start_agent(folder: &Folder, name: &str, flags: &[&str]) -> Agent {
    let mut command = quorate();
    command.env("QUORATE_KEY_FILE", key_file(folder));
    command.env("QUORATE_MAX_TTL", "5s");
    let args = [&["--bind", "127.0.0.1:0", "--name", name], flags].concat();
    Agent::start_with(command, folder.path(&format!("{name}.sock")), &args)
}

#[test]
fn all_agents_take_locks_when_they_have_same_settings() {
    for mode in ["voters", "witness"] {
        let folder = Folder::new();
        let setting = match mode {
            "voters" => "--voters=a,b".to_owned(),
            _ => format!("--witness=file:{}", folder.path("witness").display()),
        };
        let first = start_agent(&folder, "a", &[&setting]);
        let seed = first.addr_after("node at ");
        let others = ["b", "c"].map(|name| start_agent(&folder, name, &[&setting, "--seed", &seed]));
        for agent in others.iter().chain([&first]) {
            agent.wait_until_ready();
            let (code, _) =
                run(&mut agent.lock(&["--wait=60s", "--ttl=5s", "--kill-after=1s", "k", "--", "true"]));
            assert_eq!(code, Some(0), "{mode}");
            let status = output(agent, &["status"]);
            let row = status.lines().find_map(|line| line.strip_prefix("lock mode"));
            assert_eq!(row.map(str::trim), Some(mode), "{status}");
        }
    }
}

#[test]
fn status_counts_only_the_replicas_that_vote() {
    let folder = Folder::new();
    fs::write(folder.path("witness"), quorate_witness::RELEASED).expect("a file");
    let setting = format!("--witness=file:{}", folder.path("witness").display());

    let first = start_agent(&folder, "a", &[&setting]);
    let seed = first.addr_after("node at ");
    let others = ["b", "c", "d"].map(|name| start_agent(&folder, name, &[&setting, "--seed", &seed]));

    for agent in others.iter().chain([&first]) {
        agent.wait_until_ready();
        wait_until("three of the four replicas vote", || {
            output(agent, &["status"]).contains("  3 (eligible replicas: 4)\n")
        });
    }
}

#[test]
fn standby_is_shown_and_keeps_its_lock_when_coordinator_is_killed() {
    let folder = Folder::new();
    fs::write(folder.path("witness"), quorate_witness::RELEASED).expect("a file");
    let setting = format!("--witness=file:{}", folder.path("witness").display());

    let start = |name: &str| {
        let mut command = quorate();
        command.env("QUORATE_KEY_FILE", key_file(&folder));
        // On a busy machine, shorter timeouts would give a living replica up.
        command.env("QUORATE_ELECTION_TIMEOUT", "2s");
        let args = ["--bind", "127.0.0.1:0", "--name", name, &setting];
        let agent = Agent::start_with(command, folder.path(&format!("{name}.sock")), &args);
        agent.wait_until_ready();
        agent
    };
    let standby_of = |agent: &Agent| {
        let status = output(agent, &["status"]);
        let row = status.lines().find_map(|line| line.strip_prefix("standby"));
        row.unwrap_or_default().trim().to_owned()
    };

    let first = start("first");
    assert!(standby_of(&first).starts_with("none"));

    let second = start("second");
    wait_until("the standby is named", || standby_of(&second).contains("second"));
    assert!(
        second
            .request("GET", "/metrics", "")
            .contains("quorate_has_standby 1")
    );
    let _held = crate::connection::hold(&second, "kept", std::time::Duration::from_secs(30));

    first.signal("KILL");
    wait_until("the log names the promotion", || {
        second.has_printed("promoted from standby")
    });
    assert_eq!(
        run(&mut second.lock(&["--wait=20s", "free", "--", "true"])).0,
        Some(0)
    );

    assert_eq!(second.count("kept", "holders"), 1);
    assert!(standby_of(&second).starts_with("none"));
}

#[test]
fn commands_show_time_until_loss_when_witness_hangs() {
    let folder = Folder::new();
    let setting = format!("--witness=file:{}", folder.path("witness").display());
    let agent = start_agent(&folder, "a", &[&setting]);
    agent.wait_until_ready();
    let is_ok = || run(&mut ask(&agent, &["check"])).0 == Some(0);
    wait_until("the cluster grants locks", is_ok);

    // Each write to the witness waits for this file lock.
    let blocker = fs::File::open(folder.path("witness.lock")).expect("the agent has written");
    blocker.lock().expect("a file lock");
    wait_until("the log reports the failure", || {
        agent.has_printed("all locks will be lost in ")
    });

    let health = json(&output(&agent, &["status", "--json"]))["health"].clone();
    assert_eq!(health["lock_mode"], "witness");
    assert!(
        health["problem"]["witness_fails"]["locks_lost_in"].is_string(),
        "{health}"
    );
    assert!(output(&agent, &["status"]).contains("the witness is failing"));

    let (code, text) = run(&mut ask(&agent, &["doctor", "--bind", "127.0.0.1:0", &setting]));
    assert_eq!(code, Some(1));
    assert!(
        text.contains("lock mode: witness") && text.contains("the witness is failing"),
        "{text}"
    );

    wait_until("the failure is critical", || {
        run(&mut ask(&agent, &["check"])).0 == Some(2)
    });

    blocker.unlock().expect("it is locked");
    wait_until("the cluster grants locks again", is_ok);
}

#[test]
fn password_of_witness_is_never_printed() {
    let folder = Folder::new();
    for url in ["unknown://me:secret@db/shop", "host=db password=secret"] {
        for args in [
            &["agent"][..],
            &["doctor"],
            &["agent", "--help"],
            &["agent", "--dev", "--witness", url],
        ] {
            let mut command = quorate();
            command.args(args).env("QUORATE_WITNESS", url);
            command.env("QUORATE_SOCKET", folder.path("agent.sock"));
            command
                .env("QUORATE_KEY_FILE", key_file(&folder))
                .env("QUORATE_BIND", "127.0.0.1:0");
            let Output { stdout, stderr, .. } = command.output().expect("it runs");
            let text = String::from_utf8([stdout, stderr].concat()).expect("UTF-8");
            assert!(
                text.contains("witness") && !text.contains("secret"),
                "{args:?}: {text}"
            );
        }
    }
}

#[test]
fn other_settings_are_reported_instead_of_silence() {
    let folder = Folder::new();
    let first = start_agent(&folder, "a", &["--voters=a,b,c"]);
    let seed = first.addr_after("node at ");
    let witness = format!("--witness=file:{}", folder.path("witness").display());
    for (name, setting) in [("b", "--voters=a,b,d"), ("c", &witness)] {
        let other = start_agent(&folder, name, &[setting, "--seed", &seed]);
        other.addr_after("node at ");
        let doctor = || run(&mut ask(&other, &["doctor", "--bind", "127.0.0.1:0"])).1;
        wait_until("the difference is reported", || {
            let text = doctor();
            text.contains("has incompatible settings") && text.contains("on the peer")
        });
        let text = doctor();
        assert!(
            !text.contains("firewall") && !other.has_printed("firewall"),
            "{text}"
        );
    }
}

#[test]
fn keygen_never_replaces_a_key() {
    let folder = Folder::new();
    let path = folder.path("key");
    let keygen = || run(quorate().arg("keygen").arg("--output").arg(&path));
    assert_eq!(keygen().0, Some(0));
    let key = fs::read_to_string(&path).expect("a key");
    assert_eq!(
        fs::metadata(&path).expect("a file").permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(keygen().0, Some(1));
    assert_eq!(fs::read_to_string(&path).expect("a key"), key);
    let (code, printed) = run(quorate().arg("keygen"));
    assert!(code == Some(0) && printed.len() == key.len() && printed != key);
}

#[test]
fn completions_name_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script) = run(quorate().args(["completions", shell]));
        assert!(code == Some(0) && script.contains("doctor"), "{shell}");
    }
}

#[test]
fn agent_logs_events_of_its_node() {
    let folder = Folder::new();
    let agent = Agent::dev(&folder);
    agent.signal("TERM");
    agent.addr_after("node stopped");
    let quiet = Agent::start(folder.path("quiet.sock"), &["--dev", "--log", "off"]);
    quiet.wait_until_ready();
    assert!(!quiet.has_printed("node starting"));
}
