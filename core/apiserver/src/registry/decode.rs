//! Turns the body of a write into the desired object, and records who owns its fields.

use crate::{
    extend::Context,
    request::{Request, Write},
};
use bytes::Bytes;
use futures::FutureExt;
use http::header;
use luthier_object::{
    body::{self, Validation},
    kinds::Kind,
    managed_fields::{self, Manager},
    patch::{self, Patch},
    status::{Result, Status},
    tree::Tree,
};
use std::{slice, sync::Arc};

/// Decodes the body of a write (JSON, YAML or protobuf, by its Content-Type) and checks it against
/// the schema according to `fieldValidation`. Defaults are not applied. `kind` may be that of a
/// subresource, such as Scale or Binding.
///
/// # Errors
/// 400 for an invalid body, 415 for an unsupported media type.
pub(crate) fn decode(request: &Request, kind: &Kind, body: Bytes) -> Result<Tree> {
    let validation = Validation::new(request.query.get("fieldValidation"));
    let content_type = request.header(header::CONTENT_TYPE);
    body::read(kind, content_type, body, validation, &mut |warning| {
        request.warn(warning);
    })
}

/// Checks that the kind supports the patch type.
///
/// # Errors
/// 415 if it does not.
pub(crate) fn check_patch(kind: &Kind, content_type: &str) -> Result<()> {
    if content_type.starts_with("application/apply-patch+yaml") {
        Ok(())
    } else {
        Patch::new(kind, content_type).map(drop)
    }
}

/// Applies a patch to `old`, then decodes and checks the result like a request body. Only
/// server-side apply accepts a missing `old`. Defaults are not applied.
///
/// # Errors
/// 400 for a malformed patch, 409 for an apply conflict, 415 for an unsupported patch type, 422 for
/// a patch that cannot be applied.
pub(crate) fn patch(
    cx: &Context,
    request: &Request,
    kind: &Kind,
    old: Option<&Tree>,
    body: &Bytes,
) -> Result<Tree> {
    let validation = Validation::new(request.query.get("fieldValidation"));
    if request.is_apply() {
        let manager = Manager::of(request, kind, true);
        let (config, duplicates) = managed_fields::read_config(body)?;
        let new = managed_fields::apply_across(
            kind,
            old,
            &config,
            (&manager, &request.info.name),
            request.query.is_on("force"),
            &cx.time(),
            &|object, version| in_version(cx, kind, object, version),
        )?;
        match validation {
            Validation::Strict if !duplicates.is_empty() => {
                return Err(Status::bad_request(format!(
                    "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n{}",
                    duplicates.join("\n")
                )));
            }
            Validation::Warn => duplicates.iter().for_each(|line| request.warn(line.trim())),
            _ => {}
        }
        return Ok(new);
    }
    let content_type = request.header(header::CONTENT_TYPE).unwrap_or_default();
    let patch = Patch::new(kind, content_type)?;
    let Some(old) = old else {
        let name = &request.info.name;
        return Err(Status::not_found(&kind.group, &kind.plural, name));
    };
    patch::patched(kind, old, patch, body, validation, &mut |warning| {
        request.warn(warning);
    })
}

/// Updates `metadata.managedFields` of `new` before admission: the writer owns the fields that it
/// changes. Server-side apply has already done so in [`patch()`].
pub(crate) fn own_fields(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    if !write.request.is_apply() {
        let manager = Manager::of(write.request, write.kind, false);
        let convert = |object: &Tree, version: &str| in_version(cx, write.kind, object, version);
        managed_fields::update_across(write.kind, write.old, new, &manager, &cx.time(), &convert);
    }
}

/// Converts an object to the version in which another manager owns its fields. Custom kinds are
/// left out, because their converter may have to wait.
fn in_version(
    cx: &Context,
    from: &Kind,
    object: &Tree,
    api_version: &str,
) -> Option<(Arc<Kind>, Tree)> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let to = cx.catalog.get(group, version, &from.plural)?;
    let own = cx.catalog.get(&from.group, &from.version, &from.plural)?;
    if from.custom || own.kind.kind != from.kind || own.collection != to.collection {
        return None;
    }
    let mut object = object.clone();
    object.set(object.root(), "apiVersion", &from.api_version());
    let by = if own.converter.is_some() { &own } else { &to };
    by.convert(cx, &to.kind, slice::from_mut(&mut object))
        .now_or_never()?
        .ok()?;
    Some((to.kind.clone(), object))
}

impl managed_fields::Writer for Request {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name)
    }

    fn user_agent(&self) -> &str {
        self.header(header::USER_AGENT).unwrap_or_default()
    }

    fn subresource(&self) -> &str {
        &self.info.subresource
    }
}
