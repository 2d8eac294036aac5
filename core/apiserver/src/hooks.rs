//! The stages of a request, in the order in which they run.
//!
//! The registry has no code for specific kinds or rules; it calls these functions. Each one
//! delegates to the module that implements the stage.

use crate::{
    Identity,
    authorization::Authorizer,
    body::{self, Validation},
    cache::{Object, View},
    custom,
    http::Media,
    kinds::{Kind, Table},
    managed_fields::{self, Manager},
    patch::{self, Patch},
    request::{Info, Request},
    schema,
    server::Server,
    status::{FieldError, Result, Status},
    tables,
    tree::Tree,
    wire,
};
use bytes::Bytes;
use http::{HeaderMap, header};
use std::sync::Arc;

/// The operation of a write, as admission sees it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// The object is created.
    Create,
    /// The object is changed.
    Update,
    /// The object is deleted.
    Delete,
    /// A stream to the object is opened.
    Connect,
}

/// The attributes of a write that is being admitted and validated.
#[derive(Debug)]
pub struct Write<'a> {
    /// The request, with its user and target.
    pub request: &'a Request,
    /// The operation: create, update, delete or connect.
    pub operation: Operation,
    /// The kind of the parent resource: Pod for `pods/binding`.
    pub kind: &'a Arc<Kind>,
    /// The subresource, such as `status`; empty for the object itself.
    pub subresource: &'a str,
    /// The namespace; empty for a cluster-scoped object.
    pub namespace: &'a str,
    /// The object's name; empty until a name is generated.
    pub name: &'a str,
    /// The current object with its `resourceVersion`, if it exists.
    pub old: Option<&'a Tree>,
}

// Authentication and authorization

/// Authenticates a request by its headers or its TLS client certificate (DER, already verified
/// against the client CA), and applies impersonation.
///
/// # Errors
/// 401 for a bad bearer token, 403 for an impersonation that is not allowed.
pub async fn authenticate(
    server: &Server,
    headers: &HeaderMap,
    certificate: Option<&[u8]>,
    info: &Info,
) -> Result<Identity> {
    let (view, now) = (server.view(), server.env.wall());
    let who = server
        .authenticator
        .identify(&view, now, headers, certificate)?;
    impersonate(server, who, headers, info)
}

/// Applies impersonation for a user who is already authenticated, as an in-process client is.
///
/// # Errors
/// 403 if the headers name an identity that `who` may not impersonate.
pub fn impersonate(
    server: &Server,
    who: Identity,
    headers: &HeaderMap,
    info: &Info,
) -> Result<Identity> {
    crate::authentication::impersonate(&server.authorizer, who, info, headers)
}

/// Checks that `request.identity` may do `request.info`.
///
/// # Errors
/// 403 if the request is denied.
pub async fn authorize(server: &Server, request: &Request) -> Result<()> {
    let view = crate::registry::network_view::attributes(&request.info);
    if view.is_some_and(|view| server.authorizer.decide(&request.identity, &view).allowed) {
        return Ok(());
    }
    server.authorizer.check(&request.identity, &request.info)
}

/// Evaluates a review of `authentication.k8s.io` or `authorization.k8s.io`. Reviews are not stored.
/// `body` is decoded and defaulted.
///
/// # Errors
/// 400 or 422 for an invalid review.
pub fn review(server: &Server, request: &Request, kind: &Kind, body: &Tree) -> Result<Tree> {
    match &*kind.group {
        "authentication.k8s.io" => server
            .authenticator
            .review(server, request, &kind.kind, body),
        _ => server.authorizer.review(request, &kind.kind, body),
    }
}

/// Handles a TokenRequest posted to `serviceaccounts/token`.
///
/// # Errors
/// 404 for a missing account or bound object, 409 for a replaced one, 422 for an invalid request.
pub async fn request_token(server: &Server, request: &Request, body: &Tree) -> Result<Tree> {
    server
        .authenticator
        .request_token(server, request, body)
        .await
}

/// Returns the OIDC discovery document or key set at `path`, or `None` for other paths. `address`
/// is the `HOST:PORT` at which the client reached the server.
pub fn issuer_document(server: &Server, path: &str, address: &str) -> Option<serde_json::Value> {
    match path.trim_end_matches('/') {
        "/.well-known/openid-configuration" => Some(server.authenticator.configuration(address)),
        "/openid/v1/jwks" => Some(server.authenticator.key_set()),
        _ => None,
    }
}

/// Checks that `request.identity` may also do `info`, such as `create` for a PUT that creates.
///
/// # Errors
/// 403 if that is denied.
pub fn authorize_as(server: &Server, request: &Request, info: &Info) -> Result<()> {
    server.authorizer.check(&request.identity, info)
}

