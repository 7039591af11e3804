//! The unencrypted header of every datagram.

use super::HEADER_LEN;

/// How a cluster's datagrams are encrypted. This is the first byte of every datagram, so that a node can drop
/// other flavors before any other check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProtocolFlavor {
    /// ChaCha20-Poly1305 with a secret shared key.
    Secured = 0x71,
    /// ChaCha20-Poly1305 with a publicly known key, so any host can read the datagrams.
    Insecure = 0x70,
    /// The simulator's checksum.
    #[cfg(feature = "simulation")]
    Simulated = SIMULATED as isize,
}

/// The simulator's flavor, which builds without the simulator recognize too.
const SIMULATED: u8 = 0x7f;

impl ProtocolFlavor {
    /// Returns whether a datagram with this first byte belongs to any flavor.
    pub(crate) const fn is_known(byte: u8) -> bool {
        byte == Self::Secured as u8 || byte == Self::Insecure as u8 || byte == SIMULATED
    }
}

/// The kinds of datagrams. `Hello` to `M2` are the same in all protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Hello = 1,
    Challenge = 2,
    M1 = 3,
    M2 = 4,
    Sealed = 5,
}

impl Kind {
    pub(crate) const fn from_u8(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Hello,
            2 => Self::Challenge,
            3 => Self::M1,
            4 => Self::M2,
            5 => Self::Sealed,
            _ => return None,
        })
    }
}

/// The 14 bytes before the encrypted frames: flavor, kind, the receiver's session index and the sender's
/// counter. All of them are authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) receiver: u32,
    pub(crate) counter: u64,
}

impl Header {
    pub(crate) fn encode(self, flavor: ProtocolFlavor) -> [u8; HEADER_LEN] {
        let mut out = [0; HEADER_LEN];
        out[0] = flavor as u8;
        out[1] = Kind::Sealed as u8;
        out[2..6].copy_from_slice(&self.receiver.to_be_bytes());
        out[6..].copy_from_slice(&self.counter.to_be_bytes());
        out
    }

    /// Reads the header of an encrypted datagram. The caller has already checked the first two bytes.
    pub(crate) fn decode(datagram: &[u8]) -> Option<Self> {
        Some(Self {
            receiver: u32::from_be_bytes(datagram.get(2..6)?.try_into().ok()?),
            counter: u64::from_be_bytes(datagram.get(6..HEADER_LEN)?.try_into().ok()?),
        })
    }
}
