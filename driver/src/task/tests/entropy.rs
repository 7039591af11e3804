//! Tests of the randomness that the driver supplies to its node.

use super::*;

fn setup() -> Setup {
    Setup::new(Config::default().insecure(), [7; 32])
}

/// Returns the node's M2, which contains its ephemeral key, in a handshake that is otherwise always the same.
fn first_handshake(setup: Setup) -> Vec<u8> {
    let io = FakeIo::default();
    let now = io.now();
    let (_cluster, mut driver) = Driver::new(setup, io.clone()).unwrap();

    // Only the first step runs, which precedes the first datagram.
    assert!(driver.step(&mut Context::from_waker(Waker::noop())).is_none());
    assert_eq!(io.world().receive_calls, 0);

    let config = Config::default().seed(format!("{}", io.local_addr())).insecure();
    let mut peer = quorate_core::Node::new(config, [8; 32], now, io.wall()).unwrap();
    let peer_addr: SocketAddr = PEER.parse().unwrap();
    let mut datagram = Vec::new();
    for _round_trip in 0..2 {
        peer.poll_transmit(now, &mut datagram).unwrap();
        driver.node.handle_datagram(now, peer_addr, &mut datagram);
        driver.node.poll_transmit(now, &mut datagram).unwrap();
        peer.handle_datagram(now, io.local_addr(), &mut datagram.clone());
    }
    assert_eq!(peer.stats().handshakes, 1);
    datagram
}

#[test]
fn seed_predicts_first_handshake_only_without_entropy() {
    let predicted = first_handshake(setup());
    assert_eq!(first_handshake(setup()), predicted);

    let with_entropy = setup().entropy(|bytes| {
        bytes.fill(1);
        Ok(())
    });
    assert_ne!(first_handshake(with_entropy), predicted);
}

#[cfg(feature = "os")]
#[test]
fn prepared_node_gets_entropy_from_system() {
    let config = Config::default().insecure().bind("127.0.0.1:0");
    let (prepared, _udp) = crate::runtime::prepare(config).unwrap();
    let handshake = || first_handshake(setup().entropy(prepared.entropy.unwrap()));

    assert_ne!(handshake(), handshake());
}

#[test]
fn entropy_is_drawn_every_second_even_after_failures() {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let setup = setup().entropy(|_| match CALLS.fetch_add(1, Ordering::SeqCst) {
        1 | 2 => Err(io::ErrorKind::Other.into()),
        _ => Ok(()),
    });
    let io = FakeIo::default();
    let (_cluster, mut driver) = Driver::new(setup, io.clone()).unwrap();
    assert_eq!(CALLS.load(Ordering::SeqCst), 0, "the driver can still be moved");

    for tenths in 0..50 {
        assert!(pass(&mut driver).0.is_pending());
        assert_eq!(CALLS.load(Ordering::SeqCst), 1 + tenths / 10);
        io.world().now += Duration::from_millis(100);
    }
}
