//! Request bodies as objects of a kind.

use bytes::Bytes;

use crate::custom;
use crate::kinds::Kind;
use crate::limits::{self, MAX_PROBLEMS};
use crate::schema;
use crate::status::{Result, Status};
use crate::tree::{Kind as Form, Tree};
use crate::wire;

/// What is done about fields that the kind does not have, and about fields that are there twice: the query's
/// `fieldValidation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validation {
    /// Nothing is said
    Ignore,
    /// The answer warns
    Warn,
    /// The request is refused
    Strict,
}

impl Validation {
    /// Reads the parameter; the default is `Warn`.
    pub fn new(parameter: Option<&str>) -> Self {
        match parameter {
            Some("Strict") => Self::Strict,
            Some("Ignore") => Self::Ignore,
            _ => Self::Warn,
        }
    }

    /// Warns of the problems or gives the text that refuses them.
    pub(crate) fn judge(
        self,
        mut problems: Vec<String>,
        warn: &mut dyn FnMut(String),
    ) -> std::result::Result<(), String> {
        problems.truncate(MAX_PROBLEMS);
        match self {
            _ if problems.is_empty() => Ok(()),
            Self::Ignore => Ok(()),
            Self::Warn => {
                problems.into_iter().for_each(warn);
                Ok(())
            }
            Self::Strict => Err(format!("strict decoding error: {}", problems.join(", "))),
        }
    }
}

/// Reads the body of a create or update as an object of `kind`, in the form in which the server keeps it: JSON, YAML or
/// protobuf, as its Content-Type says. Nothing is filled in yet.
///
/// # Errors
/// 415 for other media, 413 for too many values. 400: no such text, another kind or version, a value of a wrong type, and under strict validation an
/// unknown field.
pub fn read(
    kind: &Kind,
    content_type: Option<&str>,
    body: Bytes,
    validation: Validation,
    warn: &mut dyn FnMut(String),
) -> Result<Tree> {
    let unrecognized = |why: &str| {
        let name = &kind.kind;
        let start = beginning(&body);
        Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {name}): {why} ({start})"
        ))
    };
    let no_kind = |why: &str| {
        unrecognized(&format!(
            "couldn't get version/kind; json parse error: {why}"
        ))
    };
    let parse = |text: Bytes| Tree::parse(text).map_err(|error| no_kind(&error.to_string()));
    let mut twice = Vec::new();
    let media = content_type
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default()
        .trim();
    let mut tree = match media {
        "" | "application/json" => parse(body.clone())?,
        "application/yaml" => {
            let read = wire::from_yaml_bytes(&body);
            let (json, problems) = read.map_err(|error| unrecognized(&error))?;
            match validation {
                _ if problems.is_empty() => {}
                Validation::Strict => {
                    twice.push(format!("yaml: unmarshal errors:\n{}", problems.join("\n")));
                }
                _ => twice.extend(problems.iter().map(|problem| problem.trim().to_owned())),
            }
            parse(json.into())?
        }
        "application/vnd.kubernetes.protobuf" if !kind.custom => {
            wire::from_protobuf(&kind.schema, kind.root, &body)
                .map_err(|error| unrecognized(&error))?
        }
        _ => {
            let known = "application/json, application/yaml, application/vnd.kubernetes.protobuf";
            let message =
                "the body of the request was in an unknown format - accepted media types include";
            return Err(Status::new(
                415,
                "UnsupportedMediaType",
                format!("{message}: {known}"),
            ));
        }
    };
    limits::check_counts(kind, &tree, None)?;
    if tree.is_null(tree.root()) && !kind.custom {
        tree = Tree::object();
    }
    let root = tree.root();
    if tree.kind(root) != Form::Object {
        let into = r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;
        return Err(no_kind(&format!(
            "json: cannot unmarshal {} into Go value of type {into}",
            schema::word(tree.kind(root))
        )));
    }
    for name in ["apiVersion", "kind"] {
        if let Some(at) = tree
            .get(root, name)
            .filter(|at| !matches!(tree.kind(*at), Form::String | Form::Null))
        {
            let found = schema::word(tree.kind(at));
            return Err(no_kind(&format!(
                "json: cannot unmarshal {found} into Go struct field .{name} of type string"
            )));
        }
    }
    let text = |name| {
        tree.field_str(root, name)
            .map(|text| text.into_owned())
            .unwrap_or_default()
    };
    let (version, name) = (text("apiVersion"), text("kind"));
    let wanted = kind.api_version();
    if kind.custom {
        if name.is_empty() {
            let body = String::from_utf8_lossy(&body);
            return Err(unrecognized(&format!(
                "Object 'Kind' is missing in '{body}'"
            )));
        }
        if !version.is_empty() && version != wanted {
            return Err(Status::bad_request(format!(
                "the API version in the data ({version}) does not match the expected API version ({wanted})"
            )));
        }
        custom::check_type(kind, &tree)?;
    } else if !version.is_empty() && version != wanted || !name.is_empty() && name != kind.kind {
        let short = if version.is_empty() {
            &*kind.version
        } else {
            version.rsplit('/').next().unwrap_or_default()
        };
        let name = if name.is_empty() { &*kind.kind } else { &*name };
        let version = if version.is_empty() {
            &wanted
        } else {
            &version
        };
        return Err(Status::bad_request(format!(
            "{name} in version \"{short}\" cannot be handled as a {}: no kind \"{name}\" is registered for version \"{version}\" \
             in scheme \"pkg/api/legacyscheme/scheme.go:30\"",
            kind.kind
        )));
    }
    complete_with(kind, &mut tree, validation, warn, twice).map_err(|why| {
        let (name, version) = (&kind.kind, &kind.version);
        Status::bad_request(format!(
            "{name} in version \"{version}\" cannot be handled as a {name}: {why}"
        ))
    })?;
    Ok(tree)
}

