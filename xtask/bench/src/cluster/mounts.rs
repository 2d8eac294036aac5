//! A node's reads of the ConfigMaps and Secrets that its pods mount.
//!
//! A kubelet has one reflector for each such object, from the first pod that refers to it until the
//! last is gone (`pkg/kubelet/util/manager/watch_based_manager.go`). A node sends that reflector's
//! list, but not its watch.

use super::{
    client::{Client, Request},
    latencies::Verb,
    object::Object,
};
use crate::Outcome;
use http::StatusCode;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

/// The bound of the back-off of client-go's reflector.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The mounts of a node's pods, by the pod's UID. Pods share the mount of one object.
#[derive(Default)]
pub(super) struct Mounts(BTreeMap<String, Vec<Arc<Mount>>>);

#[derive(PartialEq, Eq)]
pub(super) struct Mount {
    resource: &'static str,
    /// The path and query that list the one object from the server's cache.
    path: String,
}

impl Mounts {
    /// Adds a pod's mounts, and returns those that the node did not have.
    pub(super) fn add(&mut self, pod: &Object) -> Vec<Weak<Mount>> {
        let mut added = Vec::new();
        let mut of_pod = Vec::new();
        for (resource, name) in pod.mounts() {
            let collection = format!("/api/v1/namespaces/{}/{resource}", pod.metadata.namespace);
            let query = format!("fieldSelector=metadata.name%3D{name}&limit=500&resourceVersion=0");
            let path = format!("{collection}?{query}");
            let mount = Arc::new(Mount { resource, path });

            if let Some(known) = self.0.values().flatten().find(|known| **known == mount) {
                of_pod.push(known.clone());
            } else {
                added.push(Arc::downgrade(&mount));
                of_pod.push(mount);
            }
        }
        self.0.insert(pod.metadata.uid.clone(), of_pod);
        added
    }

    pub(super) fn remove(&mut self, pod_uid: &str) {
        self.0.remove(pod_uid);
    }
}

/// Reads an object, unless its last pod goes first. The Node authorizer has a watch of its own, so
/// it may learn of the pod later than the node, and reject the read until then.
pub(super) async fn read(client: Arc<Client>, mount: Weak<Mount>) -> Outcome {
    let mut failures = 0;
    while let Some(list) = mount.upgrade().map(|mount| mount.list()) {
        let response = client.call(list.in_protobuf()?).await?;
        if response.code.is_success() {
            break;
        }
        let cause = response.to_string();
        client
            .back_off_up_to(MAX_RETRY_PAUSE, &mut failures, cause)
            .await;
    }
    Ok(())
}

impl Mount {
    /// Returns the request. Its latency is that of a request for one object, not of a list.
    fn list(&self) -> Request {
        let list = Request::new(Verb::Get, self.resource, &self.path);
        list.tolerating(&[StatusCode::FORBIDDEN])
            .discarding_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn object_is_read_again_only_after_its_last_pod_is_gone() {
        let pod = |uid: &str| {
            let spec = json!({ "volumes": [{ "secret": { "secretName": "shared" } }] });
            serde_json::from_value(json!({ "metadata": { "uid": uid }, "spec": spec })).unwrap()
        };
        let mut mounts = Mounts::default();
        let first = mounts.add(&pod("a"));
        assert!(mounts.add(&pod("a")).is_empty());
        assert!(mounts.add(&pod("b")).is_empty());

        mounts.remove("a");
        assert!(first[0].upgrade().is_some());
        mounts.remove("b");
        assert!(first[0].upgrade().is_none());
        assert_eq!(mounts.add(&pod("c")).len(), 1);
    }
}
