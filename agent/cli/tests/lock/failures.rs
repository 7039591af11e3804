//! An operator finds and repairs the failing work of a service, through an agent beside it.

use crate::agent::{Agent, Folder, quorate, wait_until};
use quorate::messages::HandlerError;
use quorate::{Cluster, Config, Locks, SecretKey};
use serde_json::{Value, json};
use std::fs;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use tokio::runtime::Runtime;

/// An error text with markup, and with characters that would control a terminal.
const ERROR: &str = "<b>refused</b>\u{1b}[2J\u{9b}1m\nOK";
const PRINTED_ERROR: &str = "<b>refused</b>\u{fffd}[2J\u{fffd}1m\u{fffd}OK";
/// The period of the jobs, which is so long that no further run is due during a test.
const PERIOD: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Two replicas in this process, and an agent that observes them.
struct Service {
    agent: Agent,
    replicas: Vec<Cluster>,
    runtime: Runtime,
    work: Arc<Work>,
    _folder: Folder,
}

/// Work that fails until it is repaired.
#[derive(Default)]
struct Work {
    is_repaired: AtomicBool,
    successes: AtomicU32,
}

impl Work {
    fn attempt(&self) -> Result<(), HandlerError> {
        if !self.is_repaired.load(SeqCst) {
            return Err(ERROR.into());
        }
        self.successes.fetch_add(1, SeqCst);
        Ok(())
    }
}

struct Answer {
    code: Option<i32>,
    text: String,
}

impl Service {
    fn start() -> Self {
        let folder = Folder::new();
        fs::write(folder.path("witness"), quorate::witness::RELEASED).expect("a file");
        let witness = format!("file:{}", folder.path("witness").display());

        let runtime = Runtime::new().expect("a runtime");
        let start = |name| {
            let config = Config::default().key(SecretKey::from_bytes([0x5a; 32]));
            let config = config
                .bind("127.0.0.1:0")
                .name(name)
                .locks(Locks::witness(witness.as_str()));
            runtime.block_on(quorate::start(config)).expect("a replica")
        };
        let replicas = vec![start("replica-1"), start("replica-2")];

        let mut command = quorate();
        command
            .env("QUORATE_KEY", "5a".repeat(32))
            .env("QUORATE_WITNESS", &witness)
            .env("QUORATE_ROLE", "observer");
        let agent = Agent::start_with(command, folder.path("agent.sock"), &["--bind", "127.0.0.1:0"]);
        agent.wait_until_ready();

        let service = Self {
            agent,
            replicas,
            runtime,
            work: Arc::default(),
            _folder: folder,
        };
        service.wait_for("members", "replica-1");
        service.wait_for("members", "replica-2");
        service
    }

    /// Runs a loop on each replica.
    fn spawn<F>(&self, run: impl Fn(Cluster, Arc<Work>) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        for replica in &self.replicas {
            self.runtime.spawn(run(replica.clone(), Arc::clone(&self.work)));
        }
    }

    fn ask(&self, args: &str) -> Answer {
        let mut command = quorate();
        command
            .args(args.split(' '))
            .env("QUORATE_SOCKET", &self.agent.socket);
        let output = command.output().expect("a command");

        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        println!("quorate {args}: {text}");
        assert!(!text.contains(|char: char| char.is_control() && char != '\n'));
        Answer {
            code: output.status.code(),
            text,
        }
    }

    /// Repeats a command until it prints this text.
    fn wait_for(&self, args: &str, text: &str) -> Answer {
        let last = std::cell::Cell::new(None);
        wait_until(text, || {
            let answer = self.ask(args);
            let has_text = answer.text.contains(text);
            last.set(Some(answer));
            has_text
        });
        last.take().expect("it has run")
    }

    fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.ask(&format!("{args} --json")).text).expect("JSON")
    }
}

/// Checks that a table has a row about the failure of `name`.
fn assert_row(answer: &Answer, name: &str) {
    let row = answer.text.lines().find(|row| row.ends_with(PRINTED_ERROR));
    assert!(row.is_some_and(|row| row.starts_with(name) && row.contains(" ago  replica-")));
}

