//! The runtime handler of each pod.
//!
//! It is read once from the pod's RuntimeClass and stored in the sandbox. So a pod keeps its
//! handler across restarts of the agent, and after the class was deleted or replaced.

use crate::{agent::Agent, locks::lock, spec::uid_of};
use k8s_openapi::api::{core::v1::Pod, node::v1::RuntimeClass};
use kube::Api;
use luthier_runtime::{Capabilities, Handler, PodStatus};

/// The sandbox annotation that holds the handler.
pub(crate) const ANNOTATION: &str = "luthier/runtime-handler";

/// Returns the name of the pod's handler, or `None` until its RuntimeClass was read.
pub(crate) fn handler_name(agent: &Agent, pod: &Pod) -> Option<String> {
    match class_name(pod) {
        None => Some(String::new()),
        Some(_) => lock(&agent.pods.handlers).get(uid_of(pod)).cloned(),
    }
}

/// Returns the pod's handler. For a pod that fails [`check`], it is the runtime's default.
pub(crate) fn handler<'a>(agent: &'a Agent, pod: &Pod) -> Handler<'a> {
    let runtime = &agent.runtime;
    let name = handler_name(agent, pod).filter(|name| !name.is_empty());
    let named = name.and_then(|name| runtime.handler(&name));
    named.unwrap_or_else(|| Handler::new(runtime.capabilities(), runtime.images()))
}

/// Returns the capabilities of the pod's [`handler`].
pub(crate) fn capabilities<'a>(agent: &'a Agent, pod: &Pod) -> &'a Capabilities {
    handler(agent, pod).capabilities
}

/// Checks that the runtime has the pod's handler.
pub(crate) fn check(agent: &Agent, pod: &Pod) -> Result<(), String> {
    let Some(class) = class_name(pod) else {
        return Ok(());
    };
    let fault = match handler_name(agent, pod) {
        Some(name) if agent.runtime.handler(&name).is_some() => return Ok(()),
        Some(name) => format!("needs the handler {name:?}, which this node does not have"),
        None => "has not been read".to_owned(),
    };
    Err(format!(
        "spec.runtimeClassName: RuntimeClass {class} {fault}"
    ))
}

/// Takes the handler from the pod's sandbox. Sandboxes without the annotation have the default.
pub(crate) fn adopt(agent: &Agent, pod: &Pod, view: &PodStatus) {
    if let (None, Some(sandbox)) = (handler_name(agent, pod), view.sandbox()) {
        let name = sandbox.annotations.get(ANNOTATION).cloned();
        lock(&agent.pods.handlers).insert(view.pod_uid.clone(), name.unwrap_or_default());
    }
}

/// Reads the handler from the pod's RuntimeClass.
pub(crate) async fn resolve(agent: &Agent, pod: &Pod) -> Result<(), String> {
    let name = class_name(pod).unwrap_or_default();
    let classes = Api::<RuntimeClass>::all(agent.client.clone());
    let class = agent.api().call(classes.get(name)).await;
    let class = class.map_err(|e| format!("reading RuntimeClass {name}: {e}"))?;
    lock(&agent.pods.handlers).insert(uid_of(pod).to_owned(), class.handler);
    Ok(())
}

fn class_name(pod: &Pod) -> Option<&str> {
    let name = pod.spec.as_ref()?.runtime_class_name.as_deref();
    name.filter(|name| !name.is_empty())
}
