//! The stages of a request, as the free functions that they once were.

pub use crate::request::{Operation, Write};

use crate::{
    api::Server,
    extend::{Resource, Review},
    plugins::{authentication, authorization::Authorizer},
    registry,
    request::{Identity, Info, Request},
    response::Media,
    revocation,
    storage::{Claims, Object, View},
    tables,
};
use bytes::Bytes;
use http::HeaderMap;
use luthier_object::{
    body::{self, Validation},
    kinds::{Kind, Table},
    schema,
    status::{FieldError, Result, Status},
    tree::Tree,
};
use std::sync::Arc;

pub async fn authenticate(
    server: &Server,
    headers: &HeaderMap,
    certificate: Option<&[u8]>,
    info: &Info,
) -> Result<Identity> {
    let who = authentication::identify(
        &server.cx,
        &server.authenticator,
        headers,
        certificate,
        &info.path,
    )
    .await?;
    revocation::check_user(&server.cx.view(), &who)?;
    impersonate(server, who, headers, info)
}

pub fn impersonate(
    server: &Server,
    who: Identity,
    headers: &HeaderMap,
    info: &Info,
) -> Result<Identity> {
    let other = at_once(authentication::impersonate(
        &server.cx,
        &server.authenticator,
        &who,
        info,
        headers,
    ))?;
    Ok(other.unwrap_or(who))
}

pub async fn authorize(server: &Server, request: &Request) -> Result<()> {
    server.cx.authorize_request(request, false).await
}

pub fn review(server: &Server, request: &Request, kind: &Kind, body: &Tree) -> Result<Tree> {
    match &*kind.group {
        "authentication.k8s.io" => at_once(
            server
                .authenticator
                .review(&server.cx, request, &kind.kind, body),
        ),
        _ => server.authorizer.review(request, &kind.kind, body),
    }
}

pub async fn request_token(server: &Server, request: &Request, body: &Tree) -> Result<Tree> {
    server
        .authenticator
        .request_token(&server.cx, request, body)
        .await
}

pub fn issuer_document(server: &Server, path: &str, address: &str) -> Option<serde_json::Value> {
    match path.trim_end_matches('/') {
        "/.well-known/openid-configuration" => Some(server.authenticator.configuration(address)),
        "/openid/v1/jwks" => Some(server.authenticator.key_set()),
        _ => None,
    }
}

pub fn authorize_as(server: &Server, request: &Request, info: &Info) -> Result<()> {
    at_once(server.cx.require(&request.identity, info))
}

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

pub fn decode(_: &Server, request: &Request, kind: &Kind, body: Bytes) -> Result<Tree> {
    registry::decode(request, kind, body)
}

pub fn set_defaults(server: &Server, kind: &Kind, object: &mut Tree) {
    match resource(server, kind) {
        Some(resource) => resource.set_defaults(object),
        None => schema::fill(&kind.schema, kind.root, object),
    }
}

pub async fn convert(server: &Server, from: &Kind, to: &Kind, object: &mut Tree) -> Result<()> {
    if object.text(object.root(), &["apiVersion"]).is_empty() {
        object.set(object.root(), "apiVersion", &from.api_version());
    }
    let both = [from, to]
        .into_iter()
        .filter_map(|kind| resource(server, kind));
    let resource = both.max_by_key(|resource| resource.converter.is_some());
    let resource = resource.ok_or_else(Status::no_such_resource)?;
    resource
        .convert(&server.cx, to, std::slice::from_mut(object))
        .await
}

pub fn check_patch(kind: &Kind, content_type: &str) -> Result<()> {
    registry::check_patch(kind, content_type)
}

pub fn patch(
    server: &Server,
    request: &Request,
    kind: &Kind,
    old: Option<&Tree>,
    body: &Bytes,
) -> Result<Tree> {
    registry::patch(&server.cx, request, kind, old, body)
}

pub fn own_fields(server: &Server, write: &Write<'_>, new: &mut Tree) {
    registry::own_fields(&server.cx, write, new);
}

pub fn columns(_server: &Server, kind: &Kind) -> Arc<[u8]> {
    tables::columns(kind)
}

pub fn cells(server: &Server, kind: &Kind, object: &Tree) -> Vec<u8> {
    let now = jiff::Timestamp::from_nanosecond(i128::from(server.cx.object_clock.wall().0));
    tables::cells(kind, object, now.unwrap_or_default())
}

pub fn normalise(_server: &Server, kind: &Kind, object: &mut Tree) -> Result<()> {
    body::complete(kind, object, Validation::Ignore, &mut |_| {}).map_err(Status::bad_request)
}

pub fn encode(_: &Server, media: Media, kind: &Kind, json: Vec<u8>) -> Result<Vec<u8>> {
    crate::http::render::encode(media, kind, json)
}

pub async fn mutate(server: &Server, write: &Write<'_>, new: &mut Tree) -> Result<()> {
    registry::mutate(&server.cx, &Review::from(Write { ..*write }), Some(new)).await
}

pub fn prepare(server: &Server, write: &Write<'_>, new: &mut Tree) {
    if let Some(resource) = resource(server, write.kind)
        && let Ok(strategy) = resource.strategy(write.subresource)
        && let Err(error) = strategy.prepare(&server.cx, write, new, &mut Claims::default())
    {
        write.request.warn(error.message);
    }
}

pub fn validate(server: &Server, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
    let Some(resource) = resource(server, write.kind) else {
        let mut errors = super::validate(write.kind, write.subresource, new, write.old);
        errors.extend(crate::custom::validate(
            write.kind,
            write.subresource,
            write.old,
            new,
        ));
        return errors;
    };
    resource.validate(write, new)
}

pub async fn admit(server: &Server, write: &Write<'_>, new: Option<&Tree>) -> Result<()> {
    let review = Review::from(Write { ..*write });
    if new.is_none() {
        registry::mutate(&server.cx, &review, None).await?;
    }
    registry::admit(&server.cx, &review, new).await
}

pub fn seal(server: &Server, resource: &str, key: &[u8], text: Bytes) -> Bytes {
    server.cx.storage.seal(resource, key, text)
}

pub fn unseal(
    server: &Server,
    resource: &str,
    key: &[u8],
    value: &Bytes,
) -> std::result::Result<Bytes, String> {
    server.cx.storage.unseal(resource, key, value)
}

pub fn kinds(server: &Server, _: &View) -> Table {
    Table::clone(&server.kinds())
}

fn resource(server: &Server, kind: &Kind) -> Option<Arc<Resource>> {
    let found = server
        .cx
        .catalog
        .get(&kind.group, &kind.version, &kind.plural);
    found.filter(|resource| resource.kind.kind == kind.kind)
}

/// Only authenticators and authorizers that came after these functions can wait.
fn at_once<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let done = futures::FutureExt::now_or_never(work);
    done.unwrap_or_else(|| {
        Err(Status::internal(
            "a synchronous hook cannot wait for a plugin",
        ))
    })
}
