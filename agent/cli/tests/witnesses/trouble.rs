//! Three agents with default settings and without seeds, behind proxies. A job under `quorate lock` has
//! to outlast each fault.

use crate::server::Folder;
use crate::{PATIENCE, RELEASED, behind_proxy, database, kubernetes, run};
use quorate_proxy::{Admission, Proxy};
use quorate_witness::{AnyWitness, Witness as _};
use std::process::{Child, Command, Stdio};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

/// Longer than a mandate.
const FAULT_LASTS: Duration = Duration::from_secs(35);

/// Strikes the proxies. The first is that of the coordinator.
type Fault = fn(&[Proxy]);

const FAULTS: [(&str, Fault); 5] = [
    ("slow", |all| {
        all.iter().for_each(|proxy| proxy.delay(Duration::from_secs(5)))
    }),
    ("refused", |all| {
        all.iter().for_each(|proxy| proxy.admit_new(Admission::Refuse))
    }),
    ("frozen", |all| all.iter().for_each(Proxy::freeze)),
    ("reset", |all| all.iter().for_each(Proxy::reset)),
    ("cut", |all| all[0].delay(PATIENCE)),
];

/// A process that is killed at the end.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `connect` gives an agent the variables that lead through a proxy. It may write a file at the path.
fn job_outlasts(name: &str, fault: Fault, connect: impl Fn(&mut Command, &str) -> Proxy) -> Vec<Proxy> {
    let folder = Folder::new();
    let quorate = |number: usize, arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command
            .args(arguments)
            .env("QUORATE_SOCKET", folder.path(&format!("{number}.sock")));
        command.stderr(Stdio::null());
        command
    };

    let key = folder.path("key");
    run(&mut quorate(0, &["keygen", "-o", &key]), "");
    let mut agents = Vec::new();
    let mut proxies = Vec::new();
    for number in 0..3 {
        let mut agent = quorate(number, &["agent", "--bind", "127.0.0.1:0", "--key-file", &key]);
        proxies.push(connect(&mut agent, &folder.path(&number.to_string())));
        agents.push(Process(agent.spawn().unwrap()));
        run(
            &mut quorate(number, &["lock", "--wait", "90s", "probe", "--", "true"]),
            "",
        );
    }

    let started = folder.path("started");
    let mut job = quorate(
        2,
        &[
            "lock",
            "job",
            "--",
            "sh",
            "-c",
            "touch \"$0\"; read end",
            &started,
        ],
    );
    let mut job = Process(job.stdin(Stdio::piped()).spawn().unwrap());

    let began = Instant::now();
    while !std::fs::exists(&started).unwrap() {
        assert!(began.elapsed() < PATIENCE, "{name}: the job does not start");
        sleep(Duration::from_millis(50));
    }

    fault(&proxies);
    sleep(FAULT_LASTS);
    assert_eq!(job.0.try_wait().unwrap(), None, "{name}: the job has ended");
    run(
        &mut quorate(1, &["lock", "--wait", "90s", "probe", "--", "true"]),
        "",
    );
    proxies
}

fn with_each(faults: &[(&str, Fault)], test: impl Fn(&str, Fault) + Sync) {
    thread::scope(|scope| {
        for &(name, fault) in faults {
            let test = &test;
            scope.spawn(move || test(name, fault));
        }
    });
}

#[test]
fn job_outlasts_trouble_of_postgres() {
    // Nodes compare the address in the URL, so they share a proxy, and it cannot cut off one of them.
    with_each(&FAULTS[..4], |name, fault| {
        let url = database(&format!("trouble_{name}"), &[]);
        let witness = AnyWitness::open(&url).unwrap();
        assert_eq!(smol::block_on(witness.swap(None, RELEASED)), Ok(true));
        let (proxy, url) = behind_proxy(&url);
        job_outlasts(name, fault, |agent, _| {
            agent.env("QUORATE_WITNESS", &url);
            proxy.clone()
        });
        assert!(proxy.most_open() <= 2 * 3, "{name}");
    });
}

#[test]
fn job_outlasts_trouble_of_kubernetes() {
    with_each(&FAULTS, |name, fault| {
        kubernetes::create_released(name);
        let proxies = job_outlasts(name, fault, |agent, path| {
            agent
                .env("QUORATE_WITNESS", format!("kubernetes:{name}"))
                .env("KUBECONFIG", path);
            kubernetes::write_kubeconfig(path)
        });
        assert!(proxies.iter().all(|proxy| proxy.most_open() <= 2), "{name}");
    });
}