#[test]
fn one_command_finds_the_failing_tenant_among_300() {
    let service = Service::start();
    service.spawn(async |cluster, work| {
        let shards = cluster.named_shards("tenants", (0..300).map(|number| format!("t{number}")));
        let import = async |tenant: String, _| {
            if tenant == "t217" {
                work.attempt()?;
            }
            pending().await
        };
        shards.run(import).await
    });

    let shards = service.wait_for("shards", "1 failing, 0 without an owner");
    assert_row(&shards, "t217 ");
    assert!(shards.text.lines().count() < 10);
    assert_row(&service.ask("failures"), "t217 ");
    let set = service.json("shards");
    let failure = &set["failures"][0];
    assert_eq!(
        json!([set["failing"], failure["name"], failure["error"]]),
        json!([1, "t217", ERROR])
    );

    let warning = r#"1 shard(s) of "tenants" failing: "t217"; run `quorate shards`"#;
    assert_eq!(service.wait_for("check", warning).code, Some(1));
    assert!(service.ask("status").text.contains(warning));
    service.wait_for("locks show shard:tenants/t5", "exclusive  replica-");

    service.work.is_repaired.store(true, SeqCst);
    service.wait_for("failures", "no failures\n");
    assert_eq!(service.wait_for("check", "OK: ").code, Some(0));
}

#[test]
fn failing_election_is_shown() {
    let service = Service::start();
    service.spawn(async |cluster, work| {
        let election = cluster.elect("a|b");
        election.lead(async |_| work.attempt()).await
    });

    assert_row(&service.wait_for("failures", "failing election"), "a|b ");
    assert_row(&service.ask("shards"), "a|b ");
    let check = service.wait_for("check", "1 election(s) failing: \"a\u{a6}b\"");
    assert_eq!(check.code, Some(1));
}

#[test]
fn failing_job_is_found_and_run_again() {
    let service = Service::start();
    assert_eq!(service.ask("jobs run report").code, Some(66));

    service.spawn(async |cluster, work| {
        let job = cluster.job("report").catch_up().every(PERIOD).max_delay(PERIOD);
        job.run(async |_, _| work.attempt()).await
    });

    assert_row(&service.wait_for("jobs", "failing job"), "report ");
    let error = &service.json("jobs")["failure"]["error"];
    assert!(error.as_str().is_some_and(|error| error.ends_with(ERROR)));
    let check = service.wait_for("check", r#"1 job(s) failing: "report""#);
    assert_eq!(check.code, Some(1));
    let ready = service.wait_for("check --ready", "OK: ");
    assert!(ready.code == Some(0) && !ready.text.contains("report"));

    for command in ["jobs run report", "jobs run report --extra"] {
        let Answer { code, text } = service.ask(command);
        assert!(code == Some(1) && text.contains("<b>refused</b>"), "{command}");
    }

    // A retry may come first, but the run is performed only once.
    service.work.is_repaired.store(true, SeqCst);
    assert_eq!(service.ask("jobs run report").code, Some(0));
    let again = service.ask("jobs run report");
    assert!(again.code == Some(0) && again.text.contains("has already succeeded"));
    assert_eq!(service.work.successes.load(SeqCst), 1);

    assert_eq!(service.json("jobs run report --extra")["ran"], true);
    assert_eq!(service.work.successes.load(SeqCst), 2);
    assert_eq!(service.wait_for("check", "OK: ").code, Some(0));
    assert!(service.agent.has_printed("running a job at a client's request"));
}

#[test]
fn outcome_is_unknown_when_agent_dies_during_the_run() {
    let service = Service::start();
    service.spawn(async |cluster, work| {
        let job = cluster.job("report").catch_up().every(PERIOD).max_delay(PERIOD);
        let hangs_the_second_time = async |_, _| {
            if work.successes.fetch_add(1, SeqCst) > 0 {
                pending::<()>().await;
            }
            Ok::<_, HandlerError>(())
        };
        job.run(hangs_the_second_time).await
    });
    service.wait_for("jobs", "succeeded");

    std::thread::scope(|scope| {
        let run = scope.spawn(|| service.ask("jobs run report --extra").code);
        wait_until("the run begins", || service.work.successes.load(SeqCst) == 2);
        service.agent.signal("KILL");
        assert_eq!(run.join().expect("no panic"), Some(75));
    });
    assert_eq!(service.ask("jobs run report").code, Some(69));
}
