//! The declaration of a struct that has some of the fields of a k8s-openapi type.

use serde::de::{self, DeserializeOwned, Deserializer, Visitor};

/// A value with some of the fields of [`Whole`](Self::Whole).
///
/// The trait must stay private: `to_whole` returns a value whose dropped fields look absent.
pub(super) trait Part {
    type Whole;

    fn from_whole(whole: Self::Whole) -> Self;

    fn to_whole(&self) -> Self::Whole;

    /// Returns the paths of the dropped fields, for a value at the path `parent`.
    fn dropped_paths(parent: &str) -> Vec<String>;

    /// Returns the path that drops one of the value's own fields.
    fn dropped_path(parent: &str, field: &str) -> String {
        format!("{parent}.{field}")
    }

    /// Returns whether a list keeps this item.
    fn is_kept(&self) -> bool {
        true
    }
}

/// Declares a struct and implements [`Part`] for it. The fields in `whole` are kept as they are,
/// and those in `trimmed` are parts themselves. Functions after them override the trait's defaults.
macro_rules! declare_part {
    (
        $(#[$doc:meta])*
        $name:ident of $whole:ident
        whole { $($field:ident: $field_type:ty,)* }
        trimmed { $($part:ident: $part_type:ty,)* }
        $($overrides:tt)*
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq)]
        #[allow(missing_docs, reason = "k8s-openapi documents the fields")]
        pub struct $name {
            $(pub $field: $field_type,)*
            $(pub $part: $part_type,)*
        }

        impl Part for $name {
            type Whole = api::$whole;

            fn from_whole(whole: api::$whole) -> Self {
                Self {
                    $($field: whole.$field,)*
                    $($part: <$part_type as Part>::from_whole(whole.$part),)*
                }
            }

            fn to_whole(&self) -> api::$whole {
                api::$whole {
                    $($field: Clone::clone(&self.$field),)*
                    $($part: self.$part.to_whole(),)*
                    ..Default::default()
                }
            }

            fn dropped_paths(parent: &str) -> Vec<String> {
                let paths_of = |json: &str| {
                    $(if part::is_same_name(stringify!($part), json) {
                        return <$part_type as Part>::dropped_paths(&format!("{parent}.{json}"));
                    })*
                    let kept = [$(stringify!($field)),*];
                    if kept.iter().any(|rust| part::is_same_name(rust, json)) {
                        return vec![];
                    }
                    vec![Self::dropped_path(parent, json)]
                };
                let names = part::json_names::<api::$whole>();
                names.iter().copied().flat_map(paths_of).collect()
            }

            $($overrides)*
        }
    };
}
pub(super) use declare_part;

impl<T: Part> Part for Option<T> {
    type Whole = Option<T::Whole>;

    fn from_whole(whole: Self::Whole) -> Self {
        whole.map(T::from_whole)
    }

    fn to_whole(&self) -> Self::Whole {
        self.as_ref().map(T::to_whole)
    }

    fn dropped_paths(parent: &str) -> Vec<String> {
        T::dropped_paths(parent)
    }
}

impl<T: Part> Part for Vec<T> {
    type Whole = Vec<T::Whole>;

    fn from_whole(whole: Self::Whole) -> Self {
        // `collect` would reuse the allocation of the whole items, which is many times larger.
        let mut parts = Self::with_capacity(whole.len());
        parts.extend(whole.into_iter().map(T::from_whole).filter(T::is_kept));
        parts
    }

    fn to_whole(&self) -> Self::Whole {
        self.iter().map(T::to_whole).collect()
    }

    fn dropped_paths(parent: &str) -> Vec<String> {
        T::dropped_paths(parent)
    }
}

/// Returns whether two names are those of one field, such as `pod_ips` and `podIPs`.
pub(super) fn is_same_name(rust: &str, json: &str) -> bool {
    let letters = rust.bytes().filter(|byte| *byte != b'_');
    letters.eq(json.bytes().map(|byte| byte.to_ascii_lowercase()))
}

/// Returns the JSON names of the fields of the struct `T`.
pub(super) fn json_names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &'static [&'static str] = &[];
    let _always_fails = T::deserialize(NameRecorder(&mut names));
    names
}

/// A deserializer without data, which records the field names that a struct passes to it.
struct NameRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for NameRecorder<'_> {
    type Error = de::value::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("no data"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
