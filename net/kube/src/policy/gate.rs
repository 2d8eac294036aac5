//! The plugin wrapper that holds a pod back until its policies are in force.
//!
//! It lists the policies of the pod's namespace from the API server, because a cache could lack one
//! that was written just before the pod. It waits until the caches have those, and the pod's
//! labels. Then the plugin creates the interface, whose address now belongs to this pod alone, and
//! the rules are loaded in one transaction. Between those two steps the sandbox responds to pings,
//! but it has no container yet.

use super::{
    enforcer::{Enforcer, not_ready},
    pods::Sandbox,
};
use futures::StreamExt;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, api::ListParams};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, key_of, version_of};
use luthier_macros::async_impl;
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, NetworkPlugin, NetworkWrapper, Result,
};
use std::{collections::BTreeSet, sync::Arc};

#[derive(Debug)]
pub(super) struct Gate {
    pub(super) plugin: Arc<dyn NetworkPlugin>,
    pub(super) enforcer: Arc<Enforcer>,
}

impl Gate {
    /// Waits until the caches have the pod, and the policies that its namespace has now. Watches of
    /// different kinds are not ordered, so the agent may have received the pod before either.
    async fn catch_up(&self, sandbox: &mut Sandbox) -> Result<()> {
        let (enforcer, namespace) = (&self.enforcer, sandbox.pod.namespace.clone());
        let what = format!("the NetworkPolicies of namespace {namespace}");
        let api = Api::<NetworkPolicy>::namespaced(enforcer.informers.client().clone(), &namespace);
        let all = ListParams::default();
        let list = enforcer.wait(&what, api.list(&all)).await?;
        let list = list.map_err(|e| not_ready(format!("{what} cannot be listed: {e}")))?;
        let listed_at = list.metadata.resource_version.as_deref();
        let listed_at: u64 = listed_at.and_then(|v| v.parse().ok()).unwrap_or_default();
        let newest = list.items.iter().map(version_of).max();
        let cache = &enforcer.policies;
        let observed = cache.observed(newest.unwrap_or_default());
        enforcer.wait(&what, observed).await?;
        let listed = BTreeSet::from_iter(list.items.iter().map(key_of));
        let is_deleted = |policy: &Arc<NetworkPolicy>| {
            version_of(&**policy) <= listed_at && !listed.contains(&key_of(&**policy))
        };
        for deleted in cache.by_index("namespace", &namespace) {
            let key = key_of(&*deleted);
            let is_gone = || !cache.get(&key).is_some_and(|policy| is_deleted(&policy));
            enforcer.wait(&what, until(cache, is_gone)).await?;
        }
        // A policy of any namespace may select the pod as a peer, even by a label that it lacks.
        enforcer.wait(&what, cache.ready()).await?;
        if newest.is_some() || !cache.list().is_empty() {
            let peers = enforcer.peers();
            let find = || peers.pods.get(&sandbox.pod);
            let is_cached = || find().is_some_and(|pod| sandbox.belongs_to(&pod));
            let what = format!("pod {}", sandbox.pod);
            enforcer.wait(&what, until(&peers.pods, is_cached)).await?;
            if !sandbox.update_from(find()) {
                return Err(not_ready(format!("{what} has been deleted")));
            }
        }
        Ok(())
    }

    fn forget(&self, keep: impl Fn(&AttachKey) -> bool) {
        let mut sandboxes = lock(&self.enforcer.sandboxes);
        let before = sandboxes.len();
        sandboxes.retain(|key, _| keep(key));
        if sandboxes.len() < before {
            self.enforcer.changes.mark();
        }
    }
}

/// Returns once `condition` holds, which must depend on `cache` alone.
async fn until<K>(cache: &Objects<K>, condition: impl Fn() -> bool) {
    if condition() {
        return;
    }
    let mut deltas = cache.subscribe();
    while !condition() {
        if deltas.next().await.is_none() {
            return std::future::pending().await;
        }
    }
}

#[async_impl]
impl NetworkWrapper for Gate {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let label = |name: &str| request.labels.get(name).cloned();
        let mut sandbox = Sandbox {
            uid: label("uid").filter(|uid| !uid.is_empty()),
            ..Sandbox::default()
        };
        if let (Some(namespace), Some(name)) = (label("namespace"), label("pod")) {
            sandbox.pod = ObjectKey::new(namespace, name);
            self.catch_up(&mut sandbox).await?;
        }
        let attachment = self.plugin.attach(request).await?;
        sandbox.addresses = attachment.addresses.iter().map(|a| a.addr()).collect();
        {
            let mut sandboxes = lock(&self.enforcer.sandboxes);
            // A detach that was dropped half-way may have released the address.
            for other in sandboxes.values_mut() {
                other.addresses.retain(|a| !sandbox.addresses.contains(a));
            }
            sandboxes.insert(request.key.clone(), sandbox);
        }
        self.enforcer.changes.mark();
        self.enforcer.sync().await?;
        Ok(attachment)
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        self.plugin.detach(key, place, attachment).await?;
        self.forget(|other| other != key);
        Ok(())
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let detached = self.plugin.gc(live).await?;
        self.forget(|key| live.contains(key));
        Ok(detached)
    }

    async fn teardown(&self) -> Result<()> {
        self.plugin.teardown().await?;
        self.forget(|_| false);
        Ok(())
    }
}
