//! Computes a pod's resource requests (KEP-753, KEP-1287, KEP-2837): the larger of the sum over its
//! containers and the peak during initialization, unless it has pod-level requests.

use k8s_openapi::{
    api::core::v1::{Container, ContainerStatus, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_kube::ParsedQuantity;
use luthier_sched::Resources;
use std::collections::BTreeMap;

type Amounts<'a> = BTreeMap<&'a str, ParsedQuantity>;

/// The defaults that scoring uses for a container without requests.
const DEFAULT_CPU_REQUEST: ParsedQuantity = ParsedQuantity::milli(100);
const DEFAULT_MEMORY_REQUEST: ParsedQuantity = ParsedQuantity::whole(200 << 20);

/// Returns the pod's requests, and the non-zero requests that scoring uses. For an unbound pod, the
/// latter ignore pod-level requests.
pub(crate) fn requests(pod: &Pod) -> (Resources, Resources) {
    let bound = pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
    let own = pod_level(pod);
    let requested = total(pod, own, bound, &[]);
    let needs_default = |name: &str| !(bound && own.is_some() && requested.contains_key(name));
    let defaults = [
        ("cpu", DEFAULT_CPU_REQUEST),
        ("memory", DEFAULT_MEMORY_REQUEST),
    ];
    let defaults: Vec<_> = defaults
        .into_iter()
        .filter(|(n, _)| needs_default(n))
        .collect();
    let floor = total(pod, own.filter(|_| bound), bound, &defaults);
    (resources(requested), resources(floor))
}

/// Collects quantities, keyed by Kubernetes resource name, into [`Resources`].
pub(crate) fn resources<'a>(
    amounts: impl IntoIterator<Item = (&'a str, ParsedQuantity)>,
) -> Resources {
    let mut all = Resources::default();
    for (name, amount) in amounts {
        match name {
            "cpu" => all.cpu = amount.to_milli(),
            "memory" => all.memory = amount.to_whole(),
            "ephemeral-storage" => all.ephemeral_storage = amount.to_whole(),
            "pods" => all.pods = amount.to_whole(),
            // The rest are extended resources and huge pages. `requests.*` is only a quota name.
            _ if name.starts_with("requests.") => {}
            _ if name.contains('/') || name.starts_with("hugepages-") => {
                all.others.insert(name.into(), amount.to_whole());
            }
            _ => {}
        }
    }
    all
}

fn total<'a>(
    pod: &'a Pod,
    own: Option<&'a ResourceRequirements>,
    bound: bool,
    defaults: &[(&'a str, ParsedQuantity)],
) -> Amounts<'a> {
    let Some(spec) = &pod.spec else {
        return Amounts::new();
    };
    let status = pod.status.as_ref();
    let infeasible = status
        .and_then(|s| s.conditions.as_ref())
        .and_then(|c| c.iter().find(|c| c.type_ == "PodResizePending"))
        .is_some_and(|c| c.reason.as_deref() == Some("Infeasible"));
    let of = |container: &'a Container, statuses: Option<&'a Vec<ContainerStatus>>| {
        let declared = container.resources.as_ref();
        let requested = declared.and_then(|r| r.requests.as_ref());
        let own = statuses
            .into_iter()
            .flatten()
            .find(|s| s.name == container.name);
        let mut amounts = match own.and_then(|s| Some((s, s.resources.as_ref()?))) {
            Some((own, actual)) if bound => {
                let requested = requested.filter(|_| !infeasible);
                max_of([
                    requested,
                    actual.requests.as_ref(),
                    own.allocated_resources.as_ref(),
                ])
            }
            _ => max_of([requested]),
        };
        for (name, amount) in defaults {
            amounts.entry(name).or_insert(*amount);
        }
        amounts
    };
    let mut sum = Amounts::new();
    for container in &spec.containers {
        let statuses = status.and_then(|s| s.container_statuses.as_ref());
        add(&mut sum, &of(container, statuses));
    }
    // A sidecar keeps running alongside every container that starts after it.
    let (mut sidecars, mut init_peak) = (Amounts::new(), Amounts::new());
    for container in spec.init_containers.iter().flatten() {
        let is_sidecar = container.restart_policy.as_deref() == Some("Always");
        let statuses = status.and_then(|s| s.init_container_statuses.as_ref());
        let amounts = of(container, statuses.filter(|_| is_sidecar));
        let mut step = sidecars.clone();
        add(&mut step, &amounts);
        if is_sidecar {
            add(&mut sum, &amounts);
            sidecars = step.clone();
        }
        raise(&mut init_peak, step);
    }
    raise(&mut sum, init_peak);
    if let Some(declared) = own {
        let actual = status.filter(|s| bound && s.resources.is_some());
        let amounts = match actual {
            Some(s) => max_of([
                declared.requests.as_ref().filter(|_| !infeasible),
                s.resources.as_ref().and_then(|r| r.requests.as_ref()),
                s.allocated_resources.as_ref(),
            ]),
            None => max_of([declared.requests.as_ref()]),
        };
        let known = amounts
            .into_iter()
            .filter(|(name, _)| is_pod_level_resource(name));
        sum.extend(known);
    }
    add(&mut sum, &max_of([spec.overhead.as_ref()]));
    sum
}

fn is_pod_level_resource(resource: &str) -> bool {
    matches!(resource, "cpu" | "memory") || resource.starts_with("hugepages-")
}

/// Returns the pod-level resources, if they request cpu, memory or huge pages.
fn pod_level(pod: &Pod) -> Option<&ResourceRequirements> {
    let declared = pod.spec.as_ref()?.resources.as_ref()?;
    let mut names = declared.requests.iter().flatten().map(|(name, _)| name);
    names
        .any(|name| is_pod_level_resource(name))
        .then_some(declared)
}

/// Returns the maximum of each resource over several lists.
fn max_of<'a, const N: usize>(lists: [Option<&'a BTreeMap<String, Quantity>>; N]) -> Amounts<'a> {
    let mut all = Amounts::new();
    for (name, quantity) in lists.into_iter().flatten().flatten() {
        let amount = ParsedQuantity::of(quantity).unwrap_or_default();
        let current = all.entry(name.as_str()).or_insert(amount);
        *current = amount.max(*current);
    }
    all
}

fn add<'a>(to: &mut Amounts<'a>, more: &Amounts<'a>) {
    for (name, amount) in more {
        let sum = to.entry(name).or_default();
        *sum = *sum + *amount;
    }
}

fn raise<'a>(to: &mut Amounts<'a>, least: Amounts<'a>) {
    for (name, amount) in least {
        let current = to.entry(name).or_insert(amount);
        *current = amount.max(*current);
    }
}
