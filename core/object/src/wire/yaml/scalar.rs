//! The types of scalars in YAML 1.1, as Go's decoder resolves them.

use crate::limits::abridged;
use crate::schema::decode_base64;
use crate::tree::{float_text, quote};

#[derive(Clone)]
pub(super) enum Scalar {
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    /// Also a timestamp, which keeps its text.
    String(String),
    /// The key `<<`.
    Merge,
}

impl Scalar {
    /// Resolves a scalar. `tag` is the name after `!!`, and empty for any other tag.
    pub(super) fn new(text: &str, is_plain: bool, tag: Option<&str>) -> Result<Self, String> {
        let string = || Self::String(text.to_owned());
        match (tag, Self::typed(text)) {
            (None, Some(typed)) if is_plain => Ok(typed),
            (Some("null"), Some(typed @ Self::Null))
            | (Some("bool"), Some(typed @ Self::Bool(_)))
            | (Some("int" | "float"), Some(typed @ Self::Int(_)))
            | (Some("float"), Some(typed @ Self::Float(_)))
            | (Some("merge"), Some(typed @ Self::Merge)) => Ok(typed),
            (Some(tag @ ("null" | "bool" | "int" | "float")), _) => Err(format!(
                "yaml: cannot decode `{}` as a !!{tag}",
                abridged(text, 64)
            )),
            (Some("binary"), _) => match decode_base64(text) {
                Some(bytes) => Ok(Self::String(String::from_utf8_lossy(&bytes).into())),
                None => Err("yaml: !!binary value contains invalid base64 data".to_owned()),
            },
            _ => Ok(string()),
        }
    }

    /// Returns the value of a plain scalar, unless it is a string.
    pub(super) fn typed(text: &str) -> Option<Self> {
        Some(match text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => {
                Self::Bool(true)
            }
            "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False"
            | "FALSE" => Self::Bool(false),
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            "<<" => Self::Merge,
            _ if text.starts_with("._") => return None,
            _ if !text.starts_with(|c| matches!(c, '0'..='9' | '+' | '-' | '.')) => return None,
            _ => {
                let digits = text.replace('_', "");
                integer(&digits).or_else(|| float(&digits))?
            }
        })
    }

    /// Returns the name of the field for a key. `null` has none.
    pub(super) fn into_key(self) -> Option<String> {
        Some(match self {
            Self::Null | Self::Merge => return None,
            Self::Bool(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::Float(value) if value.is_finite() => float_text(value),
            Self::Float(value) => value
                .to_string()
                .replace("inf", ".inf")
                .replace("NaN", ".nan"),
            Self::String(text) => text,
        })
    }

    /// Appends the value as JSON.
    pub(super) fn write(&self, out: &mut Vec<u8>) -> Result<(), String> {
        match self {
            Self::Null => out.extend(b"null"),
            Self::Bool(value) => out.extend(value.to_string().as_bytes()),
            Self::Int(value) => out.extend(value.to_string().as_bytes()),
            Self::Float(value) if value.is_finite() => out.extend(float_text(*value).as_bytes()),
            Self::Float(value) => return Err(format!("json: unsupported value: {value}")),
            Self::String(text) => quote(text, out),
            Self::Merge => quote("<<", out),
        }
        Ok(())
    }
}

fn integer(text: &str) -> Option<Scalar> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = i128::from(u64::from_str_radix(digits, radix).ok()?);
    let value = if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    let fits = unsigned == text || i64::try_from(value).is_ok();
    (fits && !digits.starts_with('+')).then_some(Scalar::Int(value))
}

fn float(text: &str) -> Option<Scalar> {
    text.parse()
        .ok()
        .filter(|value: &f64| value.is_finite())
        .map(Scalar::Float)
}
