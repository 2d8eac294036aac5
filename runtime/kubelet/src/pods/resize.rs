//! In-place resize (Kubernetes: pkg/kubelet/allocation).
//!
//! The spec has the desired resources. They become allocated once the node has room, and are in
//! force (actuated) once the runtime has applied them. Containers start with the allocated ones,
//! and the status reports those in force.

use super::{pod_sync::PodSync, worker_state::lock};
use crate::{
    actions::{ContainerToStop, PodActions, StopReason, api_status},
    admission::{Rejection, capacity, fields},
    agent::Agent,
    checkpoint,
    pod_containers::{ContainerRole, pod_containers},
    qos,
    status::{RESIZE_IN_PROGRESS, RESIZE_PENDING},
};
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition, PodStatus, ResourceRequirements};
use luthier_runtime::{ContainerId, Resources};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The retry interval of a deferred or failed resize.
const RETRY_PERIOD: Duration = Duration::from_secs(5);

type Requirements = Option<ResourceRequirements>;

/// The resize state of one pod.
#[derive(Debug, Default)]
pub(super) struct Resize {
    /// A version of the pod whose resources are allocated.
    allocated: Option<Arc<Pod>>,
    /// The resources in force, by container name.
    in_force: BTreeMap<String, InForce>,
    /// The reason that the desired resources are not allocated.
    pending: Option<Rejection>,
    /// The error that keeps the allocated resources from being in force.
    error: Option<String>,
}

#[derive(Debug)]
struct InForce {
    attempt: u32,
    requirements: Requirements,
    /// False if `requirements` comes from a status that an earlier agent wrote.
    is_certain: bool,
}

impl Resize {
    /// Records the resources with which a container is created.
    pub(super) fn created(&mut self, container: &Container, attempt: u32) {
        let in_force = InForce {
            attempt,
            requirements: container.resources.clone(),
            is_certain: true,
        };
        self.in_force.insert(container.name.clone(), in_force);
    }
}

/// Allocates the desired resources if possible, unless the pod `stops`. Returns the pod with its
/// allocated resources, and when to try a deferred resize again.
pub(super) fn allocate(
    pod_sync: &PodSync<'_>,
    pod: &Arc<Pod>,
    stops: bool,
) -> (Arc<Pod>, Option<Duration>) {
    let (agent, uid) = (pod_sync.agent, &pod_sync.view.pod_uid);
    let before = lock(&pod_sync.state).resize.allocated.clone();
    let allocated = before.unwrap_or_else(|| {
        let of_status = |c: &Container| api_status(pod, &c.name)?.resources.clone();
        let of_pod = pod.status.as_ref().and_then(|s| s.resources.as_ref());
        let of_pod = of_pod.or(pod_requirements(pod).as_ref()).cloned();
        let allocated = with_requirements(pod, of_pod, |c| {
            of_status(c).or_else(|| c.resources.clone())
        });
        lock(&agent.tracker).set_requests(uid, capacity::requests(&allocated));
        Arc::new(allocated)
    });
    let is_same = containers(pod)
        .zip(containers(&allocated))
        .all(|(a, b)| same(&a.resources, &b.resources))
        && same(pod_requirements(pod), pod_requirements(&allocated));
    let pending = match is_same || stops {
        true => None,
        false => reserve(agent, pod, &allocated).err(),
    };
    let allocated = if is_same || (pending.is_none() && !stops) {
        pod.clone()
    } else {
        let of = |c: &Container| containers(&allocated).find(|old| old.name == c.name);
        let of_pod = pod_requirements(&allocated).clone();
        Arc::new(with_requirements(pod, of_pod, |c| of(c)?.resources.clone()))
    };
    let resize = &mut lock(&pod_sync.state).resize;
    if let Some(why) = &pending
        && resize.pending.as_ref().map(|old| &old.reason) != Some(&why.reason)
    {
        agent.record_event(pod, true, &format!("Resize{}", why.reason), &why.message);
    }
    let again = pending.as_ref().filter(|why| why.reason == "Deferred");
    let again = again.map(|_| RETRY_PERIOD);
    (resize.allocated, resize.pending) = (Some(allocated.clone()), pending);
    (allocated, again)
}

fn reserve(agent: &Agent, pod: &Pod, allocated: &Pod) -> Result<(), Rejection> {
    let infeasible = |message: &str| Rejection {
        reason: "Infeasible".to_owned(),
        message: message.to_owned(),
    };
    if !same(pod_requirements(pod), pod_requirements(allocated)) {
        return Err(infeasible("this node cannot resize spec.resources"));
    }
    if !agent.runtime.capabilities().resize {
        return Err(infeasible(
            "the runtime of this node cannot resize containers",
        ));
    }
    for pod_container in pod_containers(pod)
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral)
    {
        fields::check_container(agent, pod, pod_container).map_err(|e| infeasible(&e.message))?;
    }
    let allocatable = capacity::allocatable(&agent.allocatable, &agent.node());
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    lock(&agent.tracker).resize(uid, capacity::requests(pod), &allocatable)
}

