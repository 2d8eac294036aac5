//! Estimates of the memory that a step of a page takes, made without taking it.

use serde_json::Value;

/// The first node of a `BTreeMap`, which has room for eleven entries.
const MAP_BYTES: usize = 640;
/// The first allocation of a `Vec`, which has room for four values.
const LIST_BYTES: usize = 128;
/// A further value, with its share of unused room and the allocations of its strings.
const VALUE_BYTES: usize = 96;
/// The markup around a line of YAML, or its entry in a diff.
const LINE_BYTES: usize = 40;
/// The width at which long strings are folded.
const LINE_CHARACTERS: usize = 80;
/// Markup is copied into its section, the page and the document.
pub(crate) const MARKUP_COPIES: usize = 4;

/// Returns the size of the `Value` that JSON decodes to.
pub(crate) fn decoded(json: &[u8]) -> usize {
    let mut bytes = json.len();
    let mut is_in_string = false;
    let mut rest = json;
    while let [byte, after @ ..] = rest {
        rest = after;
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => rest = rest.get(1..).unwrap_or_default(),
            _ if is_in_string => {}
            b'{' if !rest.starts_with(b"}") => bytes += MAP_BYTES,
            b'[' => bytes += LIST_BYTES,
            b',' => bytes += VALUE_BYTES,
            _ => {}
        }
    }
    bytes
}

/// Returns the memory for showing a text in a page.
pub(crate) fn shown(text: &str) -> usize {
    let mut bytes = text.len();
    for byte in text.as_bytes() {
        // Escapes such as `&quot;` have up to six bytes.
        if matches!(byte, b'"' | b'&' | b'<' | b'>' | 0..b'\n' | 0x0e..b' ') {
            bytes += 5;
        }
    }
    bytes * MARKUP_COPIES
}

/// Returns the memory for showing a value as YAML, indented by `depth` levels. The decoder has
/// bounded the recursion.
pub(crate) fn printed(value: &Value, depth: usize) -> usize {
    let line = (LINE_BYTES + 2 * depth) * MARKUP_COPIES;
    line + match value {
        Value::String(text) => {
            shown(text) + line * (text.matches('\n').count() + text.len() / LINE_CHARACTERS)
        }
        Value::Array(items) => items
            .iter()
            .map(|item| printed(item, depth + 1))
            .sum::<usize>(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| shown(name) + printed(field, depth + 1))
            .sum::<usize>(),
        _ => 0,
    }
}
