//! The `serviceaccounts/token` subresource: issues a token, optionally bound to a pod, a Secret or
//! a node.
//!
//! Source: `pkg/registry/core/serviceaccount/storage/token.go`.

use super::{
    Authenticator, GROUP,
    account::{BoundObjects, Claims, ObjectRef},
};
use crate::{
    extend::{Context, Handler, Input, Outcome},
    request::Request,
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    managed_fields::{self, Manager},
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};
use std::sync::Arc;

/// The lifetime that projected volumes request. Because old clients read a token only once, such a
/// token is valid for a year and records when it should have been renewed.
const PROJECTED_TOKEN_SECONDS: i64 = 3607;
const EXTENDED_TOKEN_SECONDS: i64 = 365 * 24 * 3600;

fn text(tree: &Tree, at: NodeId, field: &str) -> String {
    tree.field_str(at, field).unwrap_or_default().into_owned()
}

pub(super) struct Tokens(pub(super) Authenticator, pub(super) Arc<Kind>);

#[async_impl]
impl Handler for Tokens {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let mut body = input.object.ok_or_else(Status::method_not_allowed)?;
        managed_fields::update(
            &self.1,
            None,
            &mut body,
            &Manager::of(request, &self.1, false),
            &cx.time(),
        );
        Ok(Outcome::Object(
            201,
            self.0.request_token(cx, request, &body).await?,
        ))
    }
}

impl Authenticator {
    /// Handles a TokenRequest and returns the response body. `body` is decoded and defaulted.
    ///
    /// # Errors
    /// 404 for a missing account or object, 409 for one that was replaced, 422 for an invalid
    /// request.
    pub(crate) async fn request_token(
        &self,
        cx: &Context,
        request: &Request,
        body: &Tree,
    ) -> Result<Tree> {
        let (namespace, name) = (&request.info.namespace, &request.info.name);
        let mut response = body.clone();
        let root = response.root();
        let metadata = response.object_at(root, "metadata");
        for (field, own) in [("name", name), ("namespace", namespace)] {
            let specified = text(&response, metadata, field);
            if !specified.is_empty() && specified != *own {
                let detail = format!("must match the service account {field} if specified");
                let error = FieldError::invalid(format!("metadata.{field}"), &specified, detail);
                return Err(Status::invalid(GROUP, "TokenRequest", name, vec![error]));
            }
        }
        let account = find(cx, "serviceaccounts", namespace, name).await?;
        let account = ObjectRef::of(&account);
        let specified = text(&response, metadata, "uid");
        if !specified.is_empty() && specified != account.uid {
            let why = format!(
                "the UID in the token request ({specified}) does not match the UID of the service account ({})",
                account.uid
            );
            return Err(Status::conflict(GROUP, "TokenRequest", name, why));
        }

        let spec = response.object_at(root, "spec");
        let lifetime = response.get(spec, "expirationSeconds");
        let lifetime = lifetime.and_then(|l| response.i64(l)).unwrap_or(3600);
        let wrong = match lifetime {
            ..600 => Some("may not specify a duration less than 10 minutes"),
            0x1_0000_0001.. => Some("may not specify a duration larger than 2^32 seconds"),
            _ => None,
        };
        if let Some(detail) = wrong {
            let error = FieldError::invalid("spec.expirationSeconds", lifetime, detail);
            return Err(Status::invalid(GROUP, "TokenRequest", "", vec![error]));
        }
        let items = response.get(spec, "audiences").into_iter();
        let items = items.flat_map(|a| response.items(a));
        let mut audiences: Vec<String> = items
            .filter_map(|a| Some(response.str(a)?.into_owned()))
            .collect();
        if audiences.is_empty() {
            audiences.clone_from(&self.audiences);
            let list = response.array_at(spec, "audiences");
            for audience in &audiences {
                response.push(list, audience.as_str());
            }
        }
        let bound = match response.get(spec, "boundObjectRef") {
            Some(reference) if !response.is_null(reference) => {
                bind(cx, request, &response, reference).await?
            }
            _ => BoundObjects::default(),
        };

        let now = cx.env.wall().0 / 1_000_000_000;
        let projected = bound.pod.is_some()
            && lifetime == PROJECTED_TOKEN_SECONDS
            && audiences.iter().all(|a| self.audiences.contains(a));
        let life = if projected {
            EXTENDED_TOKEN_SECONDS
        } else {
            lifetime
        };
        let claims = Claims {
            id: cx.uid(),
            issuer: &self.issuer,
            audiences: &audiences,
            from: now,
            until: now + life as u64,
            warn_after: projected.then_some(now + lifetime as u64),
            namespace,
            account: account.clone(),
            bound,
        };
        request.annotate(
            "authentication.kubernetes.io/issued-credential-id",
            format!("JTI={}", claims.id),
        );
        let token = claims
            .sign(&self.key)
            .map_err(|e| Status::internal(luthier_env::error_chain(&e)))?;

        let time = |seconds: u64| {
            let time = jiff::Timestamp::from_second(seconds as i64);
            time.unwrap_or_default().to_string()
        };
        response.set(metadata, "name", account.name.as_str());
        response.set(metadata, "namespace", namespace.as_str());
        response.set(metadata, "uid", account.uid.as_str());
        response.set(metadata, "creationTimestamp", time(now).as_str());
        if response.get(spec, "boundObjectRef").is_none() {
            response
                .set_json(spec, "boundObjectRef", b"null")
                .map_err(Status::internal)?;
        }
        response.set(spec, "expirationSeconds", lifetime);
        response.remove(root, "status");
        let status = response.object_at(root, "status");
        response.set(status, "token", token.as_str());
        let end = time(now + lifetime as u64);
        response.set(status, "expirationTimestamp", end.as_str());
        Ok(response)
    }
}

