//! The requests and limits of a whole pod.
//!
//! Source: `PodRequests` and `PodLimits` in `k8s.io/component-helpers/resource/helpers.go`.

use super::{Held, Requirements, Role, Side, View};
use crate::quantity::Quantity;
use std::collections::BTreeMap;

/// Quantities by resource name.
pub type Amounts<'a> = BTreeMap<&'a str, Quantity>;

/// The options with which a component adds up a pod's resources.
#[derive(Copy, Clone, Debug)]
pub struct Totals<'d> {
    /// The resources in the status that count.
    pub resizes: Resizes,
    /// Whether `spec.resources` replaces the containers' total.
    pub with_pod_level: bool,
    /// Whether `spec.overhead` is added.
    pub with_overhead: bool,
    /// The amounts for a container that does not name these resources.
    pub defaults: &'d [(&'static str, Quantity)],
}

/// The levels at which the resources that are still held during a resize count (KEP-1287).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Resizes {
    /// None: the status is not read.
    Ignored,
    /// Regular containers and sidecars.
    OfContainers,
    /// The pod level too.
    OfContainersAndPod,
}

impl Totals<'static> {
    /// Everything in the spec: the amounts that a node must have free.
    pub const SPEC: Self = Self {
        resizes: Resizes::Ignored,
        with_pod_level: true,
        with_overhead: true,
        defaults: &[],
    };

    /// The containers in the spec, and nothing else.
    pub const CONTAINERS: Self = Self {
        with_pod_level: false,
        with_overhead: false,
        ..Self::SPEC
    };

    /// The amounts that count against a ResourceQuota (`pkg/quota/v1/evaluator/core/pods.go`).
    pub const QUOTA: Self = Self {
        resizes: Resizes::OfContainers,
        ..Self::SPEC
    };
}

impl Totals<'_> {
    /// Returns a pod's requests or limits. Each entry of the pod is visited once.
    pub fn of<'a, V: View<'a>>(&self, pod: &V, side: Side) -> Amounts<'a> {
        let reader = Reader {
            pod,
            side,
            is_infeasible: self.resizes != Resizes::Ignored
                && pod.condition_reason("PodResizePending").as_deref() == Some("Infeasible"),
        };
        let mut total = self.of_containers(&reader);

        if self.with_pod_level
            && let Some(declared) = pod.pod_level()
        {
            let held = pod
                .held_by_pod()
                .filter(|_| self.resizes == Resizes::OfContainersAndPod);
            let effective = reader.effective(declared, held);
            for (name, _) in pod.amounts(declared.get(side)) {
                if is_pod_level_resource(name) {
                    total.insert(name, effective.get(name).copied().unwrap_or(Quantity::ZERO));
                }
            }
        }

        if self.with_overhead {
            for (name, amount) in pod.amounts(pod.overhead()) {
                // The overhead must not become the limit of a pod that has none.
                if side == Side::Requests || total.get(name).is_some_and(|limit| limit.nano() != 0)
                {
                    add(&mut total, name, amount);
                }
            }
        }
        total
    }

    /// Returns the most that the containers need at one time. Init containers run one by one,
    /// beside the sidecars before them.
    fn of_containers<'a, V: View<'a>>(&self, reader: &Reader<'_, V>) -> Amounts<'a> {
        let mut statuses = BTreeMap::new();
        if self.resizes != Resizes::Ignored {
            statuses.extend(reader.pod.held_by_containers());
        }

        let mut total = Amounts::new();
        let mut sidecars = Amounts::new();
        let mut init_peak = Amounts::new();
        for container in reader.pod.containers() {
            let held = statuses
                .get(&container.name)
                .filter(|_| container.role != Role::Init);
            let mut amounts = reader.effective(container.declared, held.copied());
            for (name, amount) in self.defaults {
                amounts.entry(name).or_insert(*amount);
            }

            for (name, amount) in amounts {
                match container.role {
                    Role::Regular => add(&mut total, name, amount),
                    Role::Sidecar => {
                        add(&mut total, name, amount);
                        add(&mut sidecars, name, amount);
                    }
                    Role::Init => {
                        let beside = sidecars.get(name).unwrap_or(&Quantity::ZERO);
                        raise(&mut init_peak, name, amount.plus(beside));
                    }
                }
            }
        }

        for (name, amount) in init_peak {
            raise(&mut total, name, amount);
        }
        total
    }
}

/// Returns whether `spec.resources` may name this resource (KEP-2837).
pub fn is_pod_level_resource(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// A reader of either the requests or the limits of one pod.
struct Reader<'p, V> {
    pod: &'p V,
    side: Side,
    /// Whether the node has rejected the resize to the present spec for good.
    is_infeasible: bool,
}

impl<'a, V: View<'a>> Reader<'_, V> {
    /// Returns the most of each resource that is held now or will be.
    fn effective(
        &self,
        declared: Requirements<V::List>,
        held: Option<Held<V::List>>,
    ) -> Amounts<'a> {
        let lists = [
            (held.is_none() || !self.is_infeasible).then(|| declared.get(self.side)),
            held.map(|held| held.actual.get(self.side)),
            held.filter(|_| self.side == Side::Requests)
                .map(|held| held.allocated),
        ];

        let mut most = Amounts::new();
        for list in lists.into_iter().flatten() {
            for (name, amount) in self.pod.amounts(list) {
                raise(&mut most, name, amount);
            }
        }
        most
    }
}

fn add<'a>(sums: &mut Amounts<'a>, name: &'a str, amount: Quantity) {
    sums.entry(name)
        .and_modify(|sum| *sum = sum.plus(&amount))
        .or_insert(amount);
}

fn raise<'a>(peaks: &mut Amounts<'a>, name: &'a str, amount: Quantity) {
    if peaks
        .get(name)
        .is_none_or(|peak| peak.nano() < amount.nano())
    {
        peaks.insert(name, amount);
    }
}
