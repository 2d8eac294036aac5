//! The control loop that shows static pods in the API as mirror pods.
//!
//! Source: `pkg/kubelet/pod/mirror_client.go`.

use crate::{
    agent::{api::ApiServer, events::Events, local_node::LocalNode, pod_manager::PodManager},
    error::describe,
    lifecycle::status::has_status,
    pods::report,
    spec::{MIRROR_ANNOTATION, annotation, is_mirror, is_terminal, uid_of},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::{Api, Client, Resource, api::PostParams};
use luthier_core::{Cache, ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, lock};
use luthier_kube::{ApiError, ObjectKey, key_of, version_of};
use luthier_macros::async_impl;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The services that [`MirrorPods`] reads and writes through.
pub(crate) struct MirrorContext {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) events: Events,
    pub(crate) node: LocalNode,
    pub(crate) pods: Arc<PodManager>,
}

impl MirrorContext {
    fn api(&self) -> ApiServer<'_> {
        ApiServer {
            env: &self.env,
            client: &self.client,
        }
    }
}

pub(super) struct MirrorPods {
    context: Arc<MirrorContext>,
    /// The status last written to each mirror and its version then. The API normalizes quantities,
    /// so its status may never equal the static pod's.
    sent: Mutex<BTreeMap<ObjectKey, (PodStatus, u64)>>,
}

impl MirrorPods {
    pub(super) fn new(context: Arc<MirrorContext>) -> Self {
        Self {
            context,
            sent: Mutex::default(),
        }
    }

    async fn create(&self, key: &ObjectKey, pod: &Pod) -> kube::Result<()> {
        let context = &self.context;
        let mut mirror = pod.clone();
        let meta = &mut mirror.metadata;
        let uid = meta.uid.take().unwrap_or_default();
        meta.annotations
            .get_or_insert_default()
            .insert(MIRROR_ANNOTATION.to_owned(), uid);
        meta.owner_references = context.node.get().owner_ref(&()).map(|mut owner| {
            owner.controller = Some(true);
            vec![owner]
        });
        (meta.creation_timestamp, mirror.status) = (None, None);
        let api = Api::<Pod>::namespaced(context.client.clone(), &key.namespace);
        let created = context
            .api()
            .call(api.create(&PostParams::default(), &mirror))
            .await;
        let created = created.inspect_err(|e| {
            let note = format!(
                "Cannot create the mirror of the static pod {key}: {}",
                describe(e)
            );
            context
                .events
                .about_node(true, "FailedCreateMirrorPod", note);
        })?;
        report::until_cached(&context.env, &context.pods, version_of(&created)).await;
        Ok(())
    }

    async fn copy_status(&self, key: &ObjectKey, pod: &Pod, mirror: &Pod) -> kube::Result<()> {
        let Some(mut status) = pod.status.clone() else {
            return Ok(());
        };
        let old = mirror.status.as_ref();
        // The class is immutable, and a LimitRange may have changed the mirror's.
        status.qos_class = old.and_then(|old| old.qos_class.clone());
        let sent = (status, version_of(mirror));
        if has_status(old, &sent.0) || lock(&self.sent).get(key) == Some(&sent) {
            return Ok(());
        }
        let version = report::write_status(self.context.api(), mirror, &sent.0).await?;
        lock(&self.sent).insert(key.clone(), (sent.0, version));
        report::until_cached(&self.context.env, &self.context.pods, version).await;
        Ok(())
    }
}

/// Returns whether `mirror` can show `pod`. A terminal phase cannot be left, so a static pod that
/// runs again needs a new mirror.
fn is_mirror_of(mirror: &Pod, pod: &Pod) -> bool {
    annotation(mirror, MIRROR_ANNOTATION) == Some(uid_of(pod))
        && mirror.metadata.deletion_timestamp.is_none()
        && (is_terminal(pod) || !is_terminal(mirror))
}

#[async_impl]
impl ControlLoop for MirrorPods {
    type Key = ObjectKey;
    type Error = kube::Error;

    fn name(&self) -> &'static str {
        "mirror-pods"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let pods = &self.context.pods;
        s.deltas(pods.statics.subscribe(), |pod: &Pod| vec![key_of(pod)]);
        let here = pods.api.subscribe_index("node", &self.context.node.name);
        s.deltas(here, |pod: &Pod| {
            Vec::from_iter(is_mirror(pod).then(|| key_of(pod)))
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> kube::Result<Next> {
        let pods = &self.context.pods;
        match (
            pods.statics.get(key),
            pods.in_api(key).filter(|pod| is_mirror(pod)),
        ) {
            (Some(pod), Some(mirror)) if is_mirror_of(&mirror, &pod) => {
                self.copy_status(key, &pod, &mirror).await?;
            }
            (_, Some(mirror)) => {
                let reason = "its static pod is gone, changed or runs again";
                tracing::debug!(reason, "deleting a mirror pod");
                match report::delete_now(self.context.api(), &mirror).await {
                    Err(e) if e.is_conflict() => {} // the cache will show its successor
                    other => other?,
                }
            }
            (Some(pod), None) if pod.metadata.deletion_timestamp.is_none() => {
                tracing::debug!(reason = "the static pod has none", "creating a mirror pod");
                self.create(key, &pod).await?;
            }
            (_, None) => drop(lock(&self.sent).remove(key)),
        }
        Ok(Next::Done)
    }
}
