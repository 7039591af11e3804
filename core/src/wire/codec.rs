//! Derives a type's encoder and decoder from a single declaration.

use super::Reader;
use crate::base::{NodeId, RaftId, WallTime, canonical};
use crate::config::Role;
use crate::context::BadFrame;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

/// A value with exactly one encoding. `docs/design/wire.md` describes the bytes.
pub trait Wire: Sized {
    /// Writes the value.
    fn put(&self, out: &mut impl Output);

    /// Reads a value. Returns `None` if it is malformed.
    fn read(reader: &mut Reader<'_>) -> Option<Self>;

    /// Decodes a value, ignoring trailing bytes. Returns `None` if it is malformed.
    fn decode(bytes: &[u8]) -> Option<Self> {
        Self::read(&mut Reader::new(bytes))
    }

    /// Decodes a frame body that must not have trailing bytes.
    fn decode_exact(body: &[u8]) -> Result<Self, BadFrame> {
        let mut reader = Reader::new(body);
        let value = Self::read(&mut reader).ok_or(BadFrame)?;
        if !reader.is_empty() {
            return Err(BadFrame);
        }
        Ok(value)
    }

    /// Returns the encoding.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.put(&mut bytes);
        bytes
    }

    /// Returns the length of the encoding in bytes.
    fn wire_len(&self) -> usize {
        let mut len = 0_usize;
        self.put(&mut len);
        len
    }
}

/// An enum whose variants are numbered by a tag, which can double as a frame type.
pub trait Tagged: Sized {
    /// Returns the variant's tag.
    fn tag(&self) -> u8;

    /// Writes the variant's fields, without its tag.
    fn put_fields(&self, out: &mut impl Output);

    /// Reads the fields of the variant with this tag.
    fn read_fields(tag: u8, reader: &mut Reader<'_>) -> Option<Self>;
}

/// A sink for encoded bytes. A `Vec` stores them, and a `usize` only counts them.
pub trait Output {
    /// Appends bytes.
    fn bytes(&mut self, bytes: &[u8]);
}

impl Output for Vec<u8> {
    // Most fields have a fixed length, which then needs no call of `memcpy`.
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Output for usize {
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        *self += bytes.len();
    }
}

/// Implements [`Wire`] for a struct or an enum.
///
/// Fields are encoded in the order listed, and an enum starts with its variant's tag. `field: module` uses
/// that module's `put` and `read` instead of those of the field's type. Fields after a semicolon are packed
/// into one byte of flags.
#[doc(hidden)]
#[macro_export]
macro_rules! derive_wire {
    (struct $name:ident { $($field:tt $(: $codec:ident)?),+ $(,)? }) => {
        impl $crate::internal::Wire for $name {
            fn put(&self, out: &mut impl $crate::internal::Output) {
                $($crate::internal::wire!(put &self.$field, out $(, $codec)?);)+
            }

            #[inline]
            fn read(reader: &mut $crate::internal::Reader<'_>) -> Option<Self> {
                Some(Self { $($field: $crate::internal::wire!(read reader $(, $codec)?)),+ })
            }
        }
    };
    (enum $name:ident { $($tag:tt = $variant:ident
        $({ $($field:ident $(: $codec:ident)?),+ $(; $($flag:ident),+)? $(,)? })?
        $(($value:ident $(: $value_codec:ident)?))?),+ $(,)? }) => {
        #[allow(unused_variables, reason = "an enum can have no fields")]
        impl $crate::internal::Tagged for $name {
            fn tag(&self) -> u8 {
                match self {
                    $(Self::$variant { .. } => $tag,)+
                }
            }

            fn put_fields(&self, out: &mut impl $crate::internal::Output) {
                match self {
                    $(Self::$variant $({ $($field),+ $(, $($flag),+)? })? $(($value))? => {
                        $($($crate::internal::wire!(put $field, out $(, $codec)?);)+
                        $($crate::internal::put_flags([$(*$flag),+], out);)?)?
                        $($crate::internal::wire!(put $value, out $(, $value_codec)?);)?
                    })+
                }
            }

            fn read_fields(tag: u8, reader: &mut $crate::internal::Reader<'_>) -> Option<Self> {
                match tag {
                    $($tag => {
                        $($(let $field = $crate::internal::wire!(read reader $(, $codec)?);)+
                        $(let [$($flag),+] = $crate::internal::read_flags(reader)?;)?)?
                        $(let $value = $crate::internal::wire!(read reader $(, $value_codec)?);)?
                        Some(Self::$variant $({ $($field),+ $(, $($flag),+)? })? $(($value))?)
                    })+
                    _ => None,
                }
            }
        }

        impl $crate::internal::Wire for $name {
            fn put(&self, out: &mut impl $crate::internal::Output) {
                out.bytes(&[$crate::internal::Tagged::tag(self)]);
                $crate::internal::Tagged::put_fields(self, out);
            }

            fn read(reader: &mut $crate::internal::Reader<'_>) -> Option<Self> {
                let tag = reader.u8()?;
                $crate::internal::Tagged::read_fields(tag, reader)
            }
        }
    };
    (put $value:expr, $out:ident) => { $crate::internal::Wire::put($value, $out) };
    (put $value:expr, $out:ident, $codec:ident) => { $codec::put($value, $out) };
    (read $reader:ident) => { $crate::internal::Wire::read($reader)? };
    (read $reader:ident, $codec:ident) => { $codec::read($reader)? };
}

/// Packs up to eight flags into one byte, starting at the lowest bit.
pub fn put_flags<const N: usize>(flags: [bool; N], out: &mut impl Output) {
    let bits = flags
        .iter()
        .rev()
        .fold(0, |bits, &flag| bits << 1 | u8::from(flag));
    out.bytes(&[bits]);
}

/// Reads a byte of flags. Returns `None` if an unknown bit is set.
pub fn read_flags<const N: usize>(reader: &mut Reader<'_>) -> Option<[bool; N]> {
    let bits = reader.u8()?;
    if u32::from(bits) >> N != 0 {
        return None;
    }
    Some(known_flags(bits))
}

/// Unpacks the lowest `N` bits of a byte of flags, ignoring the rest.
pub(crate) fn known_flags<const N: usize>(bits: u8) -> [bool; N] {
    core::array::from_fn(|bit| bits >> bit & 1 != 0)
}

pub use derive_wire as wire;

/// The codec for terms, indexes, sequence numbers and the like.
pub(crate) mod number {
    use super::{Output, Reader, Wire as _};