/// Reads the latest version of an object in the core group. The caller has often just created it.
async fn find(cx: &Context, resource: &str, namespace: &str, name: &str) -> Result<Tree> {
    let found = cx.find("", resource, namespace, name).await?;
    found.ok_or_else(|| Status::not_found("", resource, name))
}

async fn bind(
    cx: &Context,
    request: &Request,
    body: &Tree,
    reference: NodeId,
) -> Result<BoundObjects> {
    let (kind, name) = (text(body, reference, "kind"), text(body, reference, "name"));
    let version = text(body, reference, "apiVersion");
    let namespace = &request.info.namespace;
    let mut bound = BoundObjects::default();
    if name.is_empty() {
        return Err(Status::bad_request("spec.boundObjectRef.name is required"));
    }
    let core = !version.contains('/');
    let found = match kind.as_str() {
        "Pod" if core => {
            let pod = find(cx, "pods", namespace, &name).await?;
            let spec = pod.get(pod.root(), "spec").unwrap_or(pod.root());
            let account = &request.info.name;
            if text(&pod, spec, "serviceAccountName") != *account {
                let account = luthier_object::status::go_quote(account);
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {account} to pod running with different serviceaccount name."
                )));
            }
            let node = text(&pod, spec, "nodeName");
            if !node.is_empty() {
                let object = cx.view().get("", "nodes", "", &node).map(|n| n.tree());
                bound.node = Some(match object {
                    Some(object) => ObjectRef::of(&object),
                    None => ObjectRef {
                        name: node,
                        uid: String::new(),
                    },
                });
            }
            bound.pod.insert(ObjectRef::of(&pod)).clone()
        }
        "Secret" if core => {
            let secret = find(cx, "secrets", namespace, &name).await?;
            bound.secret.insert(ObjectRef::of(&secret)).clone()
        }
        "Node" if core => {
            let node = find(cx, "nodes", "", &name).await?;
            bound.node.insert(ObjectRef::of(&node)).clone()
        }
        _ => {
            let (group, version) = version.split_once('/').unwrap_or(("", &version));
            let message =
                format!("cannot bind token to object of type {group}/{version}, Kind={kind}");
            return Err(Status::bad_request(message));
        }
    };
    let specified = text(body, reference, "uid");
    if !specified.is_empty() && specified != found.uid {
        let why = format!(
            "the UID in the bound object reference ({specified}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict("", &kind, &name, why));
    }
    Ok(bound)
}
