//! Test vectors of the handshake and of a sealed datagram. They are in `docs/design/wire.md`: a different
//! result means that the wire format has changed.

use super::*;
use crate::wire::vectors::check;

/// The shared key is 32 bytes of value 1. The seeds are 32 bytes of value 1 (A) and 2 (B).
#[test]
fn handshake_and_sealed_datagram_match_vectors() {
    let sides = [1, 2].map(|n| Side::new(n, base(), Crypto::with_aead(Box::new(PureAead))));
    let mut net = Net::new([]);
    net.sides.extend(sides);
    net.dial(A, B);
    net.run_ms(10);
    net.send_frame(A, B, b"quorate");

    // The first value drawn is the root of the challenge secrets.
    let ephemeral = |n| {
        let mut secrets = KeyRng::new(&[n; 32]);
        secrets.draw();
        secrets.draw().to_vec()
    };
    let mut vectors = vec![
        ("handshake.initiator_secret", ephemeral(1)),
        ("handshake.responder_secret", ephemeral(2)),
    ];

    let names = [
        "handshake.hello",
        "handshake.challenge",
        "handshake.m1",
        "handshake.m2",
        "handshake.sealed",
    ];
    assert_eq!(net.log.len(), names.len());
    vectors.extend(
        names
            .into_iter()
            .zip(net.log.iter().map(|sent| sent.bytes.clone())),
    );
    check("handshake", &vectors);
}
