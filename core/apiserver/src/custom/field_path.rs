//! The paths by which rules and selectable fields name a field of a schema: `.a.b` or `.a['b.c']`.
//!
//! Source: `ValidFieldPath` in
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel/validation.go`.

use super::json::Json;

/// Returns the path as errors write it, and the schema of the field.
pub(super) fn resolve<'a>(
    mut schema: Json<'a>,
    mut rest: &str,
    allows_brackets: bool,
) -> Result<(String, Json<'a>), &'static str> {
    let mut path = String::new();
    while !rest.is_empty() {
        let name;
        (name, rest) = match rest.split_at_checked(1) {
            Some((".", "")) => return Err("unexpected end of JSON path"),
            Some((".", after)) => {
                let (name, after) =
                    after.split_at(after.find(['.', '[', ']']).unwrap_or(after.len()));
                (name.to_owned(), after)
            }
            Some(("[", _)) if !allows_brackets => return Err("array notation is not allowed"),
            Some(("[", after)) => quoted(after).ok_or("expected a name in single quotes, and ]")?,
            _ => return Err("expected [ or ."),
        };
        let found = if schema.get("properties").is_some() {
            path.extend([if path.is_empty() { "" } else { "." }, &name]);
            schema
                .children("properties")
                .find(|property| property.key() == name)
        } else {
            path.extend(["[", &name, "]"]);
            schema.get("additionalProperties")
        };
        schema = found.ok_or("does not refer to a valid field")?;
    }
    Ok((path, schema))
}

/// Reads `'NAME']`, and returns the name and the text after it.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut chars = text.strip_prefix('\'')?.chars();
    let mut name = String::new();
    loop {
        name.push(match chars.next()? {
            '\'' => return Some((name, chars.as_str().strip_prefix(']')?)),
            '\\' => "\x07\x08\x0c\n\r\t\x0b'\\"
                .chars()
                .nth("abfnrtv'\\".find(chars.next()?)?)?,
            other => other,
        });
    }
}
