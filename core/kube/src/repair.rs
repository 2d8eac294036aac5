//! Repairs of JSON that Kubernetes' Go decoders accept and serde rejects.

use serde_json::Value;

/// Returns `json` with each lone surrogate escape replaced by U+FFFD, as Go does, and with each
/// `fieldsV1` of `managedFields` emptied, which can nest deeper than serde_json's 128 levels.
pub(crate) fn text(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find('"') {
        let (before, tail) = rest.split_at(start);
        let (string, tail) = tail.split_at(string_length(tail));
        out.push_str(before);
        push_string(string, &mut out);
        rest = tail;
        if string == "\"fieldsV1\""
            && let Some(value) = tail.trim_start().strip_prefix(':').map(str::trim_start)
            && let Some(length) = object_length(value)
        {
            out.push_str(":{}");
            rest = &value[length..];
        }
    }
    out + rest
}

/// Sets a missing `lastTransitionTime` of status conditions to Go's zero time. Kubernetes stores
/// such conditions, but k8s-openapi's `Condition` requires the field.
pub(crate) fn transition_times(json: &str) -> serde_json::Result<String> {
    let mut object: Value = serde_json::from_str(json)?;
    let conditions = object.pointer_mut("/status/conditions");
    for condition in conditions
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if condition.is_object() && condition["lastTransitionTime"].is_null() {
            condition["lastTransitionTime"] = "0001-01-01T00:00:00Z".into();
        }
    }
    Ok(object.to_string())
}

/// Returns the length of the string literal that `text` starts with, quotes included.
fn string_length(text: &str) -> usize {
    let mut at = 1;
    while let Some(byte) = text.as_bytes().get(at) {
        match byte {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}

/// Returns the length of the JSON object at the start of `text`, if it is complete.
fn object_length(text: &str) -> Option<usize> {
    text.strip_prefix('{')?;
    let (mut at, mut depth) = (1, 1usize);
    while depth > 0 {
        match text.as_bytes().get(at)? {
            b'"' => at += string_length(&text[at..]) - 1,
            b'{' => depth += 1,
            b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    Some(at)
}

fn push_string(mut rest: &str, out: &mut String) {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let (length, is_lone) = match (unit(rest), rest.get(6..).and_then(unit)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => (12, false),
            (Some(0xD800..=0xDFFF), _) => (6, true),
            _ => (rest.ceil_char_boundary(2), false),
        };
        out.push_str(if is_lone { "\\ufffd" } else { &rest[..length] });
        rest = &rest[length..];
    }
    out.push_str(rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lone_surrogates_and_managed_fields_change() {
        for (json, expected) in [
            (
                r#"{"a\ud800":"\udc00\ud83d"}"#,
                r#"{"a\ufffd":"\ufffd\ufffd"}"#,
            ),
            (
                r#"["\ud83d\ude00","\\ud800","\"é"]"#,
                r#"["\ud83d\ude00","\\ud800","\"é"]"#,
            ),
            (
                r#"{"fieldsV1" : {"f:}":{}},"b":1}"#,
                r#"{"fieldsV1":{},"b":1}"#,
            ),
            (
                r#"{"fieldsType":"fieldsV1","b":{"c":1}}"#,
                r#"{"fieldsType":"fieldsV1","b":{"c":1}}"#,
            ),
        ] {
            assert_eq!(text(json), expected);
        }
    }

    proptest::proptest! {
        #[test]
        fn repair_of_any_text_is_idempotent(json in r#"("fieldsV1":|\\ud800|\\udc00|[{}"\\ué]){0,12}"#) {
            let once = text(&json);
            proptest::prop_assert_eq!(text(&once), once);
        }
    }
}
