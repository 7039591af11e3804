//! The witnesses on a real Kubernetes API server and a real Postgres, which `.ci/witnesses` starts.

mod failover;
mod kubernetes;
mod postgres;
mod server;
mod trouble;
mod urls;

use quorate::status::ConsensusProblem;
use quorate::{Cluster, Config, Locks, SecretKey};
use quorate_proxy::{Admission, Proxy};
use quorate_witness::{AnyWitness, Error, Witness as _, suite};
use std::env;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A record that lets the first group begin at once.
const RELEASED: &str = "quorate/1 group=none term=0 write=0 hold_ms=0 ceiling=0 leader=";
/// The first start of a service waits this long. It is much longer than a write takes on a busy machine.
const MAX_TTL: Duration = Duration::from_secs(15);
const PATIENCE: Duration = Duration::from_secs(90);

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set: run .ci/witnesses"))
}

/// Runs a program with this input, and returns its output.
fn run(command: &mut Command, input: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{command:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn kubectl(arguments: &str, input: &str) -> String {
    let mut command = Command::new("kubectl");
    run(
        command
            .env("KUBECONFIG", variable("ADMIN_KUBECONFIG"))
            .args(arguments.split(' ')),
        input,
    )
}

fn sql(url: &str, statements: &str) -> String {
    let url = without_row(url);
    run(
        Command::new("psql").args(["-XAtq", "--set=ON_ERROR_STOP=1", &url]),
        statements,
    )
}

/// Returns the URL for `psql`, which does not know the parameter `row`.
fn without_row(url: &str) -> String {
    url.replace("row=test&", "").replace("?row=test", "")
}

/// Creates an empty database with these settings, and returns its URL.
fn database(name: &str, settings: &[&str]) -> String {
    let url = variable("POSTGRES_URL");
    sql(&url, &format!("create database {name}"));
    for setting in settings {
        sql(&url, &format!("alter database {name} set {setting}"));
    }
    url.replace("/postgres?", &format!("/{name}?"))
}

fn config(name: &str) -> Config {
    let config = Config::default().key(SecretKey::from_bytes([7; 32]));
    config.bind("127.0.0.1:0").name(name).max_ttl(MAX_TTL)
}

async fn start(url: &str, name: &str) -> Cluster {
    quorate::start(config(name).locks(Locks::witness(url)))
        .await
        .unwrap()
}

/// Starts a proxy in front of the server at `127.0.0.1:PORT` in this text. Returns the text with its address.
fn behind_proxy(text: &str) -> (Proxy, String) {
    let port = text.split("127.0.0.1:").nth(1).unwrap();
    let port: String = port.chars().take_while(char::is_ascii_digit).collect();
    let server = SocketAddr::from((Ipv4Addr::LOCALHOST, port.parse().unwrap()));
    let proxy = Proxy::start((Ipv4Addr::LOCALHOST, 0).into(), server).unwrap();
    let text = text.replace(&server.to_string(), &proxy.addr().to_string());
    (proxy, text)
}

/// Grows a service without seeds from one replica to three, and shrinks it to another one. `leader` returns what an operator sees.
async fn run_service(url: &str, leader: impl Fn() -> String) {
    let first = start(url, "first").await;
    let guard = timeout(PATIENCE, first.lock("job")).await.unwrap().unwrap();
    assert!(leader().contains("first"), "{}", leader());

    let second = start(url, "second").await;
    let third = start(url, "third").await;
    let kept = timeout(PATIENCE, third.lock("kept")).await.unwrap().unwrap();
    assert!(third.lock("job").try_acquire().await.is_err());

    guard.release().await.unwrap();
    first.shutdown().await;
    second.shutdown().await;
    // The lease outlasts each mandate of the first leader.
    sleep(MAX_TTL).await;
    assert!(kept.is_held());
    assert!(leader().contains("third"), "{}", leader());

    let token = kept.token();
    kept.release().await.unwrap();
    third.shutdown().await;

    let began = Instant::now();
    let next = start(url, "next").await;
    let guard = timeout(PATIENCE, next.lock("kept")).await.unwrap().unwrap();
    assert!(began.elapsed() < MAX_TTL && guard.token() > token);
    drop(guard);
    next.shutdown().await;
}

/// Returns the error of the witness that the health of a new node reports.
async fn reported_error(url: &str) -> String {
    let (node, began) = (start(url, "alone").await, Instant::now());
    loop {
        if let Some(ConsensusProblem::WitnessFails { error, .. }) = node.health().await.unwrap().problem {
            assert!(!node.health().await.unwrap().ready);
            return error;
        }
        assert!(began.elapsed() < PATIENCE, "no failure is reported");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the lines of `quorate doctor` about the witness, and checks that no line has a password.
fn doctor(url: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.arg("doctor").env("QUORATE_WITNESS", url);
    let output = command.envs(variables.iter().copied()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains("secret-"), "{text}");
    text.lines().filter(|line| line.contains("witness")).collect()
}

/// Runs the suite through a proxy with a delay. Then clients race while the proxy freezes, resets and refuses their
/// connections: no record is replaced twice, and no confirmed write is lost.
async fn run_suite_through(proxy: &Proxy, url: &str, delete: impl AsyncFn() -> Result<(), Error>) {
    proxy.delay(Duration::from_millis(5));
    assert_eq!(suite::run(|| AnyWitness::open(url), delete).await, Ok(()));

    // Each record is the number of writes so far, and its writer.
    let count =
        |record: Option<&str>| record.map_or(0, |record| record.split(' ').next().unwrap().parse().unwrap());
    let mut clients = JoinSet::new();
    let is_over = Arc::new(AtomicBool::new(false));
    for client in 0..4 {
        let witness = AnyWitness::open(url).unwrap();
        let is_over = is_over.clone();
        clients.spawn(async move {
            let mut confirmed: Vec<u64> = Vec::new();
            let mut failures: u64 = 0;
            while !is_over.load(SeqCst) || confirmed.is_empty() {
                let increment = async {
                    let old = witness.read().await?;
                    let next = count(old.as_deref()) + 1;
                    let has_swapped = witness.swap(old.as_deref(), &format!("{next} {client}")).await?;
                    Ok::<_, Error>(has_swapped.then_some(next))
                };
                match timeout(Duration::from_secs(2), increment).await {
                    Ok(Ok(next)) => confirmed.extend(next),
                    _ => failures += 1,
                }
                sleep(Duration::from_millis(20)).await;
            }
            (confirmed, failures)
        });
    }

    let faults: [fn(&Proxy); 5] = [
        Proxy::reset,
        Proxy::freeze,
        |proxy| proxy.admit_new(Admission::Refuse),
        Proxy::reset,
        |proxy| proxy.admit_new(Admission::Pass),
    ];
    for fault in faults {
        sleep(Duration::from_secs(3)).await;
        fault(proxy);
    }

    is_over.store(true, SeqCst);
    let results = timeout(PATIENCE, clients.join_all()).await.unwrap();
    assert!(results.iter().all(|&(_, failures)| failures > 0));
    let mut confirmed: Vec<u64> = results.into_iter().flat_map(|(confirmed, _)| confirmed).collect();
    confirmed.sort_unstable();
    assert!(confirmed.is_sorted_by(|a, b| a < b), "{confirmed:?}");

    let last = AnyWitness::open(url).unwrap().read().await.unwrap();
    assert!(Some(&count(last.as_deref())) >= confirmed.last());
}

/// Takes a lock with a node on smol, from smol's executor and from that of async-std. No tokio runtime is around.
fn lock_without_tokio(url: &str) {
    let lock = async || {
        let node = quorate::smol::start(config("other runtime").locks(Locks::witness(url)))
            .await
            .unwrap();
        node.lock("job")
            .wait(PATIENCE)
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
        node.shutdown().await;
        AnyWitness::open(url).unwrap().read().await.unwrap().unwrap()
    };
    assert_ne!(smol::block_on(lock()), async_std::task::block_on(lock()));
}
