//! In-place resize (Kubernetes: pkg/kubelet/allocation).
//!
//! The spec has the desired resources. They become allocated once the node has room, and are in
//! force once the runtime has applied them ([`actuate`]). Containers start with the allocated ones,
//! and the status reports those in force.

mod actuate;
mod state;
mod totals;

pub(super) use actuate::{Changes, apply, changes};
pub(super) use state::{Resize, Resized};

use super::pod_sync::PodSync;
use crate::{
    admission::fields,
    agent::{Agent, capacity, qos::NodeLimits, runtime_class::RuntimeHandlers},
    containers::checkpoint,
    lifecycle::{
        actions::api_status,
        status::{RESIZE_IN_PROGRESS, RESIZE_PENDING},
    },
    spec::{
        containers::{ContainerRole, pod_containers},
        rejection::Rejection,
        resources::containers,
        uid_of,
    },
};
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodStatus, ResourceRequirements};
use luthier_env::lock;
use luthier_kube::rules::{QosClass, qos_class};
use serde_json::{Value, json};
use state::Requirements;
use std::{sync::Arc, time::Duration};

/// The retry interval of a deferred or failed resize.
const RETRY_PERIOD: Duration = Duration::from_secs(5);

/// Returns the pod as an earlier agent last allocated it, if its spec may have changed since.
pub(super) async fn saved_allocation(pod_sync: &PodSync<'_>, pod: &Pod) -> Option<Pod> {
    let agent = pod_sync.agent;
    let is_known = pod_sync.worker.held.pod().is_some();
    if is_known || !may_be_resized(&agent.handlers, pod) {
        return None;
    }

    let saved = checkpoint::load_pod(&agent.env, &agent.directories, uid_of(pod)).await;
    saved.map(|(pod, _)| pod)
}

/// Allocates the desired resources if possible, unless the pod `stops`. Returns the pod with its
/// allocated resources, and when to try a deferred resize again.
pub(super) fn allocate(
    pod_sync: &mut PodSync<'_>,
    pod: &Arc<Pod>,
    saved: Option<&Pod>,
    stops: bool,
) -> (Arc<Pod>, Option<Duration>) {
    let agent = pod_sync.agent;
    let before = pod_sync.worker.held.pod().cloned();
    let allocated = before.unwrap_or_else(|| adopt(pod_sync, pod, saved));
    let is_same = containers(pod)
        .zip(containers(&allocated))
        .all(|(a, b)| same(&a.resources, &b.resources))
        && same(pod_requirements(pod), pod_requirements(&allocated));
    let pending = if is_same || stops {
        None
    } else {
        reserve(agent, pod, &allocated).err()
    };
    let is_deferred = pending.as_ref().is_some_and(|why| why.reason == "Deferred");
    if !is_deferred {
        lock(&agent.tracker).withdraw_resize(uid_of(pod));
    }
    let is_granted = !is_same && !stops && pending.is_none();
    let allocated = if is_same || is_granted {
        pod.clone()
    } else {
        let of = |c: &Container| containers(&allocated).find(|old| old.name == c.name);
        let of_pod = pod_requirements(&allocated).clone();
        Arc::new(with_requirements(pod, of_pod, |c| of(c)?.resources.clone()))
    };
    let resize = &mut pod_sync.worker.resize;
    if is_granted {
        agent
            .events
            .about_pod(pod, false, "ResizeStarted", summary(pod, "started", None));
        resize.burstable_millicores = burstable_millicores(pod, &capacity::requests(pod));
        (resize.started, resize.error) = (pod.metadata.generation, None);
    }
    if let Some(Rejection { reason, message }) = &pending
        && resize.pending.as_ref().map(|old| &old.reason) != Some(reason)
    {
        agent.events.about_pod(
            pod,
            true,
            &format!("Resize{reason}"),
            summary(pod, reason, Some(message)),
        );
    }
    resize.pending = pending;
    (allocated, is_deferred.then_some(RETRY_PERIOD))
}

