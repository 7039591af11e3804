//! Tests how nodes start and stop on smol.

use core::time::Duration;
use quorate_driver::status::DriverError;
use quorate_driver::{Config, StartError};
use quorate_smol::start;
use smol::future::{or, zip};

fn config() -> Config {
    Config::default()
        .insecure()
        .bind("127.0.0.1:0")
        .fast_timings()
        .tune(|tuning| {
            tuning
                .heartbeat_timeout(Duration::from_secs(3))
                .leave_timeout(Duration::from_millis(50))
        })
}

#[test]
fn node_starts_and_leaves() {
    smol::block_on(async {
        let cluster = start(config()).await.unwrap();
        assert_ne!(cluster.local_addr().port(), 0);
        let other = cluster.clone();
        let done = async {
            zip(cluster.shutdown(), other.shutdown()).await;
            other.closed().await.is_ok()
        };
        let timeout = async {
            smol::Timer::after(Duration::from_secs(5)).await;
            false
        };
        assert!(or(done, timeout).await);
        assert!(cluster.status().await.is_err());
    });
}

#[test]
fn error_names_address_when_port_is_taken() {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = socket.local_addr().unwrap();
    let error = smol::block_on(start(config().bind(addr.to_string()))).unwrap_err();
    assert!(matches!(&error, StartError::Bind { addr: named, .. } if *named == addr));
    assert!(
        error
            .to_string()
            .starts_with(&format!("failed to bind to {addr}: ")),
        "{error}"
    );
}

#[test]
fn node_ends_when_driver_is_dropped() {
    let (setup, udp) = quorate_driver::runtime::prepare(config()).unwrap();
    let (cluster, driver) = quorate_smol::node(setup, udp).unwrap();
    let addr = cluster.local_addr();

    let executor = smol::Executor::new();
    executor.spawn(driver).detach();
    let status = smol::block_on(executor.run(cluster.status()));
    assert_eq!(status.unwrap().id, cluster.id());

    drop(executor);
    smol::block_on(async {
        assert!(matches!(cluster.closed().await, Err(DriverError::Aborted)));
        assert!(cluster.status().await.is_err());
    });

    // Another socket may have the port for a moment.
    let is_free = || std::net::UdpSocket::bind(addr).is_ok();
    let mut tries = (0..250).inspect(|_| std::thread::sleep(Duration::from_millis(20)));
    assert!(is_free() || tries.any(|_| is_free()), "{addr} is still in use");
}
