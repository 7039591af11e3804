//! A socket, a resolver and a witness that are slow, hang, fail at once, or panic.

use super::*;
use quorate_core::Locks;
use quorate_witness::{AnyWitness, Memory, Witness};
use std::future::{pending, poll_fn};
use std::net::IpAddr;

const FAILURES: [Failure; 2] = [Failure::Hang, Failure::Error];

fn start(config: Config) -> (Cluster, Driver<FakeIo>, FakeIo) {
    let io = FakeIo::default();
    let setup = Setup::new(config.insecure(), [7; 32]);
    let (cluster, driver) = Driver::new(setup, io.clone()).unwrap();
    (cluster, driver, io)
}

/// Runs the driver as a runtime would: again if it has woken itself, and otherwise when its timer fires.
fn run_for(driver: &mut Driver<FakeIo>, seconds: u64) {
    let end = driver.io.now() + Duration::from_secs(seconds);

    for _ in 0..100 * seconds {
        let (result, wakes) = pass(driver);
        assert!(result.is_pending());
        if wakes > 0 {
            continue;
        }

        let mut world = driver.io.world();
        world.now = world.sleeping.expect("the driver sleeps").min(end);
        if world.now == end {
            return;
        }
    }
    panic!("the driver spins");
}

#[test]
fn seed_is_dialled_when_its_name_resolves_again() {
    for failure in FAILURES {
        let (_cluster, mut driver, io) = start(Config::default().seed("seed.test:4000"));
        io.world().failing_names.insert("seed.test".into(), failure);

        run_for(&mut driver, 60);
        let lookups = io.world().lookups;
        assert!((3..=10).contains(&lookups), "{failure:?}: {lookups} lookups");
        assert_eq!(io.world().sent_bytes, 0);

        // This covers a lookup that still hangs, and the longest pause after it.
        io.world().failing_names.clear();
        run_for(&mut driver, 45);
        assert!(io.world().sent_bytes > 0, "{failure:?}");
    }
}

/// Returns a config that cannot become ready without its seed.
fn needs_seed() -> Config {
    Config::default()
        .seed("seed.test:4000")
        .locks(Locks::cluster_size(3))
}

fn why_not_ready(driver: &Driver<FakeIo>) -> String {
    let reason = driver.node.not_ready(driver.io.now());
    reason.expect("the node is not ready").to_string()
}

#[test]
fn seed_is_dialled_when_every_lookup_takes_two_minutes() {
    let (_cluster, mut driver, io) = start(needs_seed());
    let clock = io.clock();
    io.world().resolver = Some(Arc::new(move || {
        let clock = Arc::clone(&clock);
        let answer_at = clock.now() + Duration::from_secs(120);
        Box::pin(poll_fn(move |_| {
            if clock.now() < answer_at {
                return Poll::Pending;
            }
            Poll::Ready(Ok(vec![IpAddr::from([127, 0, 0, 1])]))
        }))
    }));

    run_for(&mut driver, 119);
    assert_eq!(
        why_not_ready(&driver),
        "failed to resolve seed seed.test: no answer after 10s, still waiting"
    );
    assert_eq!(io.world().sent_bytes, 0);

    run_for(&mut driver, 3);
    assert!(io.world().sent_bytes > 0);
}

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("no thread");
    }
}

#[test]
fn resolver_that_panics_counts_as_a_failed_lookup() {
    type Resolve = fn() -> ResolveFuture;

    let cases: [(Resolve, &str); 3] = [
        (|| panic!("no thread"), "the resolver panicked: no thread"),
        (
            || Box::pin(async { panic!("no thread") }),
            "the resolver panicked: no thread",
        ),
        (
            || {
                Box::pin(async {
                    let _guard = PanicOnDrop;
                    pending().await
                })
            },
            "no answer after 10s",
        ),
    ];
    for (resolve, reason) in cases {
        let (_cluster, mut driver, io) = start(needs_seed());
        io.world().resolver = Some(Arc::new(resolve));

        // This is long enough for the driver to drop a lookup that hangs.
        run_for(&mut driver, 200);
        let problem = why_not_ready(&driver);
        assert!(problem.contains(reason), "{problem}");

        io.world().resolver = None;
        run_for(&mut driver, 45);
        assert!(io.world().sent_bytes > 0, "{reason}");
    }
}

/// A witness that panics in one of its methods, until the test tells it to stop.
struct Panicking {
    memory: Memory,
    method: Arc<Mutex<&'static str>>,
}