/// Returns the pod with the resources that its status reports, or with its own if it is new.
fn adopt(pod_sync: &mut PodSync<'_>, pod: &Arc<Pod>, saved: Option<&Pod>) -> Arc<Pod> {
    let agent = pod_sync.agent;
    let reported = pod
        .status
        .as_ref()
        .filter(|s| s.container_statuses.is_some());
    let reported = reported
        .filter(|_| may_be_resized(&agent.handlers, pod) && pod_requirements(pod).is_some());
    let of_pod = reported
        .map_or(pod_requirements(pod), |s| &s.resources)
        .clone();
    let is_new = of_pod == *pod_requirements(pod)
        && containers(pod).all(|c| api_status(pod, &c.name).is_none());
    let allocated = if is_new {
        pod.clone()
    } else {
        Arc::new(with_requirements(pod, of_pod, |c| {
            reported_requirements(pod, saved, c).or_else(|| c.resources.clone())
        }))
    };

    let requests = capacity::requests(&allocated);
    let millicores = burstable_millicores(&allocated, &requests);
    lock(&agent.tracker).set_requests(uid_of(pod), requests);

    let resize = &mut pod_sync.worker.resize;
    resize.burstable_millicores = millicores;
    resize.apply(Resized::sandbox(agent.sizing(), &allocated));
    resize.sandbox.is_certain = !may_be_resized(&agent.handlers, pod);
    allocated
}

fn burstable_millicores(pod: &Pod, requests: &capacity::Units) -> i128 {
    let cpu = requests.get("cpu").copied();
    cpu.filter(|_| qos_class(pod) == QosClass::Burstable)
        .unwrap_or(0)
}

/// Returns the resources in a container's status. One that has not started reports only requests,
/// and has the limits of the `saved` pod.
fn reported_requirements(pod: &Pod, saved: Option<&Pod>, container: &Container) -> Requirements {
    let status = api_status(pod, &container.name)?;
    status.resources.clone().or_else(|| {
        let granted = saved.and_then(|saved| containers(saved).find(|c| c.name == container.name));
        Some(ResourceRequirements {
            requests: Some(status.allocated_resources.clone()?),
            ..granted
                .unwrap_or(container)
                .resources
                .clone()
                .unwrap_or_default()
        })
    })
}

/// Returns whether an earlier agent may have left a resize half done.
fn may_be_resized(handlers: &RuntimeHandlers, pod: &Pod) -> bool {
    pod.metadata.generation > Some(1) && handlers.capabilities(pod).resize
}

fn reserve(agent: &Agent, pod: &Pod, allocated: &Pod) -> Result<(), Rejection> {
    let infeasible = |message: &str| Rejection::new("Infeasible", message);
    if !agent.handlers.capabilities(pod).resize {
        return Err(infeasible(
            "the runtime of this node cannot resize containers",
        ));
    }
    for pod_container in pod_containers(pod)
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral)
    {
        fields::check_container(agent.checks(), pod, pod_container)
            .map_err(|e| infeasible(&e.message))?;
    }
    let node = NodeLimits::of(agent.sizing(), pod);
    for (new, old) in containers(pod).zip(containers(allocated)) {
        let request = |c: &Container| actuate::effective(&c.resources, &None, "memory").0;
        let swaps = node.swap_bytes(pod, new) > 0 || node.swap_bytes(allocated, old) > 0;
        if swaps && request(new) != request(old) && !restarts_for(new, "memory") {
            return Err(infeasible(
                "In-place resize of containers with swap is not supported.",
            ));
        }
    }
    let allocatable = capacity::allocatable(&agent.allocatable, &agent.node.get());
    lock(&agent.tracker).resize(pod, &allocatable, agent.env.now())
}

