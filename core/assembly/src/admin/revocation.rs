//! The revocation of a node.

use super::NAMESPACE;
use crate::{Error, ErrorKind};
use k8s_openapi::api::{
    certificates::v1::CertificateSigningRequest,
    core::v1::{ConfigMap, Node, Pod},
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions},
};
use luthier_env::{Env, error_chain};
use luthier_kube::ApiError;
use luthier_macros::compiled_once;
use luthier_pki::{Generation, Revocation, SigningRequest};
use serde_json::json;

const OP: &str = "revoke";
const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The result of [`revoke_node`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevokedNode {
    /// Whether the cluster had a Node of that name. If not, the name may be misspelled.
    pub was_registered: bool,
}

/// Revokes every certificate that was issued or requested for the node `name`, and deletes its
/// Node, its pods and its signing requests. The Node need not exist. `client` needs the role
/// `cluster-admin`.
///
/// # Guarantees
/// The certificates neither authenticate nor renew, and their open connections are closed. The
/// name can join again with a valid token.
///
/// # Caveats
/// The machine's containers keep running, and a join token that it has stays valid. A server that
/// starts later with a release without this function ignores the revocation.
///
/// # Errors
/// Fails without a change if the node is a server, or a running server cannot revoke. After a
/// failed request, call it again.
#[compiled_once]
pub async fn revoke_node(env: &Env, client: Client, name: &str) -> Result<RevokedNode, Error> {
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.');
    if name.is_empty() || !name.chars().all(is_allowed) {
        let text = format!("{name:?} is not a node's name: `kubectl get nodes` lists them");
        return Err(Error::message(ErrorKind::Config, text).with_op(OP));
    }

    let node = Api::<Node>::all(client.clone()).get_opt(name).await;
    let node = node.map_err(request_failed)?;
    let was_registered = node.is_some();
    if node.is_some_and(|node| node.labels().contains_key(SERVER_LABEL)) {
        let text = format!(
            "{name} has the label {SERVER_LABEL}, and a server has the key of the cluster's CA: \
             to lock it out, remove it from the members and replace the CA. If it is an agent, \
             remove the label first"
        );
        return Err(Error::message(ErrorKind::Config, text).with_op(OP));
    }

    // The record comes first, or the node could register again.
    record(&client, name, Generation::new(env)).await?;
    remove_objects(&client, name).await.map_err(|error| {
        let text = format!(
            "the certificates of {name} are revoked, but its Node or its pods may remain: {}. \
             Revoke it again",
            describe(&error)
        );
        Error::message(ErrorKind::Request, text).with_op(OP)
    })?;
    Ok(RevokedNode { was_registered })
}

async fn record(client: &Client, node: &str, generation: Generation) -> Result<(), Error> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    let name = Revocation::record_name(node);
    let record = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "node": node, "generation": generation.to_string(), "version": "" },
    }));
    let params = PatchParams::apply("luthier").force();

    // Any server would store the record. One that enforces it fills in the version.
    let tried = maps.patch(&name, &params.clone().dry_run(), &record).await;
    let tried = tried.map_err(request_failed)?;
    let data = tried.data.unwrap_or_default();
    if data.get("version").is_none_or(String::is_empty) {
        let text = "this API server cannot revoke nodes: upgrade all servers first";
        return Err(Error::message(ErrorKind::Request, text).with_op(OP));
    }

    let written = maps.patch(&name, &params, &record).await;
    written.map(drop).map_err(request_failed)
}

async fn remove_objects(client: &Client, name: &str) -> kube::Result<()> {
    // A Node is a peer of the pod network for as long as a finalizer holds it.
    let nodes = Api::<Node>::all(client.clone());
    if let Some(node) = nodes.get_opt(name).await? {
        unless_gone(nodes.delete(name, &at_once(node.uid())).await)?;
        let release = json!({ "metadata": { "uid": node.uid(), "finalizers": null } });
        unless_gone(
            nodes
                .patch(name, &PatchParams::default(), &Patch::Merge(release))
                .await,
        )?;
    }

    // The machine has its pods' tokens, which would stay valid if the name returned soon.
    let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
    for pod in Api::<Pod>::all(client.clone()).list(&on_node).await? {
        let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        unless_gone(pods.delete(&pod.name_any(), &at_once(pod.uid())).await)?;
    }

    // An approved request would keep the name from another machine.
    let user = format!("system:node:{name}");
    let requests = Api::<CertificateSigningRequest>::all(client.clone());
    for request in requests.list(&ListParams::default()).await? {
        let parsed = SigningRequest::parse(&String::from_utf8_lossy(&request.spec.request.0));
        if parsed.is_ok_and(|parsed| parsed.subject.user == user) {
            unless_gone(
                requests
                    .delete(&request.name_any(), &at_once(request.uid()))
                    .await,
            )?;
        }
    }
    Ok(())
}

fn request_failed(error: kube::Error) -> Error {
    Error::message(ErrorKind::Request, describe(&error)).with_op(OP)
}

/// Returns the server's message without the dump of its whole `Status` that kube appends.
pub(super) fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => error_chain(other),
    }
}

fn at_once(uid: Option<String>) -> DeleteParams {
    let same_object = Preconditions {
        uid,
        resource_version: None,
    };
    DeleteParams::default()
        .grace_period(0)
        .preconditions(same_object)
}

/// Ignores the failure of a write to an object that was deleted or replaced.
fn unless_gone<T>(result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[cfg(feature = "controllers")]
mod tests;
