//! Decodes request bodies into objects of a kind.
//!
//! Sources: `k8s.io/apiserver/pkg/endpoints/handlers/create.go` and
//! `k8s.io/apiserver/pkg/endpoints/handlers/rest.go`.

use bytes::Bytes;

use crate::kinds::Kind;
use crate::limits::{self, MAX_PROBLEMS};
use crate::schema::{self, DecodeError, MessageStyle};
use crate::status::{FieldError, Result, Status};
use crate::tree::{Kind as Form, Pass, Tree, Value};
use crate::wire;

/// The handling of unknown and duplicate fields: the query parameter `fieldValidation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validation {
    /// They are ignored silently.
    Ignore,
    /// The response has a warning for each.
    Warn,
    /// The request is rejected.
    Strict,
}

impl Validation {
    /// Parses the query parameter. The default is `Warn`.
    pub fn new(parameter: Option<&str>) -> Self {
        match parameter {
            Some("Strict") => Self::Strict,
            Some("Ignore") => Self::Ignore,
            _ => Self::Warn,
        }
    }

    /// Adds warnings for the problems, or returns the message that rejects them.
    #[doc(hidden)]
    pub fn judge(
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

/// Decodes the body of a create or update into the stored form of `kind`. The body is JSON, YAML or
/// protobuf, according to its Content-Type. Defaults are not applied.
///
/// # Errors
/// 415 for other media types, 413 for too many values. 400 for a syntax error, another kind or
/// version, a value of the wrong type, or an unknown field under strict validation.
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
        "" | "application/json" => {
            let mut tree = parse(body.clone())?;
            if !kind.custom {
                tree.merge_duplicates();
            }
            tree
        }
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
        check_type(kind, &tree)?;
    } else if !version.is_empty() && version.strip_prefix('/').unwrap_or(&version) != wanted
        || !name.is_empty() && name != kind.kind
    {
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
    keep_reset(kind, &mut tree);
    complete_with(kind, &mut tree, validation, warn, twice).map_err(|error| {
        let why = error.message;
        let (name, version) = (&kind.kind, &kind.version);
        Status::bad_request(format!(
            "{name} in version \"{version}\" cannot be handled as a {name}: {why}"
        ))
    })?;
    Ok(tree)
}

/// Rewrites `managedFields: []`, which decoding would drop, to `[{}]`. In a built-in kind both reset
/// the ownership.
pub(crate) fn keep_reset(kind: &Kind, tree: &mut Tree) {
    if let Some(entries) = tree.path(&["metadata", "managedFields"])
        && !kind.custom
        && tree.kind(entries) == Form::Array
        && tree.is_empty(entries)
    {
        tree.push(entries, Value::Object);
    }
}

/// Checks a tree against its kind and normalizes it to the stored form.
///
/// # Errors
/// The text that follows `... cannot be handled as a Pod: `.
#[doc(hidden)]
pub fn complete(
    kind: &Kind,
    tree: &mut Tree,
    validation: Validation,
    warn: &mut dyn FnMut(String),
) -> std::result::Result<(), String> {
    complete_with(kind, tree, validation, warn, Vec::new()).map_err(|error| error.message)
}

/// Rejects an object of another kind or version than that of the path.
///
/// # Errors
/// 422, reported for the object's own kind.
#[doc(hidden)]
pub fn check_type(kind: &Kind, object: &Tree) -> Result<()> {
    let text = |path: &[&str]| object.text(object.root(), path);
    let mut errors = Vec::new();
    for (name, wanted) in [("kind", &*kind.kind), ("apiVersion", &*kind.api_version())] {
        let given = text(&[name]);
        if !given.is_empty() && *given != *wanted {
            errors.push(FieldError::invalid(
                name,
                &*given,
                format!("must be {wanted}"),
            ));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let own = text(&["kind"]);
    let name = text(&["metadata", "name"]);
    Err(Status::invalid(&kind.group, &own, &name, errors))
}

/// Runs [`complete`] on the parts of `tree` that differ from `old`, which is in stored form.
#[doc(hidden)]
pub fn complete_changed(
    kind: &Kind,
    old: Option<&Tree>,
    tree: &mut Tree,
    validation: Validation,
    warn: &mut dyn FnMut(String),
) -> std::result::Result<(), String> {
    kind.schema
        .skip_unchanged(Pass::Decode, kind.root, old, tree);
    complete_with(kind, tree, validation, warn, Vec::new()).map_err(|error| error.message)
}

/// Runs [`complete`] with problems that were found earlier.
pub(crate) fn complete_with(
    kind: &Kind,
    tree: &mut Tree,
    validation: Validation,
    warn: &mut dyn FnMut(String),
    mut problems: Vec<String>,
) -> std::result::Result<(), DecodeError> {
    let found = if kind.custom {
        let numbers = tree.normalise_numbers();
        numbers.map_err(|number| limits::out_of_range(&number))?;
        crate::prune::run(kind, tree, false)?
    } else {
        let at = tree.root();
        let unknown =
            schema::unknown_fields(MessageStyle::Json, &kind.schema, kind.root, tree, at)?;
        schema::problems(tree, &unknown)
    };
    problems.extend(found);
    validation.judge(problems, warn)?;
    if !kind.custom {
        let root = tree.root();
        tree.set(root, "apiVersion", &kind.api_version());
        tree.set(root, "kind", &*kind.kind);
    }
    Ok(())
}

/// Returns the first 30 bytes: as they are if they may be JSON, else in hex.
fn beginning(body: &[u8]) -> String {
    const MAX_EXCERPT_BYTES: usize = 30;
    let (start, more) = match body.get(..MAX_EXCERPT_BYTES) {
        Some(start) if body.len() > MAX_EXCERPT_BYTES => (start, " ..."),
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
    fn error_for_non_object_body_has_an_excerpt() {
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
    fn unknown_fields_are_rejected_or_cause_a_warning() {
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