/// Brings running containers to their allocated resources: in place, or by adding a restart to
/// `actions` if their `resizePolicy` asks for one.
pub(super) fn apply(pod_sync: &PodSync<'_>, pod: &Arc<Pod>, actions: &mut PodActions) {
    let mut updates = Vec::new();
    let mut state = lock(&pod_sync.state);
    for c in containers(pod) {
        let Some(running) = pod_sync
            .view
            .container(&c.name)
            .filter(|r| r.state.is_running())
        else {
            continue;
        };
        let all = &mut state.resize.in_force;
        if all
            .get(&c.name)
            .is_none_or(|f| f.attempt != running.attempt)
        {
            let status = api_status(pod, &c.name).filter(|s| s.resources.is_some());
            let adopted = InForce {
                attempt: running.attempt,
                requirements: status.map_or(&c.resources, |s| &s.resources).clone(),
                // The first generation was never resized.
                is_certain: pod.metadata.generation <= Some(1)
                    || !pod_sync.agent.runtime.capabilities().resize,
            };
            all.insert(c.name.clone(), adopted);
        }
        let in_force = &all[&c.name];
        if needs_restart(c, &in_force.requirements) {
            actions.stop.push(ContainerToStop {
                id: running.id.clone(),
                name: c.name.clone(),
                why: StopReason::Changed,
                replace: true,
            });
        } else if !in_force.is_certain || !same(&in_force.requirements, &c.resources) {
            updates.push((running.id.clone(), running.attempt, c.clone()));
        }
    }
    if updates.is_empty() {
        state.resize.error = None;
        return;
    }
    drop(state);
    if pod_sync.cx.running("resize") {
        return;
    }
    let (agent, state, pod) = (pod_sync.agent.clone(), pod_sync.state.clone(), pod.clone());
    pod_sync.cx.child("resize", async move {
        if lock(&state).resize.error.is_some() {
            agent.env.sleep(RETRY_PERIOD).await;
        }
        let mut error = None;
        for (id, attempt, c) in updates {
            match update(&agent, &pod, &id, &c).await {
                Ok(()) => lock(&state).resize.created(&c, attempt),
                Err(e) => error = Some(format!("cannot resize container {}: {e}", c.name)),
            }
        }
        let addresses = lock(&state).addresses.clone().unwrap_or_default();
        checkpoint::save_pod(&agent, &pod, &addresses).await;
        if let Some(error) = &error {
            agent.record_event(&pod, true, "ResizeError", error);
        }
        lock(&state).resize.error = error;
    });
}

async fn update(agent: &Agent, pod: &Pod, id: &ContainerId, c: &Container) -> Result<(), String> {
    let mut resources: Resources = qos::resources(pod, c, 0);
    resources.oom_score_adj = None;
    if let Some(limit) = resources.memory_limit {
        // The kernel would kill the container to get below the new limit.
        let stats = agent.runtime.stats(pod.metadata.uid.as_deref()).await;
        let stats = stats.map_err(|e| e.to_string())?;
        let mut all = stats.iter().flat_map(|pod| &pod.containers);
        if let Some(used) = all.find(|s| s.id == *id && s.memory_working_set > limit) {
            let used = used.memory_working_set;
            return Err(format!(
                "it uses {used} bytes of memory, above the new limit of {limit}"
            ));
        }
    }
    let updated = agent.runtime.update(id, &resources).await;
    updated.map_err(|e| e.to_string())
}

/// Puts the resources in force and the resize conditions into `status`.
pub(super) fn report(pod_sync: &PodSync<'_>, pod: &Pod, status: &mut PodStatus) {
    let resize = &lock(&pod_sync.state).resize;
    let mut in_progress = false;
    let lists = [
        &mut status.container_statuses,
        &mut status.init_container_statuses,
    ];
    for status in lists.into_iter().flatten().flatten() {
        let running = pod_sync
            .view
            .container(&status.name)
            .filter(|c| c.state.is_running());
        let in_force = resize.in_force.get(&status.name);
        if let Some(in_force) = in_force.filter(|f| running.is_some_and(|c| c.attempt == f.attempt))
            && !same(&in_force.requirements, &status.resources)
        {
            status.resources.clone_from(&in_force.requirements);
            in_progress = true;
        }
    }
    let condition = |type_: &str, reason: Option<&str>, message: Option<&String>| PodCondition {
        type_: type_.to_owned(),
        status: "True".to_owned(),
        reason: reason.map(str::to_owned),
        message: message.cloned(),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    let conditions = status.conditions.get_or_insert_default();
    if let Some(why) = &resize.pending {
        conditions.push(condition(
            RESIZE_PENDING,
            Some(&why.reason),
            Some(&why.message),
        ));
    }
    if in_progress {
        let error = resize.error.as_ref();
        conditions.push(condition(RESIZE_IN_PROGRESS, error.map(|_| "Error"), error));
    }
}

fn needs_restart(c: &Container, in_force: &Requirements) -> bool {
    c.resize_policy.iter().flatten().any(|policy| {
        let of = |requirements: &Requirements| {
            let lists = requirements
                .as_ref()
                .map_or([&None, &None], |s| [&s.requests, &s.limits]);
            lists.map(|list| list.as_ref()?.get(&policy.resource_name).cloned())
        };
        policy.restart_policy == "RestartContainer" && of(&c.resources) != of(in_force)
    })
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|s| s.init_containers.iter().flatten().chain(&s.containers))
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