/// Receives every change in store order before it becomes visible, and every object at startup.
/// `resource` is `GROUP/PLURAL`; `new` is `None` for a deletion.
pub fn observe(server: &Server, resource: &str, key: &str, new: Option<&Object>) {
    let Some((group, plural)) = resource.split_once('/') else {
        return;
    };
    if Authorizer::observes(group, plural) {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        let tree = new.map(Object::tree);
        let authorizer = &server.authorizer;
        authorizer.observe(group, plural, namespace, name, tree.as_ref());
    }
}

// Decoding

/// Decodes the body of a write (JSON, YAML or protobuf, by its Content-Type) and checks it against
/// the schema according to `fieldValidation`. Defaults are not applied. `kind` may be that of a
/// subresource, such as Scale or Binding.
///
/// # Errors
/// 400 for an invalid body, 415 for an unsupported media type.
pub fn decode(_server: &Server, request: &Request, kind: &Kind, body: Bytes) -> Result<Tree> {
    let validation = Validation::new(request.query.get("fieldValidation"));
    let content_type = request.header(header::CONTENT_TYPE);
    body::read(kind, content_type, body, validation, &mut |warning| {
        request.warn(warning);
    })
}

/// Applies defaults to absent fields.
pub fn set_defaults(_server: &Server, kind: &Kind, object: &mut Tree) {
    crate::preparation::read(kind, object);
    schema::fill(&kind.schema, kind.root, object);
}

/// Converts an object to another version of its kind.
///
/// # Errors
/// 500 if the conversion needs a webhook. Webhooks are not called.
pub async fn convert(server: &Server, from: &Kind, to: &Kind, object: &mut Tree) -> Result<()> {
    if !to.custom && from.version == to.version && from.group == to.group {
        return Ok(());
    }
    if to
        .definition
        .as_ref()
        .is_some_and(|d| d.has_conversion_webhook())
    {
        // Objects stay in the version that they were stored in when the storage version changes.
        let own = object.field_str(object.root(), "apiVersion");
        let own = own.filter(|own| !own.is_empty());
        let own = own.map_or_else(|| from.api_version(), String::from);
        if own != to.api_version() {
            return Err(custom::needs_webhook(to, &own));
        }
    }
    crate::conversion::convert(from, to, object);
    normalise(server, to, object)?;
    if to.custom {
        // An object stored under an older schema gets the defaults of the current one.
        schema::fill(&to.schema, to.root, object);
    }
    Ok(())
}

/// Checks that the kind supports the patch type.
///
/// # Errors
/// 415 if it does not.
pub fn check_patch(kind: &Kind, content_type: &str) -> Result<()> {
    match content_type.starts_with("application/apply-patch+yaml") {
        true => Ok(()),
        false => Patch::new(kind, content_type).map(drop),
    }
}

