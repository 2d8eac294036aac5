//! Events about the Node, its pods and their containers.
//!
//! Source: `pkg/kubelet/events/event.go`.

use crate::{
    agent::local_node::LocalNode,
    spec::containers::{ContainerRole, PodContainer},
};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use luthier_kube::{ObjectKey, Objects, Recorder};

/// The agent's event recorder.
#[derive(Clone)]
pub(crate) struct Events {
    recorder: Option<Recorder>,
    node: LocalNode,
    namespaces: Option<Objects<Namespace>>,
}

impl Events {
    /// Creates the recorder of a node. Without `recorder`, it drops every event.
    pub(crate) fn new(recorder: Option<Recorder>, node: LocalNode) -> Self {
        Self {
            recorder,
            node,
            namespaces: None,
        }
    }

    /// Drops the events in the namespaces that `namespaces` shows as terminating.
    pub(crate) fn with_namespaces(self, namespaces: Option<Objects<Namespace>>) -> Self {
        Self { namespaces, ..self }
    }

    /// Records an event about the Node.
    pub(crate) fn about_node(&self, warning: bool, reason: &str, note: impl Into<String>) {
        if let Some(recorder) = &self.recorder {
            recorder.about(&*self.node.get(), "", warning, reason, note);
        }
    }

    /// Records an event about a pod.
    pub(crate) fn about_pod(
        &self,
        pod: &Pod,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        if let Some(recorder) = self.recorder_for(pod) {
            recorder.about(pod, "", warning, reason, note);
        }
    }

    /// Records an event about one container of a pod.
    pub(crate) fn about_container(
        &self,
        pod: &Pod,
        pod_container: &PodContainer<'_>,
        warning: bool,
        reason: &str,
        note: impl Into<String>,
    ) {
        if let Some(recorder) = self.recorder_for(pod) {
            let list = match pod_container.role {
                ContainerRole::Main => "containers",
                ContainerRole::Ephemeral => "ephemeralContainers",
                ContainerRole::Init | ContainerRole::Sidecar => "initContainers",
            };
            let field = format!("spec.{list}{{{}}}", pod_container.name());
            recorder.about(pod, &field, warning, reason, note);
        }
    }

    /// Returns the recorder, unless the API is known to refuse an event about `pod`.
    fn recorder_for(&self, pod: &Pod) -> Option<&Recorder> {
        self.recorder.as_ref().filter(|_| !self.is_refused(pod))
    }

    fn is_refused(&self, pod: &Pod) -> bool {
        let namespace = self.namespaces.as_ref().and_then(|namespaces| {
            let name = pod.metadata.namespace.as_deref()?;
            namespaces.get(&ObjectKey::new("", name))
        });
        namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_node::TestNode;
    use luthier_core::MemoryCache;
    use serde_json::{from_value, json};
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn only_a_terminating_namespace_gets_no_events() {
        let node = TestNode::new(1, |runtime| runtime);
        let namespaces = MemoryCache::<ObjectKey, Namespace>::synced();
        let ending = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let ending: Namespace = from_value(ending).unwrap();
        namespaces.put(ObjectKey::new("", "ending"), ending);
        namespaces.put(ObjectKey::new("", "active"), Namespace::default());
        let namespaces: Objects<Namespace> = Arc::new(namespaces);
        let events = node.agent.events.clone().with_namespaces(Some(namespaces));

        for namespace in ["active", "ending", "unknown"] {
            let pod = json!({"metadata": {"namespace": namespace, "name": "a"}});
            let pod: Pod = from_value(pod).unwrap();
            events.about_pod(&pod, false, "Test", namespace);
        }
        node.after(1.0).await;
        assert_eq!(node.events(), ["Test: active", "Test: unknown"]);
    }
}