/// Checks a tree against its kind and gives it the form in which the server keeps it.
///
/// # Errors
/// What is wrong, in words that follow `... cannot be handled as a Pod: `.
pub(crate) fn complete(
    kind: &Kind,
    tree: &mut Tree,
    validation: Validation,
    warn: &mut dyn FnMut(String),
) -> std::result::Result<(), String> {
    complete_with(kind, tree, validation, warn, Vec::new())
}

/// [`complete`], where some problems are known already.
fn complete_with(
    kind: &Kind,
    tree: &mut Tree,
    validation: Validation,
    warn: &mut dyn FnMut(String),
    mut problems: Vec<String>,
) -> std::result::Result<(), String> {
    let found = match kind.custom {
        true => {
            let numbers = tree.normalise_numbers();
            numbers.map_err(|number| limits::out_of_range(&number))?;
            custom::decode(kind, tree)?
        }
        false => schema::decode(&kind.schema, kind.root, tree)?,
    };
    // what YAML has twice is said in its own words
    let told = !problems.is_empty();
    let found = found.into_iter();
    problems.extend(found.filter(|problem| !told || !problem.starts_with("duplicate field")));
    validation.judge(problems, warn)?;
    if !kind.custom {
        let root = tree.root();
        tree.set(root, "apiVersion", &kind.api_version());
        tree.set(root, "kind", &*kind.kind);
    }
    Ok(())
}

/// The first 30 bytes: as they are if they may be JSON, else in hex.
fn beginning(body: &[u8]) -> String {
    const SHOWN: usize = 30;
    let (start, more) = match body.get(..SHOWN) {
        Some(start) if body.len() > SHOWN => (start, " ..."),
        _ => (body, ""),
    };
    match start.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => String::from_utf8_lossy(start).into_owned() + more,
        Some(_) => {
            start
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
                + more
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::Table;

    fn read_config_map(body: &str, validation: Validation) -> (Result<String>, Vec<String>) {
        let table = Table::builtin();
        let kind = table.resource("", "v1", "configmaps").unwrap();
        let mut warnings = Vec::new();
        let tree = read(
            kind,
            None,
            body.to_owned().into(),
            validation,
            &mut |warning| {
                warnings.push(warning);
            },
        );
        (tree.map(|tree| tree.to_string()), warnings)
    }

    #[test]
    fn bodies_that_are_no_objects_are_shown_in_part() {
        for (body, end) in [
            ("", "unexpected end of JSON input (<empty>)"),
            (
                "hello",
                "invalid character 'h' looking for beginning of value (68656c6c6f)",
            ),
            ("{}x", "invalid character 'x' after top-level value ({}x)"),
            (
                r#"{"apiVersion":1,"kind":"ConfigMap"}"#,
                r#"cannot unmarshal number into Go struct field .apiVersion of type string ({"apiVersion":1,"kind":"Config ...)"#,
            ),
        ] {
            let message = read_config_map(body, Validation::Warn)
                .0
                .unwrap_err()
                .message;
            assert!(message.ends_with(end), "{message}");
        }
    }

    #[test]
    fn unknown_fields_are_refused_or_warned_of() {
        let body = r#"{"data":{"a":"1","a":"2"},"x":1}"#;
        let (kept, warnings) = read_config_map(body, Validation::Warn);
        assert_eq!(
            kept.unwrap(),
            r#"{"data":{"a":"2"},"metadata":{},"apiVersion":"v1","kind":"ConfigMap"}"#
        );
        assert_eq!(
            warnings,
            [r#"duplicate field "data.a""#, r#"unknown field "x""#]
        );
        let refused = read_config_map(body, Validation::Strict).0.unwrap_err();
        assert_eq!(
            refused.message,
            r#"ConfigMap in version "v1" cannot be handled as a ConfigMap: strict decoding error: duplicate field "data.a", unknown field "x""#
        );
    }
}
