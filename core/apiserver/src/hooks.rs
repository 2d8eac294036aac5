//! The stages of a request that are written elsewhere, in the order in which they come.
//!
//! The registry knows no kind and no rule; it calls these. Each is one call into the module that has the matter in hand.

use crate::{
    Identity,
    authorization::Authorizer,
    body::{self, Validation},
    cache::{Object, View},
    custom,
    http::Media,
    kinds::{Kind, Table},
    owners::{self, Manager},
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

/// What is done to an object.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It is new
    Create,
    /// It changes
    Update,
    /// It goes
    Delete,
    /// A stream to it is opened
    Connect,
}

/// A write on its way to the store.
#[derive(Debug)]
pub struct Write<'a> {
    /// Who asks, and what for
    pub request: &'a Request,
    /// Create, update, delete or connect
    pub operation: Operation,
    /// The kind of the resource (for `pods/binding`: Pod)
    pub kind: &'a Arc<Kind>,
    /// Such as `status`; empty for the object itself
    pub subresource: &'a str,
    /// Empty where there is none
    pub namespace: &'a str,
    /// Empty before a name is generated
    pub name: &'a str,
    /// The object as it is, if it is there; with its `resourceVersion`
    pub old: Option<&'a Tree>,
}

// ---- identity (policy)

/// Who asks, by credentials in the headers or by the certificate shown in TLS (DER, already verified against the client CA).
/// Impersonation is decided here too.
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

/// Who asks when `who` is known already, as in process.
///
/// # Errors
/// 403 if the headers ask for somebody whom `who` may not impersonate.
pub fn impersonate(
    server: &Server,
    who: Identity,
    headers: &HeaderMap,
    info: &Info,
) -> Result<Identity> {
    crate::authentication::impersonate(&server.authorizer, who, info, headers)
}

/// Whether `request.identity` may do `request.info`.
///
/// # Errors
/// 403
pub async fn authorize(server: &Server, request: &Request) -> Result<()> {
    server.authorizer.check(&request.identity, &request.info)
}

/// Answers what was posted to a kind that is answered and not kept: the reviews of authentication.k8s.io and
/// authorization.k8s.io. `body` is decoded and defaulted.
///
/// # Errors
/// 400 or 422 for questions that make no sense.
pub fn review(server: &Server, request: &Request, kind: &Kind, body: &Tree) -> Result<Tree> {
    match &*kind.group {
        "authentication.k8s.io" => server
            .authenticator
            .review(server, request, &kind.kind, body),
        _ => server.authorizer.review(request, &kind.kind, body),
    }
}

/// Answers a TokenRequest posted to `serviceaccounts/token`.
///
/// # Errors
/// 404, 409 or 422
pub async fn request_token(server: &Server, request: &Request, body: &Tree) -> Result<Tree> {
    server
        .authenticator
        .request_token(server, request, body)
        .await
}

/// The JSON documents by which others can check service account tokens; none for other paths. `address` is where this client
/// reached the server, as `HOST:PORT`.
pub fn issuer_document(server: &Server, path: &str, address: &str) -> Option<serde_json::Value> {
    match path.trim_end_matches('/') {
        "/.well-known/openid-configuration" => Some(server.authenticator.configuration(address)),
        "/openid/v1/jwks" => Some(server.authenticator.key_set()),
        _ => None,
    }
}

/// Whether `request.identity` may do something else than what was asked for, such as create by PUT.
///
/// # Errors
/// 403
pub fn authorize_as(server: &Server, request: &Request, info: &Info) -> Result<()> {
    server.authorizer.check(&request.identity, info)
}

/// Called for every change before anybody sees it, in the order of the store; at the start for every object. `resource` is
/// `GROUP/PLURAL`; no object means that it is gone.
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

// ---- from bytes to an object (schema)

/// Reads the body of a write: JSON, YAML or protobuf by its Content-Type, checked against the schema by `fieldValidation`.
/// Nothing is defaulted yet. `kind` may be that of a subresource, such as Scale or Binding.
///
/// # Errors
/// 400 or 415
pub fn decode(_server: &Server, request: &Request, kind: &Kind, body: Bytes) -> Result<Tree> {
    let validation = Validation::new(request.query.get("fieldValidation"));
    let content_type = request.header(header::CONTENT_TYPE);
    body::read(kind, content_type, body, validation, &mut |warning| {
        request.warn(warning);
    })
}

