//! The plugin EncryptedNetwork, which Kubernetes lacks. In a cluster whose pod network is a
//! WireGuard mesh, a Node's key and pod range decide who gets into that network, and as whom.
//!
//! NodeRestriction is not enough for that: it lets a node choose its range, copy another's key, put
//! off its deletion with a finalizer, and register again after it.

use super::{
    Plugin, forbidden, is_create, is_own, items,
    reserved::{CREATE_NODES, SETTINGS_MAP},
};
use crate::{
    extend::Context,
    plugins::{authentication::CREDENTIAL_ID_KEY, authorization::node_of},
    request::Write,
    storage::Object,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::{WallTime, hex};
use luthier_object::{status::Result, tree::Tree};
use ring::digest::{SHA256, digest};
use std::{collections::BTreeSet, sync::Arc};

/// The annotation with a node's public key and endpoints, as JSON.
const BACKEND_DATA: &str = "flannel.alpha.coreos.com/backend-data";
const REGISTERED: &str = "luthier.dev/node-registered";
/// The time after its approval in which a request lets a node register.
const JOIN_SECONDS: i64 = 3600;

pub(super) const ENCRYPTED_NETWORK: Plugin = Plugin::new("EncryptedNetwork", |write| {
    write.kind.plural == "nodes" && write.kind.group.is_empty() && !is_own(write)
})
.with_async_check(|cx, write, new| Box::pin(check(cx, write, new)));

async fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let identity = &write.request.identity;
    let node = node_of(identity);
    let registers = node.is_some() && is_create(write);
    let takes_range = node.is_some() && has_range(new) && !write.old.is_some_and(has_range);
    let holds_deletion = node.is_some() && adds_finalizer(write.old, new);
    let data =
        backend_data(new).filter(|data| write.old.and_then(backend_data).as_ref() != Some(data));
    let is_concerned = registers || takes_range || holds_deletion || data.is_some();
    if !is_concerned || !is_encrypted(cx) {
        return Ok(());
    }

    let refuse = |why: String| Err(forbidden(write, Some(new), why));
    if takes_range {
        return refuse("in an encrypted cluster a node may not choose its pod range".into());
    }
    // A Node that is being deleted is still a peer, so that it can be drained.
    if holds_deletion {
        return refuse("in an encrypted cluster a node may not give itself a finalizer".into());
    }
    // A node in the server's own process has no credential.
    if registers
        && let Some(credential) = identity.extra.get(CREDENTIAL_ID_KEY)
        && !is_joining(cx, credential).await?
    {
        let name = node.unwrap_or_default();
        return refuse(format!(
            "in an encrypted cluster a node registers only once, within an hour of joining. To \
             admit it again, create the Node {name}, or remove pki/node-{name} from its data \
             directory and give it a token"
        ));
    }

    let Some(data) = data else { return Ok(()) };
    if node.is_none() && !cx.allows(identity, &CREATE_NODES.info()).await {
        return refuse(format!(
            "setting the annotation {BACKEND_DATA} needs the right to {CREATE_NODES}"
        ));
    }
    let name = new.text(new.root(), &["metadata", "name"]);
    match public_key(&data).and_then(|key| other_holder(cx, &key, &name)) {
        Some(holder) => refuse(format!("its WireGuard key is that of the node {holder}")),
        None => Ok(()),
    }
}

/// Reads the setting where nodes read it, so that all servers enforce it from the same moment.
fn is_encrypted(cx: &Context) -> bool {
    let (namespace, name) = SETTINGS_MAP;
    let view = cx.view();
    view.get("", "configmaps", namespace, name)
        .is_some_and(|map| {
            let map = map.tree();
            map.text(map.root(), &["data", "flannel-backend"]) == "wireguard-native"
        })
}

fn has_range(node: &Tree) -> bool {
    !node.text(node.root(), &["spec", "podCIDR"]).is_empty()
        || items(node, node.root(), &["spec", "podCIDRs"])
            .next()
            .is_some()
}

fn adds_finalizer(old: Option<&Tree>, new: &Tree) -> bool {
    let finalizers = |node: &Tree| {
        let all = items(node, node.root(), &["metadata", "finalizers"]);
        BTreeSet::from_iter(all.map(|at| node.text(at, &[]).into_owned()))
    };
    !finalizers(new).is_subset(&old.map(finalizers).unwrap_or_default())
}

fn backend_data(node: &Tree) -> Option<String> {
    let at = node.path(&["metadata", "annotations", BACKEND_DATA])?;
    Some(node.text(at, &[]).into_owned())
}

fn public_key(backend_data: &str) -> Option<String> {
    let data: serde_json::Value = serde_json::from_str(backend_data).ok()?;
    // Nodes decode it with serde, which also takes a struct's fields as an array.
    let key = data.get("PublicKey").or(data.get(0))?;
    Some(key.as_str()?.to_owned())
}

/// Returns another Node than `name` that has published `key`.
fn other_holder(cx: &Context, key: &str, name: &str) -> Option<String> {
    // Only the Nodes that mention the key are decoded.
    let holds = |node: &&Arc<Object>| {
        let mentions = str::from_utf8(node.metadata()).is_ok_and(|text| text.contains(key));
        let published = || public_key(&backend_data(&node.tree())?);
        node.name() != name && mentions && published().as_deref() == Some(key)
    };
    let view = cx.view();
    let holder = view.resource("", "nodes").iter().find(holds);
    holder.map(|node| node.name().to_owned())
}

/// Returns whether the credential is a certificate that somebody other than a node has requested,
/// as with a join token, and whose Node has not existed since.
async fn is_joining(cx: &Context, credential: &[String]) -> Result<bool> {
    // Another server may have signed it a moment ago.
    let view = cx.storage.fresh().await?;
    let requests = view.resource("certificates.k8s.io", "certificatesigningrequests");
    Ok(requests.iter().any(|request| {
        let request = request.tree();
        let text = |path: &[&str]| request.text(request.root(), path).into_owned();
        request
            .path(&["metadata", "annotations", REGISTERED])
            .is_none()
            && is_current(&request, cx.object_clock.wall())
            && !text(&["spec", "username"]).starts_with("system:node:")
            && credential_id(&text(&["status", "certificate"]))
                .is_some_and(|id| credential.contains(&id))
    }))
}

/// Returns whether a request is neither deleted nor old. That it exists proves neither, because a
/// finalizer or a stopped cleaner can keep it.
fn is_current(request: &Tree, now: WallTime) -> bool {
    let root = request.root();
    let seconds = |at, path: &[&str]| {
        let time = request.text(at, path).parse::<jiff::Timestamp>().ok()?;
        Some(time.as_second())
    };
    let approved = items(request, root, &["status", "conditions"])
        .filter_map(|condition| seconds(condition, &["lastUpdateTime"]))
        .max()
        .or_else(|| seconds(root, &["metadata", "creationTimestamp"]));

    let now = (now.0 / 1_000_000_000).cast_signed();
    request.path(&["metadata", "deletionTimestamp"]).is_none()
        && approved.is_some_and(|approved| now < approved + JOIN_SECONDS)
}

/// Returns the ID that the authenticator gives the first certificate in a request's status.
fn credential_id(status: &str) -> Option<String> {
    let pem = String::from_utf8(STANDARD.decode(status).ok()?).ok()?;
    let (_, rest) = pem.split_once("-----BEGIN CERTIFICATE-----")?;
    let (body, _) = rest.split_once("-----END")?;
    let der = STANDARD
        .decode(String::from_iter(body.split_whitespace()))
        .ok()?;
    Some(format!("X509SHA256={}", hex(digest(&SHA256, &der))))
}
