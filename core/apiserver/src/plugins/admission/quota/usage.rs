//! The amounts that an object takes from quotas, by their resource names.
//!
//! Source: `pkg/quota/v1/evaluator/core`.

use crate::{
    plugins::admission::{
        is_to, items,
        storage::class_of,
        totals::{self, Quantities, add, quantities, raise},
    },
    request::Write,
    storage::View,
};
use luthier_apimachinery::pod::{Side, Totals};
use luthier_object::{schema::quantity, tree::Tree};

const NANOS_PER_UNIT: i128 = 1_000_000_000;
/// The charge for a request for all devices of a class: the most that a claim can be allocated.
const MAX_DEVICES: i64 = 32;
const DEVICES_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
const DEVICE_REQUESTS_PREFIX: &str = "requests.deviceclass.resource.kubernetes.io/";
const STORAGE_CLASS_INFIX: &str = ".storageclass.storage.k8s.io/";
/// The core resources that are also counted under their bare plural.
const COUNTED_BY_PLURAL: [&str; 6] = [
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

/// The rules of a kind that uses more than its count.
struct Evaluator {
    resource: (&'static str, &'static str),
    /// The subresources through which an update can raise the usage.
    updates: &'static [&'static str],
    /// Returns whether a resource name of a quota is about this kind.
    tracks: fn(&str) -> bool,
    usage: fn(&View, &Tree) -> Quantities,
}

static EVALUATORS: [Evaluator; 4] = [
    Evaluator {
        resource: ("", "pods"),
        updates: &["", "resize"],
        tracks: is_pod_resource,
        usage: of_pod,
    },
    Evaluator {
        resource: ("", "services"),
        updates: &[""],
        tracks: |name| matches!(name, "services.nodeports" | "services.loadbalancers"),
        usage: of_service,
    },
    Evaluator {
        resource: ("", "persistentvolumeclaims"),
        updates: &["", "status"],
        tracks: |name| {
            matches!(
                name.rsplit(STORAGE_CLASS_INFIX).next(),
                Some("requests.storage" | "persistentvolumeclaims")
            )
        },
        usage: of_volume_claim,
    },
    Evaluator {
        resource: ("resource.k8s.io", "resourceclaims"),
        updates: &[],
        tracks: |name| name.ends_with(DEVICES_SUFFIX),
        usage: of_device_claim,
    },
];

