//! The rules of [`luthier_apimachinery::pod`] for typed pods.

use crate::{TrimmedContainer, TrimmedPod, quantity::ParsedQuantity};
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
    totals_of(&Typed(pod), totals, side)
}

/// Returns the class in the pod's status, or else computes it (Kubernetes: `GetPodQOS`).
pub fn qos_class(pod: &api::Pod) -> QosClass {
    let recorded = pod.status.as_ref().and_then(|s| s.qos_class.as_deref());
    class_of(&Typed(pod), recorded)
}

/// Returns whether an init container is a sidecar.
pub fn is_sidecar(init_container: &api::Container) -> bool {
    init_role(init_container.restart_policy.as_deref()) == Role::Sidecar
}

impl TrimmedPod {
    /// Returns the pod's requests or limits, as [`pod_totals`] does.
    pub fn totals(&self, totals: Totals<'_>, side: Side) -> BTreeMap<&str, ParsedQuantity> {
        totals_of(&Typed(self), totals, side)
    }

    /// Returns the pod's class, as [`qos_class`] does.
    pub fn qos_class(&self) -> QosClass {
        let recorded = self.status.as_ref().and_then(|s| s.qos_class.as_deref());
        class_of(&Typed(self), recorded)
    }
}

impl TrimmedContainer {
    /// Returns whether this init container is a sidecar.
    pub fn is_sidecar(&self) -> bool {
        init_role(self.restart_policy.as_deref()) == Role::Sidecar
    }
}

fn totals_of<'a>(
    view: &impl View<'a>,
    totals: Totals<'_>,
    side: Side,
) -> BTreeMap<&'a str, ParsedQuantity> {
    totals
        .of(view, side)
        .into_iter()
        .map(|(name, total)| (name, ParsedQuantity::from_nano(total.nano())))
        .collect()
}

fn class_of<'a>(view: &impl View<'a>, recorded: Option<&str>) -> QosClass {
    recorded
        .and_then(QosClass::named)
        .unwrap_or_else(|| pod::qos_class(view))
}

fn init_role(restart_policy: Option<&str>) -> Role {
    Role::of_init_container(restart_policy.unwrap_or_default())
}

struct Typed<'a, P>(&'a P);

/// Implements [`View`] for a type that has the field names of a pod.
macro_rules! impl_view {
    ($pod:ty) => {
        impl<'a> View<'a> for Typed<'a, $pod> {
            type List = List<'a>;

            fn amounts(&self, list: List<'a>) -> impl Iterator<Item = (&'a str, Quantity)> {
                list.into_iter().flatten().map(|(name, text)| {
                    let amount = quantity::parse(text.0.trim())
                        .filter(|amount| amount.nano() < MAX_AMOUNT.nano());
                    (name.as_str(), amount.unwrap_or(MAX_AMOUNT))
                })
            }

            fn containers(&self) -> impl Iterator<Item = Container<'a, List<'a>>> {
                self.0.spec.iter().flat_map(|spec| {
                    let regular = spec.containers.iter().map(|c| (c, Role::Regular));
                    let init = spec.init_containers.iter().flatten();
                    let init = init.map(|c| (c, init_role(c.restart_policy.as_deref())));
                    regular.chain(init).map(|(container, role)| Container {
                        name: Cow::from(&container.name),
                        role,
                        declared: requirements(container.resources.as_ref()),
                    })
                })
            }

            fn pod_level(&self) -> Option<Requirements<List<'a>>> {
                let resources = self.0.spec.as_ref()?.resources.as_ref()?;
                Some(requirements(Some(resources)))
            }

            fn overhead(&self) -> List<'a> {
                self.0.spec.as_ref()?.overhead.as_ref()
            }

            fn held_by_containers(&self) -> impl Iterator<Item = (Cow<'a, str>, Held<List<'a>>)> {
                let lists = self.0.status.iter().flat_map(|status| {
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
                let status = self.0.status.as_ref()?;
                Some(held(
                    status.resources.as_ref()?,
                    status.allocated_resources.as_ref(),
                ))
            }

            fn condition_reason(&self, condition: &str) -> Option<Cow<'a, str>> {
                let mut conditions = self.0.status.as_ref()?.conditions.iter().flatten();
                let found = conditions.find(|found| found.type_ == condition)?;
                found.reason.as_ref().map(Cow::from)
            }
        }
    };
}

impl_view!(api::Pod);
impl_view!(TrimmedPod);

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
