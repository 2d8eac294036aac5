//! The options of write requests.
//!
//! Source: `k8s.io/apimachinery/pkg/apis/meta/v1/validation/validation.go`.

use super::{Query, Request};
use bytes::Bytes;
use luthier_object::{
    status::{BadValue, FieldError, FieldErrorKind, Result, Status, go_quote},
    tree::{Kind as Form, Tree},
    wire,
};

const META: &str = "meta.k8s.io";

/// Checks `dryRun`, `fieldManager` and `fieldValidation`. `kind` is that of the options, such as
/// `CreateOptions`.
pub(crate) fn check_write_options(query: &Query, kind: &str) -> Result<()> {
    check(query, kind, Vec::new())
}

/// Runs [`check_write_options`] for a patch. Apply needs a manager, and only apply can be forced.
pub(crate) fn check_patch_options(query: &Query, is_apply: bool) -> Result<()> {
    let error = if is_apply {
        query
            .some("fieldManager")
            .is_none()
            .then(|| FieldError::required("fieldManager", "is required for apply patch"))
    } else {
        query
            .get("force")
            .map(|_| FieldError::forbidden("force", "may not be specified for non-apply patch"))
    };
    check(query, "PatchOptions", error.into_iter().collect())
}

fn check(query: &Query, kind: &str, mut errors: Vec<FieldError>) -> Result<()> {
    let manager = query.get("fieldManager").unwrap_or("");
    if manager.len() > 128 {
        errors.push(FieldError::too_long("fieldManager", 128));
    }
    let control_character = manager.chars().enumerate().find(|(_, c)| c.is_control());
    if let Some((i, c)) = control_character {
        let why = format!("invalid character {} (at position {i})", code_point(c));
        errors.push(FieldError::invalid("fieldManager", manager, why));
    }
    errors.extend(dry_run(query.all("dryRun").map(str::to_owned).collect()));
    if let Some(v) = query.get("fieldValidation")
        && !matches!(v, "" | "Ignore" | "Strict" | "Warn")
    {
        let known = ["", "Ignore", "Strict", "Warn"];
        errors.push(FieldError::not_supported("fieldValidation", v, &known));
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(META, kind, "", errors))
}

fn code_point(c: char) -> String {
    format!("U+{:04X}", c as u32)
}

fn dry_run(values: Vec<String>) -> Option<FieldError> {
    if values.iter().all(|v| v == "All") {
        return None;
    }
    let shown: Vec<String> = values.iter().map(|v| go_quote(v)).collect();
    let shown = BadValue::plain(format!("[{}]", shown.join(",")));
    let kind = FieldErrorKind::NotSupported;
    let detail = "supported values: \"All\"";
    Some(FieldError::new(kind, "dryRun", Some(shown), detail))
}

/// The options of a delete request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeleteOptions {
    /// The requested grace period in seconds.
    pub grace: Option<i64>,
    /// The deprecated `orphanDependents`.
    pub orphan: Option<bool>,
    /// The propagation policy.
    pub policy: Option<Policy>,
    /// The UID that the object must have.
    pub uid: Option<String>,
    /// The resourceVersion that the object must have.
    pub version: Option<String>,
    /// Whether nothing may change.
    pub dry_run: bool,
}

/// The effect of a deletion on the object's dependents.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Policy {
    /// They stay.
    Orphan,
    /// They are deleted after the object.
    Background,
    /// They are deleted before the object.
    Foreground,
}

impl DeleteOptions {
    /// Returns the options of a request. Unlike in Kubernetes, `dryRun` in the query holds even if
    /// there is a body, and an unknown media type is read as JSON, which clients of earlier
    /// releases may rely on.
    pub(crate) fn of(request: &Request, body: &Bytes) -> Result<Self> {
        let media = request.header(http::header::CONTENT_TYPE).unwrap_or("");
        let mut options = match media.split(';').next().unwrap_or("").trim() {
            "application/yaml" if !body.is_empty() => {
                let (json, _) = wire::from_yaml_bytes(body).map_err(Status::bad_request)?;
                Self::read(&request.query, &json.into())?
            }
            _ => Self::read(&request.query, body)?,
        };
        options.dry_run |= request.dry_run();
        Ok(options)
    }