fn evaluator(write: &Write<'_>) -> Option<&'static Evaluator> {
    EVALUATORS
        .iter()
        .find(|one| is_to(write, one.resource.0, one.resource.1, write.subresource))
}

/// Returns whether an update can raise the usage.
pub(super) fn can_grow(write: &Write<'_>) -> bool {
    evaluator(write).is_some_and(|one| one.updates.contains(&write.subresource))
}

pub(super) fn tracks(write: &Write<'_>, resource: &str) -> bool {
    evaluator(write).is_some_and(|one| (one.tracks)(resource))
}

pub(super) fn of(view: &View, write: &Write<'_>, object: &Tree) -> Quantities {
    let kind = write.kind;
    let mut usage = evaluator(write)
        .map(|one| (one.usage)(view, object))
        .unwrap_or_default();
    usage.extend(count(&format!("count/{}", kind.qualified()), 1));
    if kind.group.is_empty() && COUNTED_BY_PLURAL.contains(&&*kind.plural) {
        usage.extend(count(&kind.plural, 1));
    }
    usage
}

pub(super) fn subtract(usage: &mut Quantities, other: Quantities) {
    for (name, amount) in other {
        usage
            .entry(name)
            .and_modify(|own| *own = own.with_nano(own.nano().saturating_sub(amount.nano())));
    }
}

fn count(name: &str, number: i64) -> Quantities {
    Quantities::from_iter(
        quantity::parse(&number.to_string()).map(|amount| (name.to_owned(), amount)),
    )
}

fn is_pod_resource(name: &str) -> bool {
    let is_compute = |name| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    match name.split_once('.') {
        Some(("limits", rest)) => is_compute(rest),
        Some(("requests", rest)) if rest.contains('/') => {
            !rest.contains("kubernetes.io/") || name.starts_with(DEVICE_REQUESTS_PREFIX)
        }
        Some(("requests", rest)) => is_compute(rest) || rest.starts_with("hugepages-"),
        _ => name == "pods" || is_compute(name) || name.starts_with("hugepages-"),
    }
}

fn of_pod(_: &View, pod: &Tree) -> Quantities {
    if matches!(
        &*pod.text(pod.root(), &["status", "phase"]),
        "Succeeded" | "Failed"
    ) {
        return Quantities::new();
    }
    let mut usage = count("pods", 1);
    let requests = totals::of_pod(pod, Totals::QUOTA, Side::Requests);
    let limits = totals::of_pod(pod, Totals::QUOTA, Side::Limits);
    usage.extend(requests.clone());
    for (field, amounts) in [("requests", requests), ("limits", limits)] {
        usage.extend(
            amounts
                .into_iter()
                .map(|(name, amount)| (format!("{field}.{name}"), amount)),
        );
    }
    usage.retain(|name, _| is_pod_resource(name));
    usage
}

fn of_service(_: &View, service: &Tree) -> Quantities {
    let kind = service.text(service.root(), &["spec", "type"]);
    let is_balanced = kind == "LoadBalancer";
    // An ExternalName can name node ports, and does not hold them.
    let node_ports = items(service, service.root(), &["spec", "ports"])
        .filter(|port| kind != "ExternalName" && service.get(*port, "nodePort").is_some());
    let mut usage = count("services.loadbalancers", is_balanced.into());
    usage.extend(count("services.nodeports", node_ports.count() as i64));
    usage
}

fn of_volume_claim(_: &View, claim: &Tree) -> Quantities {
    let mut sizes = quantities(claim, claim.root(), &["spec", "resources", "requests"]);
    raise(
        &mut sizes,
        quantities(claim, claim.root(), &["status", "allocatedResources"]),
    );
    let mut usage = count("persistentvolumeclaims", 1);
    if let Some(size) = sizes.get("storage") {
        let bytes = size.nano().saturating_add(NANOS_PER_UNIT - 1) / NANOS_PER_UNIT;
        usage.insert(
            "requests.storage".into(),
            size.with_nano(bytes * NANOS_PER_UNIT),
        );
    }
    let class = class_of(claim);
    if !class.is_empty() {
        for (name, amount) in usage.clone() {
            usage.insert(format!("{class}{STORAGE_CLASS_INFIX}{name}"), amount);
        }
    }
    usage
}

/// Counts devices by class, and as the extended resources that stand for their class. A request
/// with alternatives is charged the largest of each class.
fn of_device_claim(view: &View, claim: &Tree) -> Quantities {
    let mut by_class = Quantities::new();
    for request in items(claim, claim.root(), &["spec", "devices", "requests"]) {
        let mut largest = Quantities::new();
        for at in items(claim, request, &["firstAvailable"]).chain(claim.get(request, "exactly")) {
            let number = match &*claim.text(at, &["allocationMode"]) {
                "All" => MAX_DEVICES,
                _ => claim
                    .get(at, "count")
                    .and_then(|at| claim.i64(at))
                    .unwrap_or(1),
            };
            raise(
                &mut largest,
                count(&claim.text(at, &["deviceClassName"]), number),
            );
        }
        add(&mut by_class, largest);
    }
    let mut usage = Quantities::new();
    for (class, amount) in by_class {
        let stored = view
            .get("resource.k8s.io", "deviceclasses", "", &class)
            .map(|class| class.tree());
        let extended = stored.and_then(|class| {
            Some(format!(
                "requests.{}",
                class.str(class.path(&["spec", "extendedResourceName"])?)?
            ))
        });
        let names = [
            format!("{class}{DEVICES_SUFFIX}"),
            format!("{DEVICE_REQUESTS_PREFIX}{class}"),
        ];
        add(
            &mut usage,
            names
                .into_iter()
                .chain(extended)
                .map(|name| (name, amount))
                .collect(),
        );
    }
    if let Some(pod) = charged_pod(view, claim) {
        subtract(&mut usage, of_pod(view, &pod));
    }
    usage
}

/// Returns the pod whose extended resources a new claim provides. They were charged with the pod,
/// which covers one claim.
fn charged_pod(view: &View, claim: &Tree) -> Option<Tree> {
    let owner = |claim: &Tree| {
        let mark = [
            "metadata",
            "annotations",
            "resource.kubernetes.io/extended-resource-claim",
        ];
        let is_controller =
            |at: &_| claim.get(*at, "controller").and_then(|at| claim.bool(at)) == Some(true);
        let at =
            items(claim, claim.root(), &["metadata", "ownerReferences"]).find(is_controller)?;
        (claim.text(claim.root(), &mark) == "true")
            .then(|| ["name", "uid"].map(|field| claim.text(at, &[field]).into_owned()))
    };
    let own = owner(claim)?;
    let namespace = claim.text(claim.root(), &["metadata", "namespace"]);
    let pod = view
        .get("", "pods", &namespace, &own[0])
        .filter(|pod| pod.uid() == own[1])?;
    let uid = memchr::memmem::Finder::new(pod.uid());
    let mut others = view
        .resource("resource.k8s.io", "resourceclaims")
        .namespace(&namespace)
        .filter(|other| uid.find(other.metadata()).is_some());
    others
        .all(|other| owner(&other.metadata_tree()).as_ref() != Some(&own))
        .then(|| pod.tree())
}
