//! Deserializes a [`Setting`] as the type of its field. Unambiguous variations are accepted: a number or boolean
//! written as a string, a single value for a list, an enum variant in upper case.

use serde::{
    de::{
        DeserializeSeed, Deserializer, Error as _, IntoDeserializer, MapAccess, SeqAccess,
        Unexpected, Visitor,
        value::{MapAccessDeserializer, StrDeserializer},
    },
    forward_to_deserialize_any,
};
use toml::Value;

use super::{
    deserialize_error::{DeserializeError, DeserializeErrorKind, one_of},
    list::members,
    value::{Kind, Setting},
};

impl Setting {
    /// Returns the value if it is a string.
    fn text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) | Kind::Scalar(Value::String(text)) => Some(text),
            _ => None,
        }
    }
}

/// Generates methods that parse strings for numeric fields.
macro_rules! from_text {
    ($($method:ident => $visit:ident: $type:ty),* $(,)?) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
            let Some(text) = self.text() else {
                return self.deserialize_any(visitor);
            };
            match text.trim().replace('_', "").parse::<$type>() {
                Ok(value) => visitor.$visit(value),
                Err(_) => Err(DeserializeError::invalid_value(Unexpected::Str(text), &visitor)),
            }
        })*
    };
}

impl<'de> Deserializer<'de> for &Setting {
    type Error = DeserializeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        match &self.kind {
            Kind::Table(table) => visitor.visit_map(TableReader {
                entries: table.iter(),
                value: None,
            }),
            Kind::Array(items) => visitor.visit_seq(ArrayReader { items, next: 0 }),
            Kind::Scalar(Value::String(text)) => visitor.visit_str(text),
            Kind::Scalar(Value::Integer(number)) => visitor.visit_i64(*number),
            Kind::Scalar(Value::Float(number)) => visitor.visit_f64(*number),
            Kind::Scalar(Value::Boolean(boolean)) => visitor.visit_bool(*boolean),
            Kind::Scalar(other) => visitor.visit_string(other.to_string()),
            Kind::Text(text) => match self.parsed(text) {
                // Pass strings, dates and floats as the original text, so that the field sees how they were written.
                None
                | Some(Setting {
                    kind: Kind::Scalar(Value::String(_) | Value::Datetime(_) | Value::Float(_)),
                    ..
                }) => visitor.visit_str(text),
                Some(setting) => setting.deserialize_any(visitor),
            },
            Kind::Null => visitor.visit_unit(),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        let word = match (&self.kind, self.text()) {
            (Kind::Scalar(Value::Integer(number)), _) => number.to_string(),
            (_, Some(text)) => text.trim().to_ascii_lowercase(),
            _ => return self.deserialize_any(visitor),
        };
        match &*word {
            "true" | "yes" | "on" | "1" => visitor.visit_bool(true),
            "false" | "no" | "off" | "0" => visitor.visit_bool(false),
            _ => Err(DeserializeError::invalid_value(
                Unexpected::Str(&word),
                &visitor,
            )),
        }
    }

