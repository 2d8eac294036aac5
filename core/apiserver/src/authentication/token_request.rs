//! The `serviceaccounts/token` subresource: issues a token, optionally bound to a pod, a Secret or
//! a node.

use super::{
    Authenticator,
    account::{BoundObjects, Claims, ObjectRef},
};
use crate::{
    request::Request,
    server::Server,
    status::{FieldError, Result, Status},
    tree::{NodeId, Tree},
};

const GROUP: &str = "authentication.k8s.io";
/// The lifetime that projected volumes request. Because old clients read a token only once, such a
/// token is valid for a year and records when it should have been renewed.
const PROJECTED_TOKEN_SECONDS: i64 = 3607;
const EXTENDED_TOKEN_SECONDS: i64 = 365 * 24 * 3600;

fn text(tree: &Tree, at: NodeId, field: &str) -> String {
    tree.field_str(at, field).unwrap_or_default().into_owned()
}

impl Authenticator {
    /// Handles a TokenRequest and returns the response body. `body` is decoded and defaulted.
    ///
    /// # Errors
    /// 404 for a missing account or object, 409 for one that was replaced, 422 for an invalid
    /// request.
    pub(crate) async fn request_token(
        &self,
        server: &Server,
        request: &Request,
        body: &Tree,
    ) -> Result<Tree> {
        let (namespace, name) = (&request.info.namespace, &request.info.name);
        let mut answer = body.clone();
        let root = answer.root();
        let metadata = answer.object_at(root, "metadata");
        for (field, own) in [("name", name), ("namespace", namespace)] {
            let specified = text(&answer, metadata, field);
            if !specified.is_empty() && specified != *own {
                let detail = format!("must match the service account {field} if specified");
                let error = FieldError::invalid(format!("metadata.{field}"), &specified, detail);
                return Err(Status::invalid(GROUP, "TokenRequest", name, vec![error]));
            }
        }
        let account = find(server, "serviceaccounts", namespace, name).await?;
        let account = ObjectRef::of(&account);
        let specified = text(&answer, metadata, "uid");
        if !specified.is_empty() && specified != account.uid {
            let why = format!(
                "the UID in the token request ({specified}) does not match the UID of the service account ({})",
                account.uid
            );
            return Err(Status::conflict(GROUP, "TokenRequest", name, why));
        }

        let spec = answer.object_at(root, "spec");
        let lifetime = answer.get(spec, "expirationSeconds");
        let lifetime = lifetime.and_then(|l| answer.i64(l)).unwrap_or(3600);
        let wrong = match lifetime {
            ..600 => Some("may not specify a duration less than 10 minutes"),
            0x1_0000_0001.. => Some("may not specify a duration larger than 2^32 seconds"),
            _ => None,
        };
        if let Some(detail) = wrong {
            let error = FieldError::invalid("spec.expirationSeconds", lifetime, detail);
            return Err(Status::invalid(GROUP, "TokenRequest", "", vec![error]));
        }
        let items = answer.get(spec, "audiences").into_iter();
        let items = items.flat_map(|a| answer.items(a));
        let mut audiences: Vec<String> = items
            .filter_map(|a| Some(answer.str(a)?.into_owned()))
            .collect();
        if audiences.is_empty() {
            audiences.clone_from(&self.audiences);
            let list = answer.array_at(spec, "audiences");
            for audience in &audiences {
                answer.push(list, audience.as_str());
            }
        }
        let bound = match answer.get(spec, "boundObjectRef") {
            Some(reference) if !answer.is_null(reference) => {
                bind(server, request, &answer, reference).await?
            }
            _ => BoundObjects::default(),
        };

        let now = server.env.wall().0 / 1_000_000_000;
        let projected = bound.pod.is_some()
            && lifetime == PROJECTED_TOKEN_SECONDS
            && audiences.iter().all(|a| self.audiences.contains(a));
        let life = if projected {
            EXTENDED_TOKEN_SECONDS
        } else {
            lifetime
        };
        let claims = Claims {
            id: server.uid(),
            issuer: &self.issuer,
            audiences: &audiences,
            from: now,
            until: now + life as u64,
            warn_after: projected.then_some(now + lifetime as u64),
            namespace,
            account: account.clone(),
            bound,
        };
        let token = claims
            .sign(&self.key)
            .map_err(|e| Status::internal(luthier_env::error_chain(&e)))?;

        let time = |seconds: u64| {
            let time = jiff::Timestamp::from_second(seconds as i64);
            time.unwrap_or_default().to_string()
        };
        answer.set(metadata, "name", account.name.as_str());
        answer.set(metadata, "namespace", namespace.as_str());
        answer.set(metadata, "uid", account.uid.as_str());
        answer.set(metadata, "creationTimestamp", time(now).as_str());
        if answer.get(spec, "boundObjectRef").is_none() {
            answer
                .set_json(spec, "boundObjectRef", b"null")
                .map_err(Status::internal)?;
        }
        answer.set(spec, "expirationSeconds", lifetime);
        answer.remove(root, "status");
        let status = answer.object_at(root, "status");
        answer.set(status, "token", token.as_str());
        let end = time(now + lifetime as u64);
        answer.set(status, "expirationTimestamp", end.as_str());
        Ok(answer)
    }
}

/// Reads the latest version of an object in the core group. The caller has often just created it.
async fn find(server: &Server, resource: &str, namespace: &str, name: &str) -> Result<Tree> {
    let missing = || Status::not_found("", resource, name);
    if let Some(object) = server.view().get("", resource, namespace, name) {
        return Ok(object.tree());
    }
    let kinds = server.kinds();
    let kind = kinds.resource("", "v1", resource).ok_or_else(missing)?;
    let object = server.read(kind, namespace, name).await?;
    Ok(object.ok_or_else(missing)?.tree())
}

async fn bind(
    server: &Server,
    request: &Request,
    body: &Tree,
    reference: NodeId,
) -> Result<BoundObjects> {
    let (kind, name) = (text(body, reference, "kind"), text(body, reference, "name"));
    let version = text(body, reference, "apiVersion");
    let namespace = &request.info.namespace;
    let mut bound = BoundObjects::default();
    let core = !version.contains('/');
    let found = match kind.as_str() {
        "Pod" if core => {
            let pod = find(server, "pods", namespace, &name).await?;
            let spec = pod.get(pod.root(), "spec").unwrap_or(pod.root());
            let account = &request.info.name;
            if text(&pod, spec, "serviceAccountName") != *account {
                let account = crate::status::go_quote(account);
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {account} to pod running with different serviceaccount name."
                )));
            }
            let node = text(&pod, spec, "nodeName");
            if !node.is_empty() {
                let object = server.view().get("", "nodes", "", &node).map(|n| n.tree());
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
            let secret = find(server, "secrets", namespace, &name).await?;
            bound.secret.insert(ObjectRef::of(&secret)).clone()
        }
        "Node" if core => {
            let node = find(server, "nodes", "", &name).await?;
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
