//! JSON as Go's `encoding/json` decodes it, because images are only ever tested against that.
//!
//! | input | result |
//! |---|---|
//! | a key in another case | matches the field |
//! | `null` | the zero value; it clears an earlier list, map or `Option`, and keeps anything else |
//! | a repeated key | objects are merged; otherwise the last value counts |
//! | invalid UTF-8, half a surrogate pair | U+FFFD |
//! | an unknown field | skipped, however deep it is or whatever numbers it has |
//!
//! A missing field is left to serde, so structs need `#[serde(default)]`.

use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeOwned, Error as _, IntoDeserializer, MapAccess, SeqAccess, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Result, value::RawValue};
use std::{collections::BTreeMap, fmt};

/// The maximum length of a list or an object. `{}` has two bytes, and may decode to hundreds.
const MAX_ITEMS: usize = 1 << 16;

/// Decodes a whole document.
pub(crate) fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let text = without_lone_surrogates(&to_text(bytes));
    T::deserialize(Values(vec![serde_json::from_str(&text)?]))
}

/// Replaces each byte that is not part of valid UTF-8. `from_utf8_lossy` replaces several at once.
pub(crate) fn to_text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

fn without_lone_surrogates(mut text: &str) -> String {
    /// The length of `\uXXXX`.
    const ESCAPE_BYTES: usize = 6;
    let unit = |text: &str, at: usize| {
        let digits = text.get(at..at + ESCAPE_BYTES)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16).ok()
    };

    let mut clean = String::with_capacity(text.len());
    while let Some(start) = text.find('\\') {
        clean.push_str(&text[..start]);
        text = &text[start..];

        let length = match (unit(text, 0), unit(text, ESCAPE_BYTES)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 2 * ESCAPE_BYTES,
            (Some(0xd800..=0xdfff), _) => {
                clean.push_str("\\ufffd");
                text = &text[ESCAPE_BYTES..];
                continue;
            }
            _ if text.starts_with("\\\\") => 2,
            _ => 1,
        };
        clean.push_str(&text[..length]);
        text = &text[length..];
    }
    clean + text
}

/// All the values that a document gives for one place, in order.
struct Values<'a>(Vec<&'a RawValue>);

impl<'a> Values<'a> {
    /// Returns the last value that is not null. All of them must be of the type `T`.
    fn last<T: Deserialize<'a> + Default>(&self) -> Result<T> {
        let mut last = T::default();
        for value in self.0.iter().filter(|value| !is_null(value)) {
            last = parse(value)?;
        }
        Ok(last)
    }

    fn since_last_null(mut self) -> Self {
        let null = self.0.iter().rposition(|value| is_null(value));
        Self(self.0.split_off(null.map_or(0, |at| at + 1)))
    }

    /// Returns the members of all the values, which must be objects or null.
    fn members(&self) -> Result<Vec<(String, &'a RawValue)>> {
        let mut all = Vec::new();
        for value in self.0.iter().filter(|value| !is_null(value)) {
            all.extend(parse::<Members<'a>>(value)?.0);
            check_length::<Error>(all.len())?;
        }
        Ok(all)
    }
}

macro_rules! scalars {
    ($($method:ident: $visit:ident,)*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.last()?)
        }
    )*};
}

impl<'a> Deserializer<'a> for Values<'a> {
    type Error = Error;

    scalars! {
        deserialize_bool: visit_bool,
        deserialize_i32: visit_i32,
        deserialize_i64: visit_i64,
        deserialize_u32: visit_u32,
        deserialize_u64: visit_u64,
        deserialize_f64: visit_f64,
        deserialize_str: visit_string,
        deserialize_string: visit_string,
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let values = self.since_last_null();
        if values.0.is_empty() {
            return visitor.visit_none();
        }
        visitor.visit_some(values)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let Items(items) = self.since_last_null().last::<Items<'a>>()?;
        let items = items.into_iter().map(|item| Values(vec![item]));
        visitor.visit_seq(SeqDeserializer::<_, Error>::new(items))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let members = BTreeMap::from_iter(self.since_last_null().members()?);
        let entries = members.into_iter().map(|(k, v)| (k, Values(vec![v])));
        visitor.visit_map(MapDeserializer::<_, Error>::new(entries))
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let mut given = BTreeMap::<&str, Vec<&RawValue>>::new();
        for (key, value) in self.members()? {
            let exact = fields.iter().find(|field| **field == key);
            let folded = || fields.iter().find(|field| fold(field).eq(fold(&key)));
            if let Some(field) = exact.or_else(folded) {
                given.entry(*field).or_default().push(value);
            }
        }

        let entries = given.into_iter().map(|(k, v)| (k, Values(v)));
        visitor.visit_map(MapDeserializer::<_, Error>::new(entries))
    }

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let last = self.0.last().copied().map_or("null", RawValue::get);
        (&mut serde_json::Deserializer::from_str(last)).deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        <W: Visitor<'a>>
        i8 i16 i128 u8 u16 u128 f32 char bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Error> for Values<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The members of an object in order, with repeated keys.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Deserialize<'a> for Members<'a> {
    fn deserialize<D: Deserializer<'a>>(from: D) -> std::result::Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> std::result::Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
            check_length::<A::Error>(self.0.len())?;
        }
        Ok(self)
    }
}

