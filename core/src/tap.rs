//! Inspects the datagrams of simulated nodes, like an eavesdropper who knows every key.
//!
//! The simulator's cipher leaves the frames readable. A datagram with real encryption appears to have no
//! frames.

use crate::base::NodeId;
use crate::crypto::retag;
use crate::locks::LockMessage;
use crate::raft::{Envelope, codec};
use crate::wire::{Frames, HEADER_LEN, Kind, ProtocolFlavor, Reader, TAG_LEN, kind, put_frame};
use alloc::vec::Vec;

/// The decoded content of a consensus or lock frame.
#[derive(Clone, Debug)]
pub enum Content {
    /// A message between replicas.
    Raft(Envelope),
    /// A lock call or its reply, direct or relayed.
    Lock(Envelope<LockMessage>),
}

impl Content {
    /// Decodes a frame that travels between these processes. Returns `None` for all other frame types.
    pub fn read(from: NodeId, to: NodeId, kind: u8, body: &[u8]) -> Option<Self> {
        match kind {
            kind::BOOTSTRAP_REQUEST..=kind::TIMEOUT_NOW | kind::MANDATE => {
                codec::read_envelope(from, to, kind, body).map(Self::Raft)
            }
            kind::LOCK_CALL | kind::LOCK_REPLY => codec::read_envelope(from, to, kind, body).map(Self::Lock),
            kind::RELAY | kind::RELAYED => {
                let mut reader = Reader::new(body);
                let far_end = reader.node_id()?;
                let inner_kind = reader.u8()?;

                // The frame names the final receiver on its way to the relay, and the original sender
                // afterwards.
                let envelope = if kind == kind::RELAY {
                    codec::read_envelope(from, far_end, inner_kind, reader.rest())
                } else {
                    codec::read_envelope(far_end, to, inner_kind, reader.rest())
                };
                envelope.map(Self::Lock)
            }
            _ => None,
        }
    }

    /// Returns the message's original sender and final receiver, ignoring any relay.
    pub const fn ends(&self) -> (NodeId, NodeId) {
        match self {
            Self::Raft(envelope) => (envelope.from.node, envelope.to.node),
            Self::Lock(envelope) => (envelope.from.node, envelope.to.node),
        }
    }
}

/// Returns the bytes between the header and the tag.
fn text(datagram: &[u8]) -> &[u8] {
    if !datagram.starts_with(&[ProtocolFlavor::Simulated as u8, Kind::Sealed as u8]) {
        return &[];
    }
    let end = datagram.len().saturating_sub(TAG_LEN);
    datagram.get(HEADER_LEN..end).unwrap_or_default()
}

/// Returns the type and the body of each frame of a datagram.
pub fn frames(datagram: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    Frames::new(text(datagram)).map(|frame| (frame.kind, frame.body))
}

/// Returns a datagram with only the frames that `keeps` selects. Its receiver accepts it in place of the
/// original. Returns `None` if no frame remains.
pub fn with_frames(datagram: &[u8], keeps: impl Fn(u8, &[u8]) -> bool) -> Option<Vec<u8>> {
    let mut shorter = datagram.get(..HEADER_LEN)?.to_vec();
    for (kind, body) in frames(datagram).filter(|&(kind, body)| keeps(kind, body)) {
        put_frame(&mut shorter, kind, |buf| buf.extend_from_slice(body));
    }
    if shorter.len() == HEADER_LEN {
        return None;
    }

    let tag = retag(*datagram.last_chunk()?, text(datagram), &shorter[HEADER_LEN..]);
    shorter.extend_from_slice(&tag);
    Some(shorter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::{AeadProvider as _, SimulatedAead};
    use crate::wire::Header;

    #[test]
    fn datagram_is_accepted_when_a_frame_was_removed() {
        let cipher = SimulatedAead.create(&[3; 32]);
        let header = Header {
            receiver: 1,
            counter: 9,
        }
        .encode(ProtocolFlavor::Simulated);
        let mut datagram = header.to_vec();
        put_frame(&mut datagram, kind::HEARTBEAT, |buf| buf.push(1));
        put_frame(&mut datagram, kind::GOSSIP, |buf| buf.push(2));
        let tag = cipher.seal_in_place(9, &header, &mut datagram[HEADER_LEN..]);
        datagram.extend_from_slice(&tag);

        assert_eq!(with_frames(&datagram, |_, _| false), None);
        let mut shorter = with_frames(&datagram, |kind, _| kind == kind::GOSSIP).unwrap();
        assert!(frames(&shorter).eq([(kind::GOSSIP, &[2][..])]));
        let (text, tag) = shorter[HEADER_LEN..].split_last_chunk_mut().unwrap();
        assert!(cipher.open_in_place(9, &header, text, tag).is_ok());
        assert!(cipher.open_in_place(10, &header, text, tag).is_err());
    }
}
