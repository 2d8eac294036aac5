//! PATCH requests: selects the patch type and applies the patch.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.

use bytes::Bytes;

use super::{go_text, json, merge, shown, strategic};
use crate::body::{Validation, check_type, complete, complete_with, keep_reset};
use crate::kinds::{BUILTIN, Kind};
use crate::limits;
use crate::schema::{self, MessageStyle};
use crate::status::{FieldError, Result, Status};
use crate::tree::{Kind as Form, Pass, Tree};

/// A patch type. Server-side apply is not among them, because it can also create an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patch {
    /// `application/json-patch+json`
    Json,
    /// `application/merge-patch+json`
    Merge,
    /// `application/strategic-merge-patch+json`
    Strategic,
}

impl Patch {
    /// Selects the patch type by the request's Content-Type.
    ///
    /// # Errors
    /// 415 if the kind does not support it.
    pub fn new(kind: &Kind, content_type: &str) -> Result<Self> {
        match content_type.split(';').next().unwrap_or_default().trim() {
            "application/json-patch+json" => Ok(Self::Json),
            "application/merge-patch+json" => Ok(Self::Merge),
            "application/strategic-merge-patch+json" if !kind.custom => Ok(Self::Strategic),
            _ if kind.custom => {
                let known = "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";
                let message = "the body of the request was in an unknown format - accepted media types include";
                Err(Status::new(
                    415,
                    "UnsupportedMediaType",
                    format!("{message}: {known}"),
                ))
            }
            _ => {
                let mut status =
                    Status::new(415, "UnsupportedMediaType", "415: Unsupported Media Type");
                status.details = Some(Box::default());
                Err(status)
            }
        }
    }
}

/// Applies a patch to `old` and returns the result in stored form. Defaults are not applied.
///
/// # Errors
/// 400, 413, 422 or 500; see the function of each patch type.
pub fn patched(
    kind: &Kind,
    old: &Tree,
    patch: Patch,
    body: &Bytes,
    validation: Validation,
    warn: &mut dyn FnMut(String),
) -> Result<Tree> {
    let (sent, twice) = parse(patch, body, validation)?;
    limits::check_counts(kind, &sent, None)?;
    let apply = || -> Result<Tree> {
        let mut new = old.clone();
        match patch {
            Patch::Json => json(&mut new, &sent)?,
            Patch::Merge => merge(&mut new, &sent),
            Patch::Strategic => strategic(&kind.schema, kind.root, &mut new, &sent)?,
        }
        Ok(new)
    };
    let mut new = apply()?;
    keep_reset(kind, &mut new);
    kind.schema
        .skip_unchanged(Pass::Decode, kind.root, Some(old), &mut new);
    limits::check_counts(kind, &new, Some(old))?;
    let invalid = |shown: String, why: String| {
        Status::invalid("", "", "", vec![FieldError::invalid("patch", &shown, why)])
    };
    if patch == Patch::Strategic {
        if sent.has_floats() {
            // Go reads this patch without types, so `2.0` fits an integer.
            let numbers = new.normalise_numbers();
            numbers.map_err(|number| Status::bad_request(limits::out_of_range(&number)))?;
        }
        // Errors in the result have other messages than those in a body, and quote the patch.
        let shown = |why| invalid(go_text(&sent, sent.root()), why);
        let mut problems: Vec<String> = twice;
        problems.extend(
            schema::decode_in(
                MessageStyle::Unstructured,
                &kind.schema,
                kind.root,
                &mut new,
            )
            .map_err(shown)?,
        );
        validation.judge(problems, warn).map_err(shown)?;
        return complete(kind, &mut new, Validation::Ignore, warn)
            .map_err(shown)
            .map(|()| new);
    }
    // The error shows the result before it was normalized.
    let shown = |why| match apply() {
        Ok(result) => invalid(shown::shown(kind, old, &result, &sent, patch), why),
        Err(status) => status,
    };
    if kind.custom {
        let checked = check_type(kind, &new);
        let version = new.text(new.root(), &["apiVersion"]);
        if checked.is_err() && *version != *kind.api_version() {
            // The fields of another version are all unknown.
            let fields = new.fields(new.root()).map(|(name, _)| name);
            let unknown =
                fields.filter(|name| !matches!(*name, "apiVersion" | "kind" | "metadata"));
            let unknown = unknown
                .map(|name| format!("unknown field \"{name}\""))
                .collect();
            validation.judge(unknown, warn).map_err(shown)?;
        }
        checked?;
    }
    if !kind.custom {
        keeps_kind(kind, &new).map_err(shown)?;
    }
    complete_with(kind, &mut new, validation, warn, twice).map_err(|e| shown(e.message))?;
    Ok(new)
}

/// Parses a patch. Also returns the problems that strict validation finds in the patch itself.
fn parse(patch: Patch, body: &Bytes, validation: Validation) -> Result<(Tree, Vec<String>)> {
    let fail = |why: String| match patch {
        Patch::Strategic => Status::bad_request(why),
        _ => Status::bad_request(format!("error decoding patch: {why}")),
    };
    let sent = Tree::parse(body.clone()).map_err(|error| fail(error.to_string()))?;
    let (wanted, into) = match patch {
        Patch::Json => (Form::Array, "[]handlers.jsonPatchOp"),
        _ => (Form::Object, "map[string]interface {}"),
    };
    let expect = |at, wanted, into: &str| match sent.kind(at) {
        found if found == wanted || found == Form::Null && patch != Patch::Merge => Ok(()),
        found => Err(fail(format!(
            "json: cannot unmarshal {} into Go value of type {into}",
            schema::word(found)
        ))),
    };
    expect(sent.root(), wanted, into)?;
    for operation in sent.items(sent.root()) {
        expect(operation, Form::Object, "handlers.jsonPatchOp")?;
    }
    let problems = match patch {
        _ if validation == Validation::Ignore => Vec::new(),
        Patch::Json => json::problems(&sent).map_err(fail)?,
        _ => sent
            .duplicates()
            .iter()
            .map(|path| format!("duplicate field \"{path}\""))
            .collect(),
    };
    Ok((sent, problems))
}

/// Rejects a patch that changed the object's kind. If the result does not decode as the new kind,
/// that error is reported.
fn keeps_kind(kind: &Kind, new: &Tree) -> std::result::Result<(), String> {
    let root = new.root();
    let specified = |field: &str, own: &str| match new.text(root, &[field]) {
        text if text.is_empty() => own.to_owned(),
        text => text.into_owned(),
    };
    let version = specified("apiVersion", &kind.api_version());
    let name = specified("kind", &kind.kind);
    if version == kind.api_version() && name == *kind.kind {
        return Ok(());
    }
    let mut known = BUILTIN.iter();
    let other = known.find(|other| other.api_version() == version && other.kind == *name);
    let other = other.ok_or_else(|| {
        format!(
            "no kind \"{name}\" is registered for version \"{version}\" in scheme \"pkg/api/legacyscheme/scheme.go:30\""
        )
    })?;
    complete(other, &mut new.clone(), Validation::Ignore, &mut |_| {})?;
    let package = match &*kind.group {
        "" => "core",
        group => group.split('.').next().unwrap_or(group),
    };
    Err(format!(
        "converting ({}.{name}) to ({package}.{}): unknown conversion",
        other.version, kind.kind
    ))
}