    /// Exclusive upper bound: high enough that no counter reaches it, and low enough that no sum overflows.
    pub(crate) const MAX: u64 = 1 << 62;

    pub(crate) fn put(number: &u64, out: &mut impl Output) {
        number.put(out);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<u64> {
        reader.u64().filter(|&number| number < MAX)
    }
}

macro_rules! numbers {
    ($($number:ident)+) => {$(
        impl Wire for $number {
            fn put(&self, out: &mut impl Output) {
                out.bytes(&self.to_be_bytes());
            }

            #[inline]
            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                reader.$number()
            }
        }
    )+};
}

numbers!(u8 u16 u32 u64);

/// One byte, 0 or 1.
impl Wire for bool {
    fn put(&self, out: &mut impl Output) {
        out.bytes(&[u8::from(*self)]);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        match reader.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl<const N: usize> Wire for [u8; N] {
    fn put(&self, out: &mut impl Output) {
        out.bytes(self);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        reader.array()
    }
}

/// An IPv6 address and a port. IPv4 addresses are written IPv4-mapped, and read back as IPv4.
impl Wire for SocketAddr {
    fn put(&self, out: &mut impl Output) {
        let ip = match self.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        (ip.octets(), self.port()).put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let (ip, port) = <([u8; 16], u16)>::read(reader)?;
        Some(canonical(Self::new(ip.into(), port)))
    }
}

impl Wire for NodeId {
    fn put(&self, out: &mut impl Output) {
        out.bytes(&self.to_bytes());
    }

    #[inline]
    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        reader.node_id()
    }
}

impl Wire for WallTime {
    fn put(&self, out: &mut impl Output) {
        self.as_unix_micros().put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        reader.u64().map(Self::from_unix_micros)
    }
}

wire! { struct RaftId { node, generation } }
wire! { enum Role { 0 = Eligible, 1 = Observer } }

/// A `bool`, followed by the value if it is `true`.
impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut impl Output) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let is_some = bool::read(reader)?;
        if !is_some {
            return Some(None);
        }
        T::read(reader).map(Some)
    }
}

/// A 16-bit length, followed by UTF-8. The writer keeps it short enough.
impl Wire for String {
    fn put(&self, out: &mut impl Output) {
        debug_assert!(self.len() <= usize::from(u16::MAX));
        (self.len() as u16).put(out);
        out.bytes(self.as_bytes());
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(core::str::from_utf8(reader.long_bytes()?).ok()?.into())
    }
}

/// A 32-bit count, followed by the values.
impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut impl Output) {
        (self.len() as u32).put(out);
        for value in self {
            value.put(out);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        (0..reader.u32()?).map(|_| T::read(reader)).collect()
    }
}

/// Returns the first values, as many as fit into `room` bytes together with their count.
pub fn fitting<T: Wire>(values: impl IntoIterator<Item = T>, room: usize) -> Vec<T> {
    let mut taken = Vec::new();
    let mut len = taken.wire_len();
    for value in values {
        len += value.wire_len();
        if len > room {
            break;
        }
        taken.push(value);
    }
    taken
}

impl<T: Wire> Wire for Box<T> {
    fn put(&self, out: &mut impl Output) {
        T::put(self, out);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        T::read(reader).map(Self::new)
    }
}

macro_rules! tuples {
    ($(($($name:ident $index:tt)+))+) => {$(
        impl<$($name: Wire),+> Wire for ($($name),+) {
            fn put(&self, out: &mut impl Output) {
                $(self.$index.put(out);)+
            }

            fn read(reader: &mut Reader<'_>) -> Option<Self> {
                Some(($($name::read(reader)?),+))
            }
        }
    )+};
}

tuples!((A 0 B 1) (A 0 B 1 C 2) (A 0 B 1 C 2 D 3));
