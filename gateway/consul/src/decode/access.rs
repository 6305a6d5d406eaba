//! A list's items and an object's fields, one after the other; each knows where it stands.

use serde::de::{self, IntoDeserializer, MapAccess, SeqAccess};
use serde_json::Value;

use super::{DecodeError, Go};

/// A list's items.
pub(super) struct Items {
    pub(super) of: Go,
    pub(super) items: std::vec::IntoIter<Value>,
}

impl<'de> SeqAccess<'de> for Items {
    type Error = DecodeError;

    fn next_element_seed<T: de::DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        let Some(value) = self.items.next() else {
            return Ok(None);
        };
        let Go {
            field,
            unknown,
            names,
            ..
        } = &self.of;
        let item = Go {
            value,
            field: field.clone(),
            unknown: *unknown,
            names: *names,
        };
        seed.deserialize(item).map(Some)
    }
}

/// An object's fields.
pub(super) struct Entries {
    pub(super) of: Go,
    pub(super) entries: std::vec::IntoIter<(String, Value)>,
    pub(super) value: Option<(String, Value)>,
}

impl<'de> MapAccess<'de> for Entries {
    type Error = DecodeError;

    fn next_key_seed<K: de::DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        let Some((key, value)) = self.entries.next() else {
            return Ok(None);
        };
        self.value = Some((key.clone(), value));
        seed.deserialize(key.into_deserializer()).map(Some)
    }

    fn next_value_seed<V: de::DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        let (key, value) = self.value.take().unwrap_or_default();
        seed.deserialize(self.of.inner(value, &key))
    }
}