/// Fills in what is absent.
pub fn set_defaults(_server: &Server, kind: &Kind, object: &mut Tree) {
    crate::preparation::read(kind, object);
    schema::fill(&kind.schema, kind.root, object);
}

/// The same object in another version of its kind.
///
/// # Errors
/// 500 if that takes a conversion webhook, which is not called.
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
        // what an older schema let in has the defaults of the one of now
        schema::fill(&to.schema, to.root, object);
    }
    Ok(())
}

/// Refuses patches of a form that the kind does not take.
///
/// # Errors
/// 415
pub fn check_patch(kind: &Kind, content_type: &str) -> Result<()> {
    match content_type.starts_with("application/apply-patch+yaml") {
        true => Ok(()),
        false => Patch::new(kind, content_type).map(drop),
    }
}

/// The object that a patch makes of `old`, decoded and checked like a body. Server-side apply is a patch too, and the only
/// one that can be given no `old`. Nothing is defaulted yet.
///
/// # Errors
/// 400, 409, 415, 422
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
        let (config, duplicates) = owners::read_config(body)?;
        let new = owners::apply_config(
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

/// Brings `metadata.managedFields` of `new` up to date before admission: who writes owns what changes. Server-side apply has
/// done so in [`patch()`].
pub fn own_fields(server: &Server, write: &Write<'_>, new: &mut Tree) {
    if !is_apply(write.request) {
        let manager = Manager::of(write.request, write.kind, false);
        owners::update(write.kind, write.old, new, &manager, &server.time());
    }
}

// ---- from an object to bytes (schema)

/// `columnDefinitions` of the kind's Table, as JSON.
pub fn columns(_server: &Server, kind: &Kind) -> Arc<[u8]> {
    tables::columns(kind)
}

/// The cells of an object's row in a Table, as a JSON array. `object` is in the version of `kind`.
pub fn cells(server: &Server, kind: &Kind, object: &Tree) -> Vec<u8> {
    let now = jiff::Timestamp::from_nanosecond(i128::from(server.env.wall().0));
    tables::cells(kind, object, now.unwrap_or_default())
}

/// Brings an object that the server itself changed into the form in which it is kept: fields that are always written are
/// there, empty ones are not.
///
/// # Errors
/// 400
pub fn normalise(_server: &Server, kind: &Kind, object: &mut Tree) -> Result<()> {
    body::complete(kind, object, Validation::Ignore, &mut |_| {}).map_err(Status::bad_request)
}

/// Writes an answer in another form than JSON. `kind` is that of the objects; `json` may be one, a list, a Table or a Status.
///
/// # Errors
/// 406 for what cannot be written so.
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

// ---- rules (policy)

/// Admission that changes objects.
///
/// # Errors
/// A refusal.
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

/// What the server writes into objects of some kinds itself, once they have a name and a uid: after `mutate`, before
/// `validate`.
pub fn prepare(server: &Server, write: &Write<'_>, new: &mut Tree) {
    crate::preparation::prepare(write, &server.time(), new);
}

/// What is wrong with an object on its own, or as the successor of `write.old`.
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

/// Admission that only refuses. `new` is none for deletions.
///
/// # Errors
/// A refusal.
pub async fn admit(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    crate::admission::admit(server, write, new).await
}

// ---- at the store

/// Text as the store keeps it: sealed for Secrets. `resource` is `GROUP/PLURAL`.
pub fn seal(server: &Server, resource: &str, key: &[u8], text: Bytes) -> Bytes {
    match &server.sealer {
        Some(sealer) if resource == "/secrets" => sealer.seal(key, &text),
        _ => text,
    }
}

/// The text of a value of the store.
///
/// # Errors
/// If it was sealed with another key, or changed.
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

/// The kinds to serve when custom resource definitions have changed; `view` has them as they are now.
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
