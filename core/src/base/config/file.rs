//! Deserializes settings from files with serde.

use super::text::Text;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::fmt;
use core::marker::PhantomData;
use serde::de::{Deserializer, Error, SeqAccess, Unexpected, Visitor};

/// Deserializes one setting. It takes the same form as in an environment variable, except that numbers and
/// booleans may also use the format's native types.
pub(super) fn setting<'de, T: Text, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    deserializer.deserialize_any(Setting(PhantomData))
}

struct Setting<T>(PhantomData<T>);

impl<T: Text> Setting<T> {
    fn read<E: Error>(&self, text: &str, found: Unexpected<'_>) -> Result<T, E> {
        T::read(text).ok_or_else(|| E::invalid_value(found, self))
    }
}

impl<'de, T: Text> Visitor<'de> for Setting<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(T::FORM)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        self.read(text, Unexpected::Str(text))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<T, E> {
        self.read(&value.to_string(), Unexpected::Bool(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<T, E> {
        self.read(&value.to_string(), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<T, E> {
        self.read(&value.to_string(), Unexpected::Signed(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<T, A::Error> {
        let mut items: Vec<String> = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        T::from_list(items).ok_or_else(|| Error::invalid_type(Unexpected::Seq, &self))
    }

    /// JSON uses `null` for an unset value.
    fn visit_unit<E: Error>(self) -> Result<T, E> {
        self.read("none", Unexpected::Unit)
    }
}