    /// Reads the options from the body if there is one, and from the query otherwise.
    pub(crate) fn read(query: &Query, body: &Bytes) -> Result<Self> {
        let tree = if body.is_empty() {
            from_query(query)?
        } else {
            from_body(body)?
        };
        let root = tree.root();
        let number = |name| tree.get(root, name).and_then(|at| tree.i64(at));
        let text = |path: &[&str]| {
            let value = tree.path(path).and_then(|at| tree.str(at));
            value.map(std::borrow::Cow::into_owned)
        };
        let orphan = tree.get(root, "orphanDependents");
        let orphan = orphan.and_then(|at| tree.bool(at));
        let policy = text(&["propagationPolicy"]);
        let dry: Vec<String> = tree.get(root, "dryRun").map_or(Vec::new(), |all| {
            let texts = tree.items(all).filter_map(|at| tree.str(at));
            texts.map(std::borrow::Cow::into_owned).collect()
        });
        let mut errors = Vec::new();
        if let (Some(_), Some(p)) = (orphan, &policy) {
            let why = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid("propagationPolicy", p, why));
        }
        let policy = match policy.as_deref() {
            None => None,
            Some("Orphan") => Some(Policy::Orphan),
            Some("Background") => Some(Policy::Background),
            Some("Foreground") => Some(Policy::Foreground),
            Some(other) => {
                let known = ["Foreground", "Background", "Orphan", "nil"];
                errors.push(FieldError::not_supported(
                    "propagationPolicy",
                    other,
                    &known,
                ));
                None
            }
        };
        let dry_run_set = !dry.is_empty();
        errors.extend(dry_run(dry));
        if !errors.is_empty() {
            return Err(Status::invalid(META, "DeleteOptions", "", errors));
        }
        Ok(Self {
            grace: number("gracePeriodSeconds"),
            orphan,
            policy,
            uid: text(&["preconditions", "uid"]),
            version: text(&["preconditions", "resourceVersion"]),
            dry_run: dry_run_set,
        })
    }
}

fn from_query(query: &Query) -> Result<Tree> {
    let mut tree = Tree::object();
    let root = tree.root();
    if let Some(grace) = query.some("gracePeriodSeconds") {
        tree.set(root, "gracePeriodSeconds", integer(grace)?);
    }
    if query.get("orphanDependents").is_some() {
        tree.set(root, "orphanDependents", query.is_on("orphanDependents"));
    }
    if let Some(policy) = query.get("propagationPolicy") {
        tree.set(root, "propagationPolicy", policy);
    }
    for name in ["uid", "resourceVersion"] {
        if let Some(value) = query.get(name) {
            let preconditions = tree.object_at(root, "preconditions");
            tree.set(preconditions, name, value);
        }
    }
    for value in query.all("dryRun") {
        let all = tree.array_at(root, "dryRun");
        tree.push(all, value);
    }
    Ok(tree)
}

fn from_body(body: &Bytes) -> Result<Tree> {
    let tree = if wire::is_protobuf(body) {
        wire::protobuf::delete_options(body).map_err(Status::bad_request)?
    } else {
        Tree::parse(body.clone()).map_err(|e| {
            Status::bad_request(format!("couldn't get version/kind; json parse error: {e}"))
        })?
    };
    let kind = tree.field_str(tree.root(), "kind");
    if let Some(kind) = kind.filter(|k| !matches!(&**k, "" | "DeleteOptions")) {
        return Err(Status::bad_request(format!(
            "the body of a deletion must be DeleteOptions, not {kind}"
        )));
    }
    // A value of another type must not be dropped: it may be a precondition or a dry run.
    let forms: [(&[&str], Form); 8] = [
        (&[], Form::Object),
        (&["gracePeriodSeconds"], Form::Number),
        (&["orphanDependents"], Form::Bool),
        (&["propagationPolicy"], Form::String),
        (&["dryRun"], Form::Array),
        (&["preconditions"], Form::Object),
        (&["preconditions", "uid"], Form::String),
        (&["preconditions", "resourceVersion"], Form::String),
    ];
    for (path, form) in forms {
        let fits = |at| match form {
            _ if tree.kind(at) != form => tree.is_null(at),
            Form::Number => tree.i64(at).is_some(),
            Form::Array => tree.items(at).all(|item| tree.kind(item) == Form::String),
            _ => true,
        };
        if !tree.path(path).is_none_or(fits) {
            let path = [&["DeleteOptions"], path].concat().join(".");
            return Err(Status::bad_request(format!(
                "{path} has a value of the wrong type"
            )));
        }
    }
    Ok(tree)
}

/// Parses an integer parameter.
pub(crate) fn integer(text: &str) -> Result<i64> {
    text.parse().map_err(|_| {
        let text = go_quote(text);
        Status::bad_request(format!("strconv.ParseInt: parsing {text}: invalid syntax"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_options_are_decoded_from_protobuf() {
        // A grace period of 5 s, as client-go encodes it.
        let message = b"k8s\0\x0a\x13\x0a\x02v1\x12\x0dDeleteOptions\x12\x02\x08\x05\x1a\0\x22\0";
        let options = DeleteOptions::read(&Query::default(), &Bytes::from_static(message)).unwrap();
        assert_eq!(options.grace, Some(5));
    }
}
