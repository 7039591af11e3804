//! A socket and a resolver that hang, or that fail at once.

use super::*;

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
        let (_cluster, mut driver, io) = start(Config::new("seed.test:4000"));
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
        let (cluster, mut driver, io) = start(Config::new(PEER));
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
        let (cluster, mut driver, io) = start(Config::new(PEER).seed("seed.test"));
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
