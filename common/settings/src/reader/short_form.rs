//! Settings that are written either as just a URL, or as a table with `url` and other keys.

/// Implements `Serialize` and `Deserialize` for a type written as a URL or a table. A `Table` type with `serde(remote)`
/// must be in scope. `$expected` describes valid input in errors, which an untagged enum would not do.
#[macro_export]
macro_rules! url_or_table {
    ($name:ident, $expected:literal) => {
        impl ::serde::Serialize for $name {
            fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if *self == Self::from(self.url.as_str()) {
                    return ::serde::Serialize::serialize(&self.url, serializer);
                }
                Table::serialize(self, serializer)
            }
        }

        impl<'de> ::serde::Deserialize<'de> for $name {
            fn deserialize<D: ::serde::Deserializer<'de>>(
                deserializer: D,
            ) -> Result<Self, D::Error> {
                deserializer.deserialize_any(UrlOrTableVisitor)
            }
        }

        struct UrlOrTableVisitor;

        impl<'de> ::serde::de::Visitor<'de> for UrlOrTableVisitor {
            type Value = $name;

            fn expecting(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str($expected)
            }

            fn visit_str<E>(self, url: &str) -> Result<$name, E> {
                Ok($name::from(url))
            }

            fn visit_map<A: ::serde::de::MapAccess<'de>>(self, map: A) -> Result<$name, A::Error> {
                Table::deserialize(::serde::de::value::MapAccessDeserializer::new(map))
            }
        }
    };
}
