//! The part of Protocol Buffers that the calls of etcd need: numbers, bytes and nested messages.

use anyhow::{bail, ensure};
use bytes::{Buf as _, Bytes};

const VARINT: u64 = 0;
const DELIMITED: u64 = 2;

/// An encoded message.
#[derive(Clone, Default)]
pub(super) struct Message(pub(super) Vec<u8>);

impl Message {
    pub(super) fn number(self, field: u64, value: u64) -> Self {
        self.varint(field << 3 | VARINT).varint(value)
    }

    pub(super) fn bytes(mut self, field: u64, value: impl AsRef<[u8]>) -> Self {
        self = self
            .varint(field << 3 | DELIMITED)
            .varint(value.as_ref().len() as u64);
        self.0.extend_from_slice(value.as_ref());
        self
    }

    /// Returns a message with this one as its only field.
    pub(super) fn within(self, field: u64) -> Self {
        Self::default().bytes(field, self.0)
    }

    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }
}

/// A received message. A missing field is 0 or empty. A repeated field has its last value.
pub(super) struct Fields(pub(super) Bytes);

impl Fields {
    pub(super) fn number(&self, field: u64) -> anyhow::Result<u64> {
        Ok(self.find(field << 3 | VARINT)?.0)
    }

    pub(super) fn bytes(&self, field: u64) -> anyhow::Result<Bytes> {
        Ok(self.find(field << 3 | DELIMITED)?.1)
    }

    pub(super) fn message(&self, field: u64) -> anyhow::Result<Self> {
        self.bytes(field).map(Self)
    }

    fn find(&self, wanted: u64) -> anyhow::Result<(u64, Bytes)> {
        let (mut input, mut found) = (self.0.clone(), (0, Bytes::new()));
        while !input.is_empty() {
            let (tag, number) = (varint(&mut input)?, varint(&mut input)?);
            let length = match tag & 7 {
                VARINT => 0,
                DELIMITED => usize::try_from(number)?,
                other => bail!("field {} has the unknown wire type {other}", tag >> 3),
            };
            ensure!(length <= input.len(), "field {} is truncated", tag >> 3);
            let bytes = input.split_to(length);
            if tag == wanted {
                found = (number, bytes);
            }
        }
        Ok(found)
    }
}

fn varint(input: &mut Bytes) -> anyhow::Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = input.try_get_u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    bail!("a number is longer than 10 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip_in_standard_encoding() -> anyhow::Result<()> {
        let message = Message::default().number(1, 150).within(3);
        assert_eq!(message.0, [0x1a, 3, 0x08, 0x96, 0x01]);
        let fields = Fields(message.number(20, u64::MAX).bytes(2, "a").bytes(2, "b").0.into());
        assert_eq!(fields.message(3)?.number(1)?, 150);
        assert_eq!((fields.number(20)?, fields.number(4)?), (u64::MAX, 0));
        assert_eq!(fields.bytes(2)?, "b");
        Ok(())
    }

    #[test]
    fn invalid_messages_are_refused() {
        for input in [&[0x08][..], &[0x0a, 2, 0], &[0x0f, 0], &[0xff; 11]] {
            assert!(Fields(input.into()).number(1).is_err(), "{input:?}");
        }
    }
}
