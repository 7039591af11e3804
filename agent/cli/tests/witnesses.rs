//! The witnesses on a real Kubernetes API server and a real Postgres, which `.ci/witnesses` starts.

use quorate::status::ConsensusProblem;
use quorate::{Cluster, Config, Key};
use quorate_witness::{AnyWitness, Error, Witness as _, suite};
use std::env;
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The only Lease that the Role in `deploy/` allows.
const LEASE: &str = "kubernetes:web-service";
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
    run(
        Command::new("psql").args(["-XAtq", "--set=ON_ERROR_STOP=1", url]),
        statements,
    )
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

async fn start(url: &str, name: &str, seed: Option<&Cluster>) -> Cluster {
    let mut config = Config::default()
        .key(Key::from_bytes([7; 32]))
        .bind("127.0.0.1:0");
    if let Some(seed) = seed {
        config = config.seed(seed.local_addr().to_string());
    }
    quorate::start(config.name(name).max_ttl(MAX_TTL).witness(url))
        .await
        .unwrap()
}

/// Grows a service from one replica to three, and shrinks it to another one. `leader` returns what an operator sees.
async fn run_service(url: &str, leader: impl Fn() -> String) {
    let first = start(url, "first", None).await;
    let guard = timeout(PATIENCE, first.lock("job")).await.unwrap().unwrap();
    assert!(leader().contains("first"), "{}", leader());
    let second = start(url, "second", Some(&first)).await;
    let third = start(url, "third", Some(&first)).await;
    let kept = timeout(PATIENCE, third.lock("kept")).await.unwrap().unwrap();
    assert!(third.try_lock("job").await.is_err());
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
    let next = start(url, "next", None).await;
    let guard = timeout(PATIENCE, next.lock("kept")).await.unwrap().unwrap();
    assert!(began.elapsed() < MAX_TTL && guard.token() > token);
    drop(guard);
    next.shutdown().await;
}

/// Returns the error of the witness that the health of a new node reports.
async fn reported_error(url: &str) -> String {
    let (node, began) = (start(url, "alone", None).await, Instant::now());
    loop {
        if let Some(ConsensusProblem::WitnessFails { error, .. }) = node.health().await.unwrap().problem {
            return error;
        }
        assert!(began.elapsed() < PATIENCE, "no failure is reported");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the lines of `quorate doctor` about the witness, and checks that no line has a password.
fn doctor(url: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output = command
        .arg("doctor")
        .env("QUORATE_WITNESS", url)
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains("secret-"), "{text}");
    text.lines().filter(|line| line.contains("witness")).collect()
}

/// All steps use the same Lease, so they are one test.
#[tokio::test(flavor = "multi_thread")]
async fn lease_is_a_witness() {
    let delete = async || {
        kubectl("delete lease web-service", "");
        Ok::<_, Error>(())
    };
    suite::run(|| AnyWitness::open(LEASE, ""), delete).await.unwrap();
    run_service(LEASE, || kubectl("get lease web-service", "")).await;
    assert!(doctor(LEASE).contains("can be read"));

    delete().await.unwrap();
    let foreign = "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: web-service}, \
        spec: {holderIdentity: scheduler}}";
    kubectl("create --filename -", &format!("---\n{foreign}"));
    let error = AnyWitness::open(LEASE, "").unwrap().swap(None, "record").await;
    assert!(error.unwrap_err().to_string().contains("another program"));
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_for_lease_are_reported() {
    for url in ["kubernetes:another", "kubernetes:kube-system/web-service"] {
        let error = reported_error(url).await;
        assert!(error.contains("forbidden"), "{error}");
        assert!(doctor(url).contains("forbidden"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_passes_suite_at_each_isolation_level() {
    for (name, level, delete) in [
        ("committed", "'read committed'", "delete from quorate_witness"),
        ("serializable", "serializable", "delete from quorate_witness"),
        // The clients then race to create the table.
        ("dropped", "'read committed'", "drop table quorate_witness"),
    ] {
        let url = database(name, &[&format!("default_transaction_isolation = {level}")]);
        let delete = async || {
            sql(&url, delete);
            Ok(())
        };
        assert_eq!(
            suite::run(|| AnyWitness::open(&url, "orders"), delete).await,
            Ok(()),
            "{name}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_is_a_witness() {
    let url = database("service", &[]);
    run_service(&url, || sql(&url, "select record from quorate_witness")).await;
    assert!(doctor(&url).contains("can be read"));
    assert_eq!(
        AnyWitness::open(&url, "another service").unwrap().read().await,
        Ok(None)
    );
}

/// A deferred trigger runs at the commit, and records the setting that the commit uses.
#[tokio::test(flavor = "multi_thread")]
async fn writes_wait_for_disk_despite_setting_of_database() {
    let url = database("hasty", &["synchronous_commit = off"]);
    sql(
        &url,
        "create table quorate_witness (name text primary key, record text not null);
        create table commits (setting text);
        create function note() returns trigger language plpgsql as
            $$ begin insert into commits values (current_setting('synchronous_commit')); return null; end $$;
        create constraint trigger note after insert or update on quorate_witness initially deferred
            for each row execute function note();
        insert into quorate_witness values ('control', 'written by psql');",
    );
    let witness = AnyWitness::open(&url, "orders").unwrap();
    assert_eq!(witness.swap(None, "first").await, Ok(true));
    assert_eq!(witness.swap(Some("first"), "second").await, Ok(true));
    assert_eq!(sql(&url, "select setting from commits order by 1"), "off\non\non");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_postgres_are_reported_without_password() {
    let url = variable("POSTGRES_URL");
    // It accepts connections and never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (url, expected) in [
        (
            url.replace(":secret-", ":secret-wrong-"),
            "password authentication failed",
        ),
        (
            url.split("&sslrootcert").next().unwrap().to_owned(),
            "certificate",
        ),
        (
            format!("postgres://me:secret-1@{}/shop", silent.local_addr().unwrap()),
            "answer",
        ),
    ] {
        let error = reported_error(&url).await;
        assert!(error.contains(expected) && !error.contains("secret-"), "{error}");
        assert!(doctor(&url).contains(expected), "{}", doctor(&url));
    }
}
