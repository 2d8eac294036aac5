//! Events about the Node, its pods and their containers.
//!
//! Source: `pkg/kubelet/events/event.go`.

use crate::{
    agent::local_node::LocalNode,
    spec::containers::{ContainerRole, PodContainer},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_kube::Recorder;

/// The agent's event recorder.
#[derive(Clone)]
pub(crate) struct Events {
    recorder: Option<Recorder>,
    node: LocalNode,
}

impl Events {
    /// Creates the recorder of a node. Without `recorder`, it drops every event.
    pub(crate) fn new(recorder: Option<Recorder>, node: LocalNode) -> Self {
        Self { recorder, node }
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
        if let Some(recorder) = &self.recorder {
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
        if let Some(recorder) = &self.recorder {
            let list = match pod_container.role {
                ContainerRole::Main => "containers",
                ContainerRole::Ephemeral => "ephemeralContainers",
                ContainerRole::Init | ContainerRole::Sidecar => "initContainers",
            };
            let field = format!("spec.{list}{{{}}}", pod_container.name());
            recorder.about(pod, &field, warning, reason, note);
        }
    }
}
