//! The resources that are in force for a pod's sandbox and containers.

use super::{actuate::resizable, pod_requirements};
use crate::{
    agent::qos::{NodeLimits, Sizing},
    spec::rejection::Rejection,
};
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceClaim, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_env::MonotonicTime;
use luthier_runtime::Resources;

pub(super) type Requirements = Option<ResourceRequirements>;

/// The resize state of one pod. The worker's version of the pod has the allocated resources.
#[derive(Debug, Default)]
pub(in crate::pods) struct Resize {
    /// The pod's allocated CPU request if it is Burstable, else 0.
    pub(in crate::pods) burstable_millicores: i128,
    /// The resources in force, for each container.
    in_force: Vec<InForce>,
    pub(super) sandbox: SandboxInForce,
    /// The generation whose resources are allocated but not yet in force.
    pub(super) started: Option<i64>,
    /// The reason that the desired resources are not allocated.
    pub(super) pending: Option<Rejection>,
    /// The error that keeps the allocated resources from being in force, and the time to retry.
    pub(super) error: Option<(String, MonotonicTime)>,
}

/// A change of the resources in force.
#[derive(Debug)]
pub(in crate::pods) enum Resized {
    Container(InForce),
    Sandbox(SandboxInForce),
    /// An update of the sandbox's cgroup begins. If it fails, its effect is unknown.
    CgroupChanging,
    CgroupChanged(Resources),
    /// An attempt has ended. Holds its error, and the time to retry.
    Ended(Option<(String, MonotonicTime)>),
}

impl Resized {
    /// Returns the change that gives a container the resources of this version of its pod.
    pub(in crate::pods) fn container(pod: &Pod, container: &Container, attempt: u32) -> Self {
        Self::Container(InForce {
            name: container.name.clone(),
            attempt,
            requirements: StoredRequirements::new(&container.resources),
            of_pod: StoredRequirements::new(pod_requirements(pod)),
            is_certain: true,
        })
    }

    /// Returns the change that gives the sandbox the resources of this version of its pod.
    pub(in crate::pods) fn sandbox(sizing: Sizing<'_>, pod: &Pod) -> Self {
        Self::Sandbox(SandboxInForce {
            resources: resizable(NodeLimits::of(sizing, pod).pod(pod)),
            requirements: StoredRequirements::new(pod_requirements(pod)),
            is_certain: true,
        })
    }
}

impl Resize {
    pub(in crate::pods) fn apply(&mut self, change: Resized) {
        match change {
            Resized::Container(in_force) => self.set_in_force(in_force),
            Resized::Sandbox(in_force) => self.sandbox = in_force,
            Resized::CgroupChanging => self.sandbox.is_certain = false,
            Resized::CgroupChanged(resources) => {
                self.sandbox.resources = resources;
                self.sandbox.is_certain = true;
            }
            Resized::Ended(error) => self.error = error,
        }
    }

    pub(super) fn in_force(&self, container: &str) -> Option<&InForce> {
        self.in_force.iter().find(|known| known.name == container)
    }

    pub(super) fn set_in_force(&mut self, in_force: InForce) {
        self.in_force.retain(|known| known.name != in_force.name);
        self.in_force.reserve_exact(1); // most pods have one container
        self.in_force.push(in_force);
    }
}

/// [`Requirements`] with lists in place of maps, the smallest of which has room for eleven entries.
#[derive(Debug, Default)]
pub(super) struct StoredRequirements(Option<Box<RequirementLists>>);

#[derive(Debug)]
struct RequirementLists {
    claims: Option<Vec<ResourceClaim>>,
    limits: Option<Box<[(String, Quantity)]>>,
    requests: Option<Box<[(String, Quantity)]>>,
}

impl StoredRequirements {
    pub(super) fn new(requirements: &Requirements) -> Self {
        Self(requirements.clone().map(|all| {
            Box::new(RequirementLists {
                claims: all.claims,
                limits: all.limits.map(Box::from_iter),
                requests: all.requests.map(Box::from_iter),
            })
        }))
    }

    pub(super) fn get(&self) -> Requirements {
        let lists = self.0.as_ref()?;
        let to_map = |list: &[(String, Quantity)]| list.iter().cloned().collect();
        Some(ResourceRequirements {
            claims: lists.claims.clone(),
            limits: lists.limits.as_deref().map(to_map),
            requests: lists.requests.as_deref().map(to_map),
        })
    }
}

#[derive(Debug)]
pub(in crate::pods) struct InForce {
    /// The container's name.
    pub(super) name: String,
    pub(super) attempt: u32,
    pub(super) requirements: StoredRequirements,
    /// The pod-level resources, whose limits apply where the container has none.
    pub(super) of_pod: StoredRequirements,
    /// False if the values come from a status that an earlier agent wrote.
    pub(super) is_certain: bool,
}

#[derive(Debug, Default)]
pub(in crate::pods) struct SandboxInForce {
    pub(super) resources: Resources,
    pub(super) requirements: StoredRequirements,
    pub(super) is_certain: bool,
}
