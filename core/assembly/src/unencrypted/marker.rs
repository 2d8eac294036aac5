//! The servers' loop that sets and removes the condition.
//!
//! It needs no election, because every server derives the same from the same objects. So it runs
//! from the moment that the first server has been restarted with the setting.

use super::{CONDITION, REASON, is_marked};
use crate::{own_client, published};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{ControlLoop, Ctx, Next, Options, Runner, Sources};
use luthier_env::{Cancel, Env};
use luthier_kube::{ApiError, Informers, ObjectKey, Objects, ObjectsExt, key_of, time};
use luthier_macros::async_impl;
use luthier_net_node::{BACKEND_TYPE, MESH_BACKEND};
use serde_json::json;

const MESSAGE: &str = "the cluster encrypts pod traffic, and this node has published no WireGuard \
    key. The others refuse its pods, which may still send in the clear. If that lasts, upgrade and \
    restart its agent, which names any obstacle";

struct Marker {
    nodes: Objects<Node>,
    settings: Objects<ConfigMap>,
    informers: Informers,
}

/// Returns whether any Node may have the condition, without decoding one.
pub(crate) fn has_marks(api: &ApiServer) -> bool {
    let view = api.server().view();
    let mut nodes = view.resource("", "nodes").iter();
    nodes.any(|node| str::from_utf8(node.stored()).is_ok_and(|json| json.contains(REASON)))
}

/// Returns the loop, which runs until it is dropped.
pub(crate) fn run(env: &Env, api: &ApiServer) -> impl Future + Send + use<> {
    let user = Identity::service_account("kube-system", "luthier-mesh-marker");
    let former = Identity::new("system:luthier-mesh").group("system:masters");
    let informers = Informers::new(env.clone(), own_client::client(api, user, former));
    let marker = Marker {
        nodes: informers.all(),
        settings: published::watch(&informers),
        informers,
    };
    let mut runner = Runner::new(env.clone());
    runner.add(marker, Options::default());
    runner.run(Cancel::new())
}

fn has_key(node: &Node) -> bool {
    let backend = node.annotations().get(BACKEND_TYPE);
    backend.is_some_and(|backend| backend == MESH_BACKEND)
}

#[async_impl]
impl ControlLoop for Marker {
    type Key = ObjectKey;
    type Error = kube::Error;

    fn name(&self) -> &'static str {
        "unencrypted-nodes"
    }

    fn sources(&self, sources: &mut Sources<ObjectKey>) {
        let state = |node: &Node| (has_key(node), is_marked(node));
        let changed = self.nodes.when(move |old, new| state(old) != state(new));
        sources.watch(&*changed, |node: &Node| vec![key_of(node)]);

        let nodes = self.nodes.clone();
        sources.watch(&*self.settings, move |_: &ConfigMap| nodes.keys());
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next, kube::Error> {
        let Some(node) = self.nodes.get(key) else {
            return Ok(Next::Done);
        };
        let is_encrypted = published::is_encrypted(&published::cached(&self.settings));
        let needs_mark = is_encrypted && !has_key(&node);
        if needs_mark == is_marked(&node) {
            return Ok(Next::Done);
        }

        let condition = if needs_mark {
            json!({
                "type": CONDITION,
                "status": "True",
                "reason": REASON,
                "message": MESSAGE,
                "lastHeartbeatTime": time(cx.env.wall()),
                "lastTransitionTime": time(cx.env.wall()),
            })
        } else {
            json!({ "type": CONDITION, "$patch": "delete" })
        };
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        let api = Api::<Node>::all(self.informers.client().clone());
        match api
            .patch_status(&key.name, &PatchParams::default(), &patch)
            .await
        {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
