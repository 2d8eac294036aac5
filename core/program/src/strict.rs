//! Decoding that names the field of a mistake, and refuses the fields that a type would drop.

use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt;

/// The longest message. It can quote the input.
const MAX_MESSAGE_BYTES: usize = 512;
/// Above this, a float may be the rounded form of another integer.
const MAX_EXACT_INTEGER: f64 = ((1_u64 << 53) - 1) as f64;

/// A value that does not fit its type.
#[derive(Debug, PartialEq)]
pub(crate) struct Mistake {
    pub(crate) path: Vec<Step>,
    pub(crate) message: String,
}

/// One level of the path to a value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    Field(String),
    Index(usize),
}

/// Decodes `value`. serde hides the unknown fields of a flattened struct, and of an enum that is not
/// externally tagged, so only `deny_unknown_fields` refuses those.
pub(crate) fn decode<T: DeserializeOwned>(value: &Value) -> Result<T, Mistake> {
    // For JSON Schema, 1.0 is an integer. For serde it is not.
    decode_exactly(value).or_else(|_| decode_exactly(&with_integers(value)))
}

/// Returns `value` with each float that is exactly an integer as that integer.
fn with_integers(value: &Value) -> Value {
    let is_whole = |float: &f64| float.fract() == 0.0 && float.abs() <= MAX_EXACT_INTEGER;
    match value {
        Value::Array(elements) => elements.iter().map(with_integers).collect(),
        Value::Object(fields) => {
            let fields = fields.iter();
            fields.map(|(name, it)| (name, with_integers(it))).collect()
        }
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().filter(is_whole);
            whole.map_or_else(|| value.clone(), |float| (float as i64).into())
        }
        other => other.clone(),
    }
}

fn decode_exactly<T: DeserializeOwned>(value: &Value) -> Result<T, Mistake> {
    let mut unknown = None;
    let mut note = |path: serde_ignored::Path<'_>| {
        unknown.get_or_insert_with(|| steps_to(&path));
    };
    let decoded =
        serde_path_to_error::deserialize(serde_ignored::Deserializer::new(value, &mut note));

    // A misspelled field also causes a missing one, and explains it.
    if let Some(path) = unknown {
        let message = "unknown field".to_owned();
        return Err(Mistake { path, message });
    }
    decoded.map_err(|error| {
        use serde_path_to_error::Segment;
        let steps = error.path().iter().filter_map(|segment| match segment {
            Segment::Seq { index } => Some(Step::Index(*index)),
            Segment::Map { key } | Segment::Enum { variant: key } => Some(Step::Field(key.clone())),
            Segment::Unknown => None,
        });
        let mut message = error.inner().to_string();
        if value.is_null() {
            message.insert_str(0, "the value is missing: ");
        }
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Mistake {
            path: steps.collect(),
            message,
        }
    })
}

fn steps_to(path: &serde_ignored::Path<'_>) -> Vec<Step> {
    use serde_ignored::Path;
    let (parent, step) = match path {
        Path::Root => return vec![],
        Path::Seq { parent, index } => (parent, Some(Step::Index(*index))),
        Path::Map { parent, key } => (parent, Some(Step::Field(key.clone()))),
        Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => (parent, None),
    };
    let mut steps = steps_to(parent);
    steps.extend(step);
    steps
}

impl Mistake {
    /// Returns the mistake as one of the value that has the wrong one in `field`.
    pub(crate) fn within(mut self, field: &str) -> Self {
        self.path.insert(0, Step::Field(field.to_owned()));
        self
    }

    /// Returns the path as text, such as `spec.ports[0]`. It is empty for the whole value.
    pub(crate) fn field(&self) -> String {
        let mut text = String::new();
        for step in &self.path {
            match step {
                Step::Field(name) if text.is_empty() => text += name,
                Step::Field(name) => text += &format!(".{name}"),
                Step::Index(index) => text += &format!("[{index}]"),
            }
        }
        text.truncate(text.floor_char_boundary(MAX_MESSAGE_BYTES));
        text
    }
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.field())?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for Mistake {}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Game {
        map: String,
        ports: Option<Vec<Port>>,
    }

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Port {
        number: u16,
    }

    #[test]
    fn float_is_an_integer_only_if_it_is_exactly_one() {
        assert_eq!(decode(&json!({"number": 80.0})), Ok(Port { number: 80 }));
        assert!(decode::<Port>(&json!({"number": 80.5})).is_err());
        assert!(decode::<u64>(&json!(1e17)).is_err());
    }

    #[test]
    fn mistake_names_its_field() {
        for (value, expected) in [
            (json!({"mpa": "a"}), "mpa: unknown field"),
            (json!({}), "missing field `map`"),
            (
                json!({"map": "a", "ports": [{"number": 1, "x": 1}]}),
                "ports[0].x: unknown field",
            ),
            (
                json!({"map": "a", "ports": [{"number": -1}]}),
                "ports[0].number: invalid value: integer `-1`, expected u16",
            ),
        ] {
            assert_eq!(decode::<Game>(&value).unwrap_err().to_string(), expected);
        }
    }
}
