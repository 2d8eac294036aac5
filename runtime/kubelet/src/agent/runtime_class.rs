//! The runtime handler of each pod.
//!
//! It is read once from the pod's RuntimeClass and stored in the sandbox. So a pod keeps its
//! handler across restarts of the agent, and after the class was deleted or replaced.
//!
//! Source: `pkg/kubelet/runtimeclass/runtimeclass_manager.go`.

use crate::{agent::api::ApiServer, spec::uid_of};
use k8s_openapi::api::{core::v1::Pod, node::v1::RuntimeClass};
use kube::Api;
use luthier_env::lock;
use luthier_runtime::{Capabilities, ContainerRuntime, Handler, PodStatus};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The sandbox annotation that holds the handler.
pub(crate) const ANNOTATION: &str = "luthier/runtime-handler";

/// The runtime's handlers, and the one that each pod uses.
#[derive(Clone)]
pub(crate) struct RuntimeHandlers {
    runtime: Arc<dyn ContainerRuntime>,
    /// The handlers of pods with a RuntimeClass, by pod UID.
    names: Arc<Mutex<BTreeMap<String, String>>>,
}

impl RuntimeHandlers {
    pub(crate) fn new(runtime: Arc<dyn ContainerRuntime>) -> Self {
        Self {
            runtime,
            names: Arc::default(),
        }
    }

    /// Returns the name of the pod's handler, or `None` until its RuntimeClass was read.
    pub(crate) fn name(&self, pod: &Pod) -> Option<String> {
        match class_name(pod) {
            None => Some(String::new()),
            Some(_) => lock(&self.names).get(uid_of(pod)).cloned(),
        }
    }

    /// Returns the pod's handler. For a pod that fails [`Self::check`], it is the runtime's default.
    pub(crate) fn get(&self, pod: &Pod) -> Handler<'_> {
        let runtime = &self.runtime;
        let name = self.name(pod).filter(|name| !name.is_empty());
        let named = name.and_then(|name| runtime.handler(&name));
        named.unwrap_or_else(|| Handler::new(runtime.capabilities(), runtime.images()))
    }

    /// Returns the capabilities of the pod's [handler](Self::get).
    pub(crate) fn capabilities(&self, pod: &Pod) -> &Capabilities {
        self.get(pod).capabilities
    }

    /// Checks that the runtime has the pod's handler.
    pub(crate) fn check(&self, pod: &Pod) -> Result<(), String> {
        let Some(class) = class_name(pod) else {
            return Ok(());
        };
        let fault = match self.name(pod) {
            Some(name) if self.runtime.handler(&name).is_some() => return Ok(()),
            Some(name) => format!("needs the handler {name:?}, which this node does not have"),
            None => "has not been read".to_owned(),
        };
        Err(format!(
            "spec.runtimeClassName: RuntimeClass {class} {fault}"
        ))
    }

    /// Takes the handler from the pod's sandbox. Sandboxes without the annotation have the default.
    pub(crate) fn adopt(&self, pod: &Pod, view: &PodStatus) {
        if let (None, Some(sandbox)) = (self.name(pod), view.sandbox()) {
            let name = sandbox.annotations.get(ANNOTATION).cloned();
            lock(&self.names).insert(view.pod_uid.clone(), name.unwrap_or_default());
        }
    }

    /// Reads the handler from the pod's RuntimeClass.
    pub(crate) async fn resolve(&self, api: ApiServer<'_>, pod: &Pod) -> Result<(), String> {
        let name = class_name(pod).unwrap_or_default();
        let classes = Api::<RuntimeClass>::all(api.client.clone());
        let class = api.call(classes.get(name)).await;
        let class = class.map_err(|e| format!("reading RuntimeClass {name}: {e}"))?;
        lock(&self.names).insert(uid_of(pod).to_owned(), class.handler);
        Ok(())
    }

    /// Forgets the handler of a pod that has left the node.
    pub(crate) fn forget(&self, uid: &str) {
        lock(&self.names).remove(uid);
    }
}

fn class_name(pod: &Pod) -> Option<&str> {
    let name = pod.spec.as_ref()?.runtime_class_name.as_deref();
    name.filter(|name| !name.is_empty())
}
