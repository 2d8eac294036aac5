//! The syntax of a configuration file: one YAML mapping of scalars and lists of scalars.
//!
//! Scalars keep their text, so `0644` and `1.10` reach their flags as written.

use granit_parser::{Event, Parser, ScalarStyle};

/// A key of the mapping. A null has no values.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) key: String,
    pub(super) line: usize,
    pub(super) values: Vec<String>,
}

#[derive(Copy, Clone, PartialEq)]
enum Expected {
    Mapping,
    Key,
    Value,
    Item,
    End,
}

/// Parses a file. An error has the line and never a value, which may be a secret.
pub(super) fn parse(text: &str) -> Result<Vec<Field>, String> {
    use Expected::{End, Item, Key, Mapping, Value};
    let (mut fields, mut expected) = (Vec::<Field>::new(), Mapping);
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| error.to_string())?;
        let line = span.start.line();
        let invalid = |why: &str| Err(format!("line {line}: {why}"));
        expected = match (expected, event) {
            (Mapping, Event::MappingStart(..)) | (Item, Event::SequenceEnd) => Key,
            (Value, Event::SequenceStart(..)) => Item,
            (Key, Event::MappingEnd) => End,
            (Key, Event::Scalar(key, ..)) => {
                if fields.iter().any(|field| field.key == key) {
                    return invalid(&format!("`{key}` is given twice: use one key with a list"));
                }
                let (key, values) = (key.into_owned(), Vec::new());
                fields.push(Field { key, line, values });
                Value
            }
            (Value | Item, Event::Scalar(text, style, ..)) => {
                if let Some(field) = fields.last_mut().filter(|_| !is_null(&text, style)) {
                    field.values.push(text.trim_end_matches('\n').to_owned());
                }
                if expected == Item { Item } else { Key }
            }
            (_, Event::Scalar(text, style, ..)) if is_null(&text, style) => expected,
            (_, Event::Alias(_)) => return invalid("aliases are not supported: repeat the value"),
            (_, Event::Scalar(..) | Event::MappingStart(..) | Event::SequenceStart(..)) => {
                return invalid(match expected {
                    Mapping | Key => "expected `flag-name: value`",
                    Value | Item => {
                        "expected a flag's value, or a list of them, as on the command line"
                    }
                    End => "expected only one YAML document",
                });
            }
            _ => expected,
        };
    }
    Ok(fields)
}

fn is_null(text: &str, style: ScalarStyle) -> bool {
    style == ScalarStyle::Plain && matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

/// Parses a boolean of YAML 1.1.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}