impl Panicking {
    fn enter(&self, method: &str) {
        let is_broken = *self.method.lock().unwrap() == method;
        assert!(!is_broken, "no thread");
    }
}

impl Witness for Panicking {
    async fn read(&self) -> Result<Option<String>, quorate_witness::Error> {
        self.enter("read");
        self.memory.read().await
    }

    async fn swap(&self, old: Option<&str>, new: &str) -> Result<bool, quorate_witness::Error> {
        self.enter("swap");
        self.memory.swap(old, new).await
    }

    fn server(&self) -> Option<IpAddr> {
        panic!("no address");
    }
}

#[test]
fn witness_that_panics_counts_as_a_failed_call() {
    for broken in ["read", "swap"] {
        let method = Arc::new(Mutex::new(broken));
        let witness = Panicking {
            memory: Memory::default(),
            method: Arc::clone(&method),
        };
        let setup = Setup::new(Config::default().insecure(), [7; 32]).witness(Memory::default());
        let (_cluster, mut driver) = Driver::new(setup, FakeIo::default()).unwrap();

        // The driver asks the witness for its server only if the socket is bound to a wildcard address.
        let witness = AnyWitness::new(witness);
        driver.witness = Some(WitnessCaller::new(witness, "0.0.0.0:5000".parse().unwrap()));

        run_for(&mut driver, 20);
        let problem = driver.node.status(driver.io.now()).consensus.problem;
        let problem = problem.expect("the witness is failing").to_string();
        assert!(
            problem.contains("client panicked: no thread"),
            "{broken}: {problem}"
        );

        *method.lock().unwrap() = "";
        run_for(&mut driver, 60);
        assert!(driver.node.has_quorum(), "{broken}");
    }
}

#[test]
fn socket_gets_one_datagram_at_a_time_when_offload_is_off() {
    for (offload, expected) in [(true, 3), (false, 1)] {
        let (_cluster, mut driver, _io) = start(Config::default().segmentation_offload(offload));
        driver.fill_batch();
        for _ in 0..3 {
            driver.batch.push(PEER.parse::<SocketAddr>().unwrap(), &[0; 1200]);
        }

        let run = driver.batch.front(64).unwrap();
        assert_eq!(run.datagrams().count(), expected);
    }
}

#[test]
fn failing_names_do_not_starve_the_name_behind_them() {
    for failure in FAILURES {
        // More names than the driver resolves at a time.
        let names: Vec<_> = (0..12).map(|number| format!("dead-{number}.test")).collect();
        let config = names.iter().cloned().fold(Config::default(), Config::seed);
        let (_cluster, mut driver, io) = start(config.seed("seed.test:4000"));
        io.world().failing_names = names.into_iter().map(|name| (name, failure)).collect();

        let seconds = match failure {
            Failure::Hang => 11,
            Failure::Error => 1,
        };
        run_for(&mut driver, seconds);
        assert!(io.world().sent_bytes > 0, "{failure:?}");
    }
}

#[test]
fn driver_serves_calls_while_sends_fail_and_sends_again_afterwards() {
    for failure in FAILURES {
        let (cluster, mut driver, io) = start(Config::default().seed(PEER));
        io.world().send_failure = Some(failure);
        run_for(&mut driver, 30);

        let mut sleep = pin!(cluster.sleep(Duration::from_millis(500)));
        assert_eq!(block_on(poll_once(&mut sleep)), None);
        io.world().inbound.push_back([0xff; 40].to_vec());
        run_for(&mut driver, 1);
        assert_eq!(block_on(poll_once(&mut sleep)), Some(Ok(())), "{failure:?}");
        assert!(io.world().inbound.is_empty(), "{failure:?}");

        // What the socket has held up goes first. New dials have to follow it.
        io.world().send_failure = None;
        run_for(&mut driver, 1);
        io.world().sent_bytes = 0;
        run_for(&mut driver, 30);
        assert!(io.world().sent_bytes > 0, "{failure:?}");
    }
}

#[test]
fn shutdown_does_not_wait_for_a_failing_socket_or_resolver() {
    for failure in FAILURES {
        let (cluster, mut driver, io) = start(Config::default().seed(PEER).seed("seed.test"));
        io.world().send_failure = Some(failure);
        io.world().failing_names.insert("seed.test".into(), failure);
        run_for(&mut driver, 1);

        let began = io.now();
        io.world().jump = true;
        block_on(zip(driver.run(), cluster.shutdown()));
        let took = io.now() - began;
        assert!(took < Duration::from_secs(2), "{failure:?}: {took:?}");
    }
}
