//! Shared parts of the wire format: the datagram header, frames, a bounds-checked reader and a writer.
//!
//! All numbers are big-endian. `docs/design/wire.md` lists every frame. Each frame's body is encoded and
//! decoded by the module that owns it.

mod codec;
mod frame;
mod header;
mod reader;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod vectors;

pub use codec::{Output, Tagged, Wire, fitting, put_flags, read_flags, wire};
pub(crate) use codec::{known_flags, number};
#[cfg(feature = "simulation")]
pub use frame::FRAME_KINDS;
pub(crate) use frame::{Frame, FrameWriter, Frames, kind, put_frame};
pub(crate) use header::{Header, Kind, ProtocolFlavor};
pub use reader::Reader;

/// Maximum size of a datagram (UDP payload) in bytes. This fits every IPv6 path and all common tunnels
/// without fragmentation.
pub const MAX_DATAGRAM: usize = 1200;
/// Length of a datagram's unencrypted header.
pub(crate) const HEADER_LEN: usize = 14;
/// Length of the authentication tag at the end of a datagram.
pub(crate) const TAG_LEN: usize = 16;
/// Length of a frame's header, which holds its type and length.
pub(crate) const FRAME_HEADER_LEN: usize = 3;
/// Maximum length of a frame's body.
pub(crate) const MAX_FRAME_BODY: usize = MAX_DATAGRAM - HEADER_LEN - TAG_LEN - FRAME_HEADER_LEN;
/// The oldest and newest protocol versions that this build supports.
pub const PROTOCOL_VERSIONS: (u8, u8) = (3, 3);