/// Applies a patch to `old`, then decodes and checks the result like a request body. Only
/// server-side apply accepts a missing `old`. Defaults are not applied.
///
/// # Errors
/// 400 for a malformed patch, 409 for an apply conflict, 415 for an unsupported patch type, 422 for
/// a patch that cannot be applied.
pub fn patch(
    server: &Server,
    request: &Request,
    kind: &Kind,
    old: Option<&Tree>,
    body: &Bytes,
) -> Result<Tree> {
    let validation = Validation::new(request.query.get("fieldValidation"));
    if is_apply(request) {
        let manager = Manager::of(request, kind, true);
        let (config, duplicates) = managed_fields::read_config(body)?;
        let new = managed_fields::apply_config(
            kind,
            old,
            &config,
            (&manager, &request.info.name),
            request.query.is_on("force"),
            &server.time(),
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

fn is_apply(request: &Request) -> bool {
    let content_type = request.header(header::CONTENT_TYPE).unwrap_or_default();
    request.info.verb == "patch" && content_type.starts_with("application/apply-patch+yaml")
}

/// Updates `metadata.managedFields` of `new` before admission: the writer owns the fields that it
/// changes. Server-side apply has already done so in [`patch()`].
pub fn own_fields(server: &Server, write: &Write<'_>, new: &mut Tree) {
    if !is_apply(write.request) {
        let manager = Manager::of(write.request, write.kind, false);
        managed_fields::update(write.kind, write.old, new, &manager, &server.time());
    }
}

// Encoding

/// Returns the `columnDefinitions` of the kind's Table, as JSON.
pub fn columns(_server: &Server, kind: &Kind) -> Arc<[u8]> {
    tables::columns(kind)
}

/// Returns the cells of an object's row in a Table, as a JSON array. `object` is in the version of
/// `kind`.
pub fn cells(server: &Server, kind: &Kind, object: &Tree) -> Vec<u8> {
    let now = jiff::Timestamp::from_nanosecond(i128::from(server.env.wall().0));
    tables::cells(kind, object, now.unwrap_or_default())
}

/// Normalizes an object that the server itself changed to its stored form: fields that are always
/// serialized are added, and empty ones are removed.
///
/// # Errors
/// 400 if a value has the wrong type.
pub fn normalise(_server: &Server, kind: &Kind, object: &mut Tree) -> Result<()> {
    body::complete(kind, object, Validation::Ignore, &mut |_| {}).map_err(Status::bad_request)
}

/// Re-encodes a JSON response in another media type. `kind` is that of the objects; `json` may be
/// an object, a list, a Table or a Status.
///
/// # Errors
/// 406 if the response has no encoding in that media type.
pub fn encode(_server: &Server, media: Media, kind: &Kind, json: Vec<u8>) -> Result<Vec<u8>> {
    if media == Media::Json {
        return Ok(json);
    }
    let tree = Tree::parse_stored(json.into()).map_err(Status::internal)?;
    match media {
        Media::Yaml => Ok(wire::to_yaml(&tree, tree.root()).into_bytes()),
        _ => wire::any_to_protobuf(kind, &tree),
    }
}

// Admission and validation

/// Runs mutating admission.
///
/// # Errors
/// The status of the plugin that rejects the request.
pub async fn mutate(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    let kind = write.kind;
    if kind.custom && write.operation == Operation::Create {
        let definitions = server.definitions.entries();
        let entry = definitions.get(&kind.qualified());
        if entry.is_none_or(|entry| entry.is_terminating()) {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(
                &kind.group,
                &kind.plural,
                write.name,
                why,
            ));
        }
    }
    crate::admission::mutate(server, write, new).await
}

/// Sets the server-generated fields of some kinds, once the object has a name and a UID. Runs after
/// `mutate` and before `validate`.
pub fn prepare(server: &Server, write: &Write<'_>, new: &mut Tree) {
    crate::preparation::prepare(write, &server.time(), new);
}

/// Validates an object, on its own or as an update of `write.old`.
pub fn validate(server: &Server, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
    let mut errors = crate::validation::validate(write.kind, write.subresource, new, write.old);
    if server.loopback || crate::registry::is_own_endpoints(write) {
        errors.retain(|e| !e.body().ends_with(crate::validation::LOOPBACK));
    }
    errors.extend(custom::validate(
        write.kind,
        write.subresource,
        write.old,
        new,
    ));
    if errors.is_empty() && write.subresource.is_empty() {
        let (group, plural) = (&write.kind.group, &write.kind.plural);
        let warnings = match write.kind.custom {
            true => crate::validation::custom_warnings(new, write.old),
            false if plural == "customresourcedefinitions" => {
                custom::definition_warnings(new, write.old)
            }
            false => crate::validation::warnings(group, plural, new, write.old),
        };
        for warning in crate::unenforced::warnings(write.kind, new).chain(warnings) {
            write.request.warn(warning);
        }
    }
    errors
}

/// Runs validating admission. `new` is `None` for a deletion.
///
/// # Errors
/// The status of the plugin that rejects the request.
pub async fn admit(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    crate::admission::admit(server, write, new).await
}

// Storage

/// Returns the value to store for `text`, encrypted if it is a Secret and the server has a key.
/// `resource` is `GROUP/PLURAL`.
pub fn seal(server: &Server, resource: &str, key: &[u8], text: Bytes) -> Bytes {
    match &server.sealer {
        Some(sealer) if resource == "/secrets" => sealer.seal(key, &text),
        _ => text,
    }
}

/// Returns the plaintext of a stored value.
///
/// # Errors
/// If the value was encrypted with another key, or was modified.
pub fn unseal(
    server: &Server,
    resource: &str,
    key: &[u8],
    value: &Bytes,
) -> std::result::Result<Bytes, String> {
    match &server.sealer {
        _ if resource != "/secrets" => Ok(value.clone()),
        Some(sealer) => sealer.unseal(key, value),
        None if value.starts_with(b"{") => Ok(value.clone()),
        None => Err("it is sealed, and this server was given no key".into()),
    }
}

/// Returns the kinds to serve after CustomResourceDefinitions have changed. `view` has the current
/// definitions.
pub fn kinds(server: &Server, view: &View) -> Table {
    let definitions = view.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let mut table = Table::clone(&server.kinds());
    table.retain(|kind| !kind.custom);
    for entry in server.definitions.update(definitions).values() {
        let name = entry.served.first().map(|kind| kind.qualified());
        if !server
            .computed
            .iter()
            .any(|c| Some(c.kind.qualified()) == name)
        {
            entry
                .served
                .iter()
                .for_each(|kind| table.insert(kind.clone()));
        }
    }
    server
        .computed
        .iter()
        .for_each(|c| table.insert(c.kind.clone()));
    table
}