/// Puts the allocated resources, those in force and the resize conditions into `status`.
pub(super) fn report(pod_sync: &PodSync<'_>, pod: &Pod, status: &mut PodStatus, terminating: bool) {
    let resize = &pod_sync.worker.resize;
    let lists = [
        &mut status.container_statuses,
        &mut status.init_container_statuses,
    ];
    for status in lists.into_iter().flatten().flatten() {
        let running = pod_sync
            .view
            .container(&status.name)
            .filter(|c| c.state.is_running());
        let in_force = resize.in_force(&status.name);
        if let Some(in_force) = in_force.filter(|f| running.is_some_and(|c| c.attempt == f.attempt))
        {
            status.resources = in_force.requirements.get();
        }

        // Clients take `resources` as the sign that the container exists. During a pending resize,
        // the scheduler and the next agent need them all the same.
        if status.container_id.is_none() && resize.pending.is_none() {
            status.resources = None;
        }
    }

    status.allocated_resources = totals::allocated(pod);
    if pod_sync.view.sandbox().is_some() {
        status.resources = resize.sandbox.requirements.get();
    }
    if status.resources.is_none() {
        // The totals that were last reported stay in force until a resize is complete.
        let old = pod.status.as_ref().filter(|_| resize.started.is_some());
        let is_running = status.phase.as_deref() == Some("Running");
        let in_force = old.and_then(|old| old.resources.clone());
        let allocated = status.allocated_resources.clone();
        status.resources =
            in_force.or_else(|| Some(totals::of_containers(pod, allocated, is_running)));
    }

    let mut add = |type_: &str, generation, reason: Option<&str>, message: Option<&String>| {
        status
            .conditions
            .get_or_insert_default()
            .push(PodCondition {
                type_: type_.to_owned(),
                status: "True".to_owned(),
                reason: reason.map(str::to_owned),
                message: message.cloned(),
                observed_generation: generation,
                ..PodCondition::default()
            });
    };
    if let Some(why) = &resize.pending {
        add(
            RESIZE_PENDING,
            pod.metadata.generation,
            Some(&why.reason),
            Some(&why.message),
        );
    }
    if resize.started.is_some() && !terminating {
        let error = resize.error.as_ref().map(|(message, _)| message);
        add(
            RESIZE_IN_PROGRESS,
            resize.started,
            error.map(|_| "Error"),
            error,
        );
    }
}

/// Returns the message of a resize event, in Kubernetes' format.
fn summary(pod: &Pod, stage: &str, error: Option<&str>) -> String {
    let list = |all: &[Container]| -> Value {
        all.iter()
            .map(|c| json!({"name": c.name, "resources": c.resources}))
            .collect()
    };
    let mut summary = json!({});
    if let Some(spec) = &pod.spec {
        if let Some(init) = &spec.init_containers {
            summary["initContainers"] = list(init);
        }
        summary["containers"] = list(&spec.containers);
    }
    summary["generation"] = json!(pod.metadata.generation);
    if let Some(error) = error {
        summary["error"] = json!(error);
    }
    format!("Pod resize {stage}: {summary}")
}

fn restarts_for(c: &Container, resource: &str) -> bool {
    let mut policies = c.resize_policy.iter().flatten();
    policies.any(|p| p.resource_name == resource && p.restart_policy == "RestartContainer")
}

fn pod_requirements(pod: &Pod) -> &Requirements {
    pod.spec.as_ref().map_or(&None, |s| &s.resources)
}

/// Compares requests and limits. A missing list equals an empty one.
fn same(a: &Requirements, b: &Requirements) -> bool {
    let requests = |s| {
        Option::iter(s)
            .flat_map(|r: &ResourceRequirements| &r.requests)
            .flatten()
    };
    let limits = |s| {
        Option::iter(s)
            .flat_map(|r: &ResourceRequirements| &r.limits)
            .flatten()
    };
    requests(a).eq(requests(b)) && limits(a).eq(limits(b))
}

fn with_requirements(
    pod: &Pod,
    of_pod: Requirements,
    requirements: impl Fn(&Container) -> Requirements,
) -> Pod {
    let mut pod = pod.clone();
    if let Some(spec) = &mut pod.spec {
        spec.resources = of_pod;
        let init = spec.init_containers.iter_mut().flatten();
        for c in init.chain(&mut spec.containers) {
            c.resources = requirements(c);
        }
    }
    pod
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_that_has_not_started_keeps_its_saved_limits_across_a_restart() {
        let resources = |cpu| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        let pod = |cpu| -> Pod {
            let status = json!({"name": "c", "allocatedResources": {"cpu": "1"}});
            serde_json::from_value(json!({
                "spec": {"containers": [{"name": "c", "resources": resources(cpu)}]},
                "status": {"containerStatuses": [status]},
            }))
            .unwrap()
        };
        let resized = pod("2");
        let container = containers(&resized).next().unwrap();

        let adopted = reported_requirements(&resized, Some(&pod("1")), container);
        assert_eq!(json!(adopted), resources("1"));
    }
}
