//! The rules of [`luthier_apimachinery::pod`] for typed pods.

use crate::quantity::ParsedQuantity;
use k8s_openapi::{api::core::v1 as api, apimachinery::pkg::api::resource};
use luthier_apimachinery::{
    pod::{self, Container, Held, QosClass, Requirements, Role, Side, Totals, View},
    quantity::{self, Quantity},
};
use std::{borrow::Cow, collections::BTreeMap};

/// The bound on one amount, and the value of one that cannot be parsed. No node or quota has it.
const MAX_AMOUNT: Quantity = Quantity::decimal(i64::MAX as i128, 0);

type List<'a> = Option<&'a BTreeMap<String, resource::Quantity>>;

/// Returns the requests or limits of a whole pod.
pub fn pod_totals<'a>(
    pod: &'a api::Pod,
    totals: Totals<'_>,
    side: Side,
) -> BTreeMap<&'a str, ParsedQuantity> {
    totals
        .of(&Typed::of(pod), side)
        .into_iter()
        .map(|(name, total)| (name, ParsedQuantity::from_nano(total.nano())))
        .collect()
}

/// Returns the class in the pod's status, or else computes it (Kubernetes: `GetPodQOS`).
pub fn qos_class(pod: &api::Pod) -> QosClass {
    let view = Typed::of(pod);
    view.status
        .and_then(|status| QosClass::named(status.qos_class.as_deref()?))
        .unwrap_or_else(|| pod::qos_class(&view))
}

/// Returns whether an init container is a sidecar.
pub fn is_sidecar(init_container: &api::Container) -> bool {
    init_role(init_container) == Role::Sidecar
}

fn init_role(init_container: &api::Container) -> Role {
    Role::of_init_container(init_container.restart_policy.as_deref().unwrap_or_default())
}

struct Typed<'a> {
    spec: Option<&'a api::PodSpec>,
    status: Option<&'a api::PodStatus>,
}

impl<'a> Typed<'a> {
    fn of(pod: &'a api::Pod) -> Self {
        Self {
            spec: pod.spec.as_ref(),
            status: pod.status.as_ref(),
        }
    }
}

impl<'a> View<'a> for Typed<'a> {
    type List = List<'a>;

    fn amounts(&self, list: List<'a>) -> impl Iterator<Item = (&'a str, Quantity)> {
        list.into_iter().flatten().map(|(name, text)| {
            let amount =
                quantity::parse(text.0.trim()).filter(|amount| amount.nano() < MAX_AMOUNT.nano());
            (name.as_str(), amount.unwrap_or(MAX_AMOUNT))
        })
    }

    fn containers(&self) -> impl Iterator<Item = Container<'a, List<'a>>> {
        self.spec.into_iter().flat_map(|spec| {
            let regular = spec.containers.iter().map(|c| container(c, Role::Regular));
            let init = spec.init_containers.iter().flatten();
            regular.chain(init.map(|c| container(c, init_role(c))))
        })
    }

    fn pod_level(&self) -> Option<Requirements<List<'a>>> {
        let resources = self.spec?.resources.as_ref()?;
        Some(requirements(Some(resources)))
    }

    fn overhead(&self) -> List<'a> {
        self.spec?.overhead.as_ref()
    }

    fn held_by_containers(&self) -> impl Iterator<Item = (Cow<'a, str>, Held<List<'a>>)> {
        let lists = self.status.into_iter().flat_map(|status| {
            status
                .container_statuses
                .iter()
                .chain(&status.init_container_statuses)
        });
        lists.flatten().filter_map(|status| {
            let held = held(
                status.resources.as_ref()?,
                status.allocated_resources.as_ref(),
            );
            Some((Cow::from(&status.name), held))
        })
    }

    fn held_by_pod(&self) -> Option<Held<List<'a>>> {
        let status = self.status?;
        Some(held(
            status.resources.as_ref()?,
            status.allocated_resources.as_ref(),
        ))
    }

    fn condition_reason(&self, condition: &str) -> Option<Cow<'a, str>> {
        let mut conditions = self.status?.conditions.iter().flatten();
        let found = conditions.find(|found| found.type_ == condition)?;
        found.reason.as_ref().map(Cow::from)
    }
}

fn container(container: &api::Container, role: Role) -> Container<'_, List<'_>> {
    Container {
        name: Cow::from(&container.name),
        role,
        declared: requirements(container.resources.as_ref()),
    }
}

fn requirements(resources: Option<&api::ResourceRequirements>) -> Requirements<List<'_>> {
    Requirements {
        requests: resources.and_then(|resources| resources.requests.as_ref()),
        limits: resources.and_then(|resources| resources.limits.as_ref()),
    }
}

fn held<'a>(actual: &'a api::ResourceRequirements, allocated: List<'a>) -> Held<List<'a>> {
    Held {
        actual: requirements(Some(actual)),
        allocated,
    }
}