/// The items of a list.
#[derive(Default)]
struct Items<'a>(Vec<&'a RawValue>);

impl<'a> Deserialize<'a> for Items<'a> {
    fn deserialize<D: Deserializer<'a>>(from: D) -> std::result::Result<Self, D::Error> {
        from.deserialize_seq(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Items<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'a>>(mut self, mut list: A) -> std::result::Result<Self, A::Error> {
        while let Some(item) = list.next_element()? {
            self.0.push(item);
            check_length::<A::Error>(self.0.len())?;
        }
        Ok(self)
    }
}

fn check_length<E: serde::de::Error>(length: usize) -> std::result::Result<(), E> {
    if length > MAX_ITEMS {
        return Err(E::custom(format_args!("over {MAX_ITEMS} items")));
    }
    Ok(())
}

/// Decodes one value. An error quotes it, because its line and column are not the document's.
fn parse<'a, T: Deserialize<'a>>(value: &'a RawValue) -> Result<T> {
    serde_json::from_str(value.get()).map_err(|e| {
        let why = e.to_string();
        let why = why.rsplit_once(" at line ").map_or(&*why, |(why, _)| why);
        Error::custom(format_args!("{why:.200} in `{:.60}`", value.get()))
    })
}

fn is_null(value: &RawValue) -> bool {
    value.get() == "null"
}

/// Folds case as far as it matters for ASCII names: two other letters fold to ASCII in Unicode.
fn fold(name: &str) -> impl Iterator<Item = char> {
    name.chars().map(|letter| match letter {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Sample {
        os: String,
        size: u64,
        list: Vec<String>,
        map: BTreeMap<String, String>,
        inner: Option<Box<Sample>>,
    }

    #[test]
    fn odd_spellings_decode_like_their_plain_forms() {
        let deep = format!(r#"{{"x":{}{}}}"#, "[".repeat(5000), "]".repeat(5000));
        for (odd, plain) in [
            (&b"null"[..], "{}"),
            (br#"{"os":null,"size":null,"list":null,"map":null}"#, "{}"),
            (br#"{"OS":"a","\u017fize":1}"#, r#"{"os":"a","size":1}"#),
            (br#"{"os":"a","Os":"b","os":null}"#, r#"{"os":"b"}"#),
            (br#"{"list":["a"],"list":null}"#, "{}"),
            (br#"{"list":[null,"a"]}"#, r#"{"list":["","a"]}"#),
            (
                br#"{"map":{"a":"1","b":"2"},"map":{"b":null,"B":"3"}}"#,
                r#"{"map":{"a":"1","b":"","B":"3"}}"#,
            ),
            (
                br#"{"inner":{"os":"a"},"INNER":{"size":1}}"#,
                r#"{"inner":{"os":"a","size":1}}"#,
            ),
            (b"{\"os\":\"\xe2\x82!\"}", r#"{"os":"\ufffd\ufffd!"}"#),
            (
                br#"{"os":"\ud800\ud83d\ude00\\ud800\udc00"}"#,
                r#"{"os":"\ufffd\ud83d\ude00\\ud800\ufffd"}"#,
            ),
            (br#"{"x":1e999}"#, "{}"),
            (deep.as_bytes(), "{}"),
        ] {
            let expected: Sample = serde_json::from_str(plain).unwrap();
            assert_eq!(from_slice::<Sample>(odd).unwrap(), expected, "{plain}");
        }
    }

    #[test]
    fn long_list_or_object_is_rejected() {
        for text in [
            format!(r#"{{"list":[{}null]}}"#, "null,".repeat(MAX_ITEMS)),
            format!(r#"{{{}"x":0}}"#, r#""x":0,"#.repeat(MAX_ITEMS)),
        ] {
            let error = from_slice::<Sample>(text.as_bytes()).unwrap_err();
            assert!(error.to_string().contains("over 65536 items"), "{error}");
        }
    }

    #[test]
    fn wrong_types_and_broken_syntax_are_rejected() {
        for text in [
            r#"{"os":1,"os":"a"}"#,
            r#"{"size":1.0}"#,
            r#"{"size":"1"}"#,
            r#"{"list":"a"}"#,
            r#"{"os":"\"#,
            "[]",
            "{} {}",
            "\u{feff}{}",
            "",
        ] {
            assert!(from_slice::<Sample>(text.as_bytes()).is_err(), "{text}");
        }
    }
}
