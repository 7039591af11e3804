//! Runs `web_service` with the commands, environments, probes and signals from the files in `deploy/`.
#![cfg(unix)]

#[path = "../../tests/programs.rs"]
mod programs;

use programs::{LIMIT, mask, wait};
use rustix::process::{Pid, Signal, kill_process};
use saphyr::{LoadableYamlNode, Yaml};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};
use std::{env, fs, process};

const KUBERNETES: &str = include_str!("../../../deploy/kubernetes.yaml");
const SYSTEMD: &str = include_str!("../../../deploy/web_service.service");

/// How to run a replica.
struct Deployment {
    command: String,
    env: BTreeMap<String, String>,
    /// Directory of the file with the key.
    secrets: String,
    live: String,
    ready: String,
    stop: Signal,
}

/// Reads the manifest. Checks that its parts refer to each other.
fn kubernetes() -> Deployment {
    let objects = Yaml::load_from_str(KUBERNETES).unwrap();
    let find = |kind: &str, name: &str| {
        let mut objects = objects.iter();
        let found = objects.find(|object| {
            object["kind"].as_str() == Some(kind) && object["metadata"]["name"].as_str() == Some(name)
        });
        found.unwrap_or_else(|| panic!("no {kind} {name}"))
    };
    let set = &find("StatefulSet", "web-service")["spec"];
    let pod = &set["template"]["spec"];
    let container = &pod["containers"][0];
    let env = container["env"].as_vec().unwrap().iter().map(|variable| {
        let value = variable
            .as_mapping_get("value")
            .map_or("from the pod".into(), text);
        (text(&variable["name"]), value)
    });
    let env: BTreeMap<_, _> = env.collect();

    let nodes = text(&set["serviceName"]);
    let service = &find("Service", &nodes)["spec"];
    assert_eq!(service["publishNotReadyAddresses"].as_bool(), Some(true));
    let port = service["ports"][0]["port"].as_integer().unwrap();
    assert_eq!(env["QUORATE_SEEDS"], format!("{nodes}:{port}"));
    assert_eq!(env["QUORATE_BIND"], format!("[::]:{port}"));
    let pods: Vec<_> = (0..set["replicas"].as_integer().unwrap()).map(name).collect();
    assert_eq!(env["QUORATE_VOTERS"], pods.join(","));
    assert_eq!(set["podManagementPolicy"].as_str(), Some("Parallel"));

    Deployment {
        command: text(&container["command"][0]),
        env,
        secrets: text(&container["volumeMounts"][0]["mountPath"]),
        live: text(&container["livenessProbe"]["httpGet"]["path"]),
        ready: text(&container["readinessProbe"]["httpGet"]["path"]),
        // Kubernetes sends it unless the image names another one.
        stop: Signal::TERM,
    }
}

/// Returns the name of a pod of the StatefulSet.
fn name(index: i64) -> String {
    format!("web-service-{index}")
}

fn text(value: &Yaml<'_>) -> String {
    value.as_str().unwrap().into()
}

/// Reads the unit. The probes are those of the manifest.
fn systemd() -> Deployment {
    let lines = SYSTEMD.lines().filter(|line| !line.starts_with('#'));
    let settings: Vec<_> = lines.filter_map(|line| line.split_once('=')).collect();
    let value = |name| settings.iter().find(|setting| setting.0 == name).unwrap().1;
    let env = settings.iter().filter(|setting| setting.0 == "Environment");
    let env = env.map(|(_, variable)| variable.split_once('=').unwrap());
    assert!(value("LoadCredential").starts_with("key:"));
    Deployment {
        command: value("ExecStart").into(),
        env: env.map(|(name, value)| (name.into(), value.into())).collect(),
        secrets: "%d".into(),
        stop: match value("KillSignal") {
            "SIGTERM" => Signal::TERM,
            "SIGINT" => Signal::INT,
            other => panic!("KillSignal={other}"),
        },
        ..kubernetes()
    }
}

/// A replica that runs on this machine. It is killed when this value is dropped.
struct Replica {
    child: Child,
    output: BufReader<ChildStdout>,
    http: String,
    node: String,
}