    from_text! {
        deserialize_i8 => visit_i64: i64, deserialize_i16 => visit_i64: i64,
        deserialize_i32 => visit_i64: i64, deserialize_i64 => visit_i64: i64,
        deserialize_u8 => visit_u64: u64, deserialize_u16 => visit_u64: u64,
        deserialize_u32 => visit_u64: u64, deserialize_u64 => visit_u64: u64,
        deserialize_f32 => visit_f64: f64, deserialize_f64 => visit_f64: f64,
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        match &self.kind {
            Kind::Text(text) => visitor.visit_str(text),
            // Accept an integer for a string field, because a name may consist of digits.
            Kind::Scalar(Value::Integer(number)) => visitor.visit_string(number.to_string()),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        match &self.kind {
            Kind::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, DeserializeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        let parsed = match &self.kind {
            Kind::Array(_) | Kind::Null => return self.deserialize_any(visitor),
            Kind::Text(text) => self.parsed(text).map(|setting| setting.kind),
            _ => None,
        };
        let listed = |kind: fn(String) -> Kind, text: &str| -> Vec<Setting> {
            let members = members(text).into_iter().map(|member| Setting {
                kind: kind(member.to_owned()),
                origin: self.origin.clone(),
            });
            members.collect()
        };
        let items = match (&self.kind, parsed) {
            (Kind::Table(_), _) | (_, Some(Kind::Table(_))) => {
                return Err(DeserializeErrorKind::OneTable.into());
            }
            (_, Some(Kind::Array(items))) => items,
            (Kind::Text(text), _) => listed(Kind::Text, text),
            // Reject an empty string for a list: it may be empty by mistake, and an empty list often means "all".
            (Kind::Scalar(Value::String(text)), _) if text.trim().is_empty() => {
                return Err(DeserializeError::custom(
                    "empty; write `[]` for an empty list",
                ));
            }
            (Kind::Scalar(Value::String(text)), _) => {
                listed(|member| Kind::Scalar(Value::String(member)), text)
            }
            _ => {
                let items = std::slice::from_ref(self);
                return visitor.visit_seq(ArrayReader { items, next: 0 });
            }
        };
        visitor.visit_seq(ArrayReader {
            items: &items,
            next: 0,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DeserializeError> {
        if let Kind::Text(text) = &self.kind
            && let Some(Setting {
                kind: Kind::Table(table),
                ..
            }) = self.parsed(text)
        {
            return visitor.visit_map(TableReader {
                entries: table.iter(),
                value: None,
            });
        }
        match &self.kind {
            Kind::Array(_) => Err(DeserializeErrorKind::List.into()),
            Kind::Scalar(_) | Kind::Text(_) => Err(DeserializeErrorKind::NoTable.into()),
            Kind::Table(_) | Kind::Null => self.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DeserializeError> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DeserializeError> {
        match (&self.kind, self.text()) {
            (_, Some(text)) => {
                let word = text.trim();
                let mut known = variants.iter();
                let known = known.find(|known| known.eq_ignore_ascii_case(word));
                let word: StrDeserializer<'_, DeserializeError> =
                    known.copied().unwrap_or(word).into_deserializer();
                word.deserialize_enum(name, variants, visitor)
            }
            (Kind::Table(table), _) => MapAccessDeserializer::new(TableReader {
                entries: table.iter(),
                value: None,
            })
            .deserialize_enum(name, variants, visitor),
            _ => Err(DeserializeError::custom(format!(
                "expected {}",
                one_of(variants)
            ))),
        }
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

struct TableReader<'a> {
    entries: std::collections::btree_map::Iter<'a, String, Setting>,
    value: Option<(&'a String, &'a Setting)>,
}

impl<'de> MapAccess<'de> for TableReader<'_> {
    type Error = DeserializeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DeserializeError> {
        let Some((key, setting)) = self.entries.next() else {
            return Ok(None);
        };
        self.value = Some((key, setting));
        let text: StrDeserializer<'_, DeserializeError> = key.as_str().into_deserializer();
        seed.deserialize(text)
            .map(Some)
            .map_err(|error| error.within(setting, key.clone()))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DeserializeError> {
        let (key, setting) = self
            .value
            .take()
            .ok_or_else(|| DeserializeError::custom("no key"))?;
        seed.deserialize(setting)
            .map_err(|error| error.within(setting, key.clone()))
    }
}

struct ArrayReader<'a> {
    items: &'a [Setting],
    next: usize,
}

impl<'de> SeqAccess<'de> for ArrayReader<'_> {
    type Error = DeserializeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DeserializeError> {
        let Some(setting) = self.items.get(self.next) else {
            return Ok(None);
        };
        let index = self.next;
        self.next += 1;
        seed.deserialize(setting)
            .map(Some)
            .map_err(|error| error.within(setting, format!("[{index}]")))
    }
}
