use super::*;

use rand_core::SeedableRng as _;

fn network() -> Network {
    let rng = || ChaCha8Rng::seed_from_u64(1);
    Network::new(RandomStreams {
        loss: rng(),
        delay: rng(),
        duplicate: rng(),
        corrupt: rng(),
        replay: rng(),
    })
}

/// Sends datagrams through two corruptions at once. Returns how many arrive unchanged, and how many arrive
/// altered.
fn corrupt_twice(first: Corruption, second: Corruption) -> (usize, usize) {
    let mut network = network();
    for (number, how) in [first, second].into_iter().enumerate() {
        network.begin(
            number,
            FaultKind::Corrupt {
                from: HostSet::ALL,
                to: HostSet::ALL,
                permille: 1_000,
                how,
            },
        );
    }

    let addr = SocketAddr::from(([10, 0, 0, 1], 5000));
    let sent = [0x7f, 5, 9];
    let datagram = Datagram {
        number: 1,
        sender: None,
        recipient: None,
        from: addr,
        to: addr,
        len: sent.len(),
        head: head(&sent),
        provenance: Provenance::Original,
    };
    let path = Path { from: None, to: None };

    let mut unchanged = 0;
    let mut altered = 0;
    for _ in 0..1_000 {
        network.send(Instant::ZERO, path, datagram, &sent);
        let arrived = network.take().expect("nothing is lost");
        if arrived.payload == sent {
            assert_eq!(arrived.datagram, datagram);
            unchanged += 1;
        } else {
            assert_eq!(arrived.datagram.provenance, Provenance::Altered);
            assert_eq!(arrived.datagram.len, arrived.payload.len());
            assert_eq!(arrived.datagram.head, head(&arrived.payload));
            altered += 1;
        }
    }
    (unchanged, altered)
}

#[test]
fn datagram_is_original_when_corruptions_cancel_out() {
    for (first, second) in [
        (Corruption::Flip, Corruption::Flip),
        (Corruption::Extend, Corruption::Truncate),
    ] {
        let (unchanged, altered) = corrupt_twice(first, second);
        assert!(
            unchanged > 0 && altered > 0,
            "{first:?} and {second:?}: {unchanged} whole, {altered} altered"
        );
    }
}