impl Replica {
    /// Starts a replica. Only its addresses, `max_ttl` and the directory of its key differ from the deployment.
    fn start(deployment: &Deployment, index: i64, secrets: &Path, seed: Option<&str>) -> Self {
        let program = Path::new(env!("CARGO_BIN_EXE_web_service"));
        assert_eq!(Path::new(&deployment.command).file_name(), program.file_name());
        let mut command = Command::new(program);
        command.envs(&deployment.env);
        assert!(deployment.env.contains_key("QUORATE_NAME"));
        command.env("QUORATE_NAME", name(index));
        // A new cluster waits this long before it grants locks.
        command.env("QUORATE_MAX_TTL", "10s");
        let key = &deployment.env["QUORATE_KEY_FILE"];
        let key = key
            .strip_prefix(&deployment.secrets)
            .unwrap()
            .trim_start_matches('/');
        command.env("QUORATE_KEY_FILE", secrets.join(key));
        for variable in ["HTTP_BIND", "QUORATE_BIND"] {
            assert!(deployment.env.contains_key(variable));
            command.env(variable, "127.0.0.1:0");
        }
        match seed {
            Some(seed) => command.env("QUORATE_SEEDS", seed),
            None => command.env_remove("QUORATE_SEEDS"),
        };
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        let addrs = line
            .trim_end()
            .strip_prefix("serves ")
            .and_then(|line| line.split_once(", node at "));
        let (http, node) = addrs.unwrap_or_else(|| panic!("it printed {line:?}"));
        Self {
            http: http.into(),
            node: node.into(),
            child,
            output,
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request, and returns the open connection.
fn send(http: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(http).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    write!(
        stream,
        "{request} HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    stream
}

/// Reads a response until its end.
fn read(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Repeats a request until it succeeds. Returns the response.
fn until_ok(http: &str, request: &str) -> String {
    let start = Instant::now();
    loop {
        let response = read(send(http, request));
        if response.starts_with("HTTP/1.1 200") {
            return response;
        }
        assert!(start.elapsed() < LIMIT, "{request}: {response}");
        sleep(Duration::from_millis(50));
    }
}

/// Starts three replicas, and stops one while it has an open request and an open stream.
fn start_and_stop(deployment: &Deployment) {
    let secrets = Secrets::new();
    let mut first = Replica::start(deployment, 0, &secrets.0, None);
    // One of three replicas has no quorum, but it is ready.
    until_ok(&first.http, &format!("GET {}", deployment.ready));
    let others = [1, 2].map(|index| Replica::start(deployment, index, &secrets.0, Some(&first.node)));
    for replica in others.iter().chain([&first]) {
        until_ok(&replica.http, &format!("GET {}", deployment.live));
        until_ok(&replica.http, &format!("GET {}", deployment.ready));
    }
    // A new group may have to wait before it grants locks.
    until_ok(&first.http, "POST /orders/1");

    let granted = |http| {
        let metrics = until_ok(http, "GET /metrics");
        let counter = metrics
            .lines()
            .find(|line| line.starts_with("quorate_locks_granted_total "));
        counter.unwrap().to_owned()
    };
    let before = granted(&first.http);
    let stream = send(&first.http, "GET /events");
    let observer = send(&others[0].http, "GET /events");
    let http = first.http.clone();
    let order = spawn(move || read(send(&http, "POST /orders/2")));
    while granted(&first.http) == before && !order.is_finished() {
        sleep(Duration::from_millis(10));
    }
    let pid = Pid::from_child(&first.child);
    kill_process(pid, deployment.stop).unwrap();

    let order = order.join().unwrap();
    assert!(order.starts_with("HTTP/1.1 200"), "{order}");
    assert!(
        mask(&order).contains("order  is processed, with token "),
        "{order}"
    );
    assert!(read(stream).ends_with("0\r\n\r\n"), "the stream ends properly");
    wait(&mut first.child);
    assert!(first.child.wait().unwrap().success());
    let mut rest = String::new();
    first.output.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "stops\nhas left the cluster\n");
    let mut events = BufReader::new(observer).lines();
    let left = events.find_map(|line| line.ok().filter(|line| line.starts_with("MemberLeft")));
    assert!(left.unwrap().contains("reason: Left"));
    for replica in &others {
        until_ok(&replica.http, &format!("GET {}", deployment.ready));
    }
}

/// A temporary directory with a key.
struct Secrets(PathBuf);

impl Secrets {
    fn new() -> Self {
        let dir = env::temp_dir().join(format!(
            "quorate-deploy-{}-{:?}",
            process::id(),
            std::thread::current().id()
        ));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("key"), "07".repeat(32)).unwrap();
        Self(dir)
    }
}

impl Drop for Secrets {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn web_service_starts_and_stops_in_kubernetes() {
    start_and_stop(&kubernetes());
}

#[test]
fn web_service_starts_and_stops_under_systemd() {
    start_and_stop(&systemd());
}
