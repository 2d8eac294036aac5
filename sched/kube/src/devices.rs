//! Converts `resource.k8s.io/v1` objects to the scheduler's device types.

pub(crate) mod quantities;

use crate::{
    node::{effect, node_selector, term},
    selector::CelSelector,
};
use k8s_openapi::api::{core::v1::NodeSelector, resource::v1 as api};
use kube::ResourceExt;
use luthier_env::WallTime;
use luthier_kube::{TrimmedPod, VersionedField, controller_of, rules::EXTENDED_CLAIM_ANNOTATION};
use luthier_sched::{
    ClaimRef, NodeTerm, PodUid, Snapshot, Taint, Toleration,
    devices::{
        AllocatedDevice, Allocation, Attribute, BindingConditions, Device, DeviceClaim,
        DeviceCount, DeviceId, DeviceRequest, DeviceSlice, MatchAttribute, NodeSelection, PodClaim,
        Selectors, Subrequest,
    },
};
use quantities::{amounts, counter_set, is_negative};
use std::sync::Arc;

/// The limit for a request's tolerations. The API documents 16, but does not enforce that.
const MAX_TOLERATIONS: usize = 64;

/// The listed DeviceClasses, ResourceSlices and ResourceClaims.
pub(crate) type DeviceLists = (
    Vec<api::DeviceClass>,
    Vec<crate::resource_slice::ResourceSlice>,
    Vec<api::ResourceClaim>,
);

pub(crate) fn store((classes, slices, claims): &DeviceLists, cluster: &mut Snapshot) {
    for of in classes {
        store_class(of, cluster);
    }
    for of in slices {
        cluster.set_device_slice(of.name_any(), Some(slice(&of.spec)));
    }
    for of in claims {
        cluster.set_device_claim(claim(of));
    }
}

pub(crate) fn pod_claims(pod: &TrimmedPod) -> Vec<PodClaim> {
    let named = pod.spec.iter().flat_map(|s| &s.resource_claims).flatten();
    let claims = named.filter_map(|claim| {
        if let Some(name) = claim.resource_claim_name.as_deref() {
            return Some(PodClaim::Shared(name.into()));
        }
        let statuses = pod.status.iter().flat_map(|s| &s.resource_claim_statuses);
        match statuses.flatten().find(|s| s.name == claim.name) {
            // A status without a claim name means that no claim is needed.
            Some(statuses) => Some(PodClaim::Own(
                statuses.resource_claim_name.as_deref()?.into(),
            )),
            None => Some(PodClaim::NotCreated),
        }
    });
    claims.collect()
}

pub(crate) fn store_class(class: &api::DeviceClass, cluster: &mut Snapshot) {
    let spec = class.spec.optional();
    let selectors = spec.map_or_else(Selectors::default, |spec| selectors(&spec.selectors));
    cluster.set_device_class(class.name_any(), Some(selectors));

    let created = class.metadata.creation_timestamp.as_ref();
    let created = created.and_then(|at| u64::try_from(at.0.as_nanosecond()).ok());
    let created = WallTime(created.unwrap_or(0));
    let resource = extended_resource(class).map(|name| (name.into(), created));
    cluster.set_extended_resource(class.name_any(), resource);
}

pub(crate) fn extended_resource(class: &api::DeviceClass) -> Option<&str> {
    class.spec.optional()?.extended_resource_name.as_deref()
}

fn selectors(of: &Option<Vec<api::DeviceSelector>>) -> Selectors {
    let sources = of
        .iter()
        .flatten()
        .map(|s| s.cel.as_ref().map_or("", |cel| &cel.expression));
    sources
        .map(|source| Arc::new(CelSelector::new(source)) as _)
        .collect()
}

pub(crate) fn slice(spec: &api::ResourceSliceSpec) -> DeviceSlice {
    let reach = if spec.per_device_node_selection == Some(true) {
        NodeSelection::PerDevice
    } else {
        let selector = spec.node_selector.as_ref();
        let reach = selection(spec.node_name.as_deref(), selector, spec.all_nodes);
        // With an unknown kind of selection, the slice counts towards its pool but matches no node.
        reach.unwrap_or_else(|| NodeSelection::Nodes(NodeTerm::default()))
    };
    let devices = spec
        .devices
        .iter()
        .flatten()
        .map(|d| device(&spec.driver, d));
    let slices = usize::try_from(spec.pool.resource_slice_count).unwrap_or(0);
    let mut slice = DeviceSlice::new(&*spec.driver, &*spec.pool.name, reach, devices);
    let sets = spec.shared_counters.iter().flatten();
    slice.counters = sets.map(|s| counter_set(&s.name, &s.counters)).collect();
    slice.with_generation(spec.pool.generation, slices)
}

fn selection(
    node: Option<&str>,
    selector: Option<&NodeSelector>,
    all_nodes: Option<bool>,
) -> Option<NodeSelection> {
    match (node, selector.map(|s| &s.node_selector_terms[..])) {
        (Some(node), _) if !node.is_empty() => Some(NodeSelection::Node(node.into())),
        (_, Some([only])) => Some(NodeSelection::Nodes(term(only))),
        _ => (all_nodes == Some(true)).then_some(NodeSelection::All),
    }
}

fn device(driver: &str, of: &api::Device) -> Device {
    let qualified = |name: &str| {
        if name.contains('/') {
            Arc::from(name)
        } else {
            format!("{driver}/{name}").into()
        }
    };
    let mut device = Device::new(&*of.name);
    k8s_openapi::k8s_if_1_36! { let node_resources = &of.node_allocatable_resource_mappings; }
    k8s_openapi::k8s_if_ge_1_37! { let node_resources = &of.node_allocatable_resources; }
    // Allocating such a device, or one with list attributes, needs an alpha feature.
    device.withheld = node_resources.iter().any(|m| !m.is_empty());
    for (name, a) in of.attributes.iter().flatten() {
        let value = match (a.int, a.bool, a.string.as_deref(), a.version.as_deref()) {
            (Some(int), ..) => Attribute::Int(int),
            (_, Some(bool), ..) => Attribute::Bool(bool),
            (.., Some(string), _) => Attribute::String(string.into()),
            (.., Some(version)) => Attribute::Version(version.into()),
            _ => {
                device.withheld = true;
                continue;
            }
        };
        device.attributes.insert(qualified(name), value);
    }
    let capacity = of.capacity.iter().flatten();
    device.capacity = capacity
        .map(|(name, c)| (qualified(name), c.value.0.as_str().into()))
        .collect();

    let capacity = of.capacity.iter().flatten();
    let capacity = capacity.map(|(name, c)| (name.as_str().into(), quantities::capacity(c)));
    device.consumable = capacity.collect();
    device.shareable = of.allow_multiple_allocations == Some(true);
    let sets = of.consumes_counters.iter().flatten();
    device.counters = sets
        .map(|s| counter_set(&s.counter_set, &s.counters))
        .collect();

    device.taints = of.taints.iter().flatten().filter_map(taint).collect();
    device.reach = selection(
        of.node_name.as_deref(),
        of.node_selector.as_ref(),
        of.all_nodes,
    );
    device.binds_to_node = of.binds_to_node == Some(true);
    device.binding = binding(&of.binding_conditions, &of.binding_failure_conditions);
    device
}

/// Returns `None` for the effect `None`, and for unknown ones, which the API says to treat alike.
fn taint(of: &api::DeviceTaint) -> Option<Taint> {
    let value = of.value.as_deref().unwrap_or_default();
    Some(Taint::new(&*of.key, value, effect(&of.effect)?))
}

fn toleration(of: &api::DeviceToleration) -> Option<Toleration> {
    crate::node::toleration(&of.key, &of.operator, &of.value, &of.effect)
}

fn binding(required: &Option<Vec<String>>, failure: &Option<Vec<String>>) -> BindingConditions {
    let names = |all: &Option<Vec<String>>| -> Vec<Arc<str>> {
        all.iter()
            .flatten()
            .map(|name| name.as_str().into())
            .collect()
    };
    BindingConditions::new(names(required), names(failure))
}

pub(crate) fn claim_ref(of: &api::ResourceClaim) -> ClaimRef {
    let text = |field: &Option<String>| field.as_deref().unwrap_or_default().into();
    let meta = &of.metadata;
    ClaimRef::new(&text(&meta.namespace), &text(&meta.name), &text(&meta.uid))
}

/// Returns whether a claim provides the extended resources of the pod that owns it.
pub(crate) fn is_extended(of: &api::ResourceClaim) -> bool {
    let mark = of.annotations().get(EXTENDED_CLAIM_ANNOTATION);
    mark.is_some_and(|mark| mark == "true")
}

/// Returns the placeholder for which a claim was created, if it provides extended resources.
pub(crate) fn placeholder_of(of: &api::ResourceClaim) -> Option<ClaimRef> {
    let owner = controller_of(of).filter(|_| is_extended(of))?;
    let owner = PodUid(owner.uid.as_str().into());
    Some(DeviceClaim::placeholder(&claim_ref(of).namespace, &owner))
}

pub(crate) fn claim(of: &api::ResourceClaim) -> DeviceClaim {
    let mut claim = DeviceClaim::new(claim_ref(of), []);
    claim.owner = controller_of(of).map(|owner| PodUid(owner.uid.as_str().into()));
    claim.extended = is_extended(of);
    claim.ending = of.metadata.deletion_timestamp.is_some();
    if let Some(status) = &of.status {
        claim.allocation = status.allocation.as_ref().map(allocation).map(Arc::new);
        let consumers = status.reserved_for.iter().flatten();
        claim.reserved_for = consumers.map(|c| PodUid(c.uid.as_str().into())).collect();
    }
    if let Some(spec) = of.spec.optional().and_then(|spec| spec.devices.as_ref()) {
        claim.unsupported = read_spec(spec, &mut claim).err();
    }
    claim
}

fn read_spec(spec: &api::DeviceClaim, claim: &mut DeviceClaim) -> Result<(), String> {
    for request in spec.requests.iter().flatten() {
        let each = alternatives(request).map(|(name, exact)| subrequest(&name, &exact));
        let mut all = each.collect::<Result<Vec<_>, _>>()?;
        claim.requests.push(match request.exactly {
            Some(_) => DeviceRequest::exactly(all.swap_remove(0)),
            None if !all.is_empty() => DeviceRequest::first_available(&*request.name, all),
            None => return Err(format!("request {}: unknown request type", request.name)),
        });
    }
    for (i, constraint) in spec.constraints.iter().flatten().enumerate() {
        let (same, distinct) = (&constraint.match_attribute, &constraint.distinct_attribute);
        let ((Some(attribute), None) | (None, Some(attribute))) = (same, distinct) else {
            return Err(format!(
                "constraint #{i}: must have either matchAttribute or distinctAttribute"
            ));
        };
        let requests = constraint.requests.iter().flatten();
        let requests = requests.map(|name| name.as_str().into()).collect();
        let mut constraint = MatchAttribute::new(&**attribute, requests);
        constraint.distinct = distinct.is_some();
        claim.constraints.push(constraint);
    }
    Ok(())
}

/// Returns the exact request or each subrequest in one form, with its name in an allocation.
pub(crate) fn alternatives(
    request: &api::DeviceRequest,
) -> impl Iterator<Item = (String, api::ExactDeviceRequest)> {
    let listed = request.first_available.iter().flatten().cloned().map(|s| {
        let exact = api::ExactDeviceRequest {
            allocation_mode: s.allocation_mode,
            capacity: s.capacity,
            count: s.count,
            device_class_name: s.device_class_name,
            selectors: s.selectors,
            tolerations: s.tolerations,
            ..Default::default()
        };
        (format!("{}/{}", request.name, s.name), exact)
    });
    let exactly = request.exactly.iter().cloned();
    exactly
        .map(|exact| (request.name.clone(), exact))
        .chain(listed)
}

fn subrequest(name: &str, of: &api::ExactDeviceRequest) -> Result<Subrequest, String> {
    let capacity = of.capacity.as_ref().and_then(|c| c.requests.as_ref());
    if capacity.is_some_and(|all| all.values().any(is_negative)) {
        return Err(format!(
            "request {name}: capacity.requests must not be negative"
        ));
    }
    let tolerations = of.tolerations.as_deref().unwrap_or_default();
    if tolerations.len() > MAX_TOLERATIONS {
        return Err(format!(
            "request {name}: must have at most {MAX_TOLERATIONS} tolerations"
        ));
    }

    let mode = of.allocation_mode.as_deref().unwrap_or("ExactCount");
    let count = match (mode, usize::try_from(of.count.unwrap_or(1))) {
        ("All", _) => DeviceCount::All,
        ("ExactCount", Ok(count @ 1..)) => DeviceCount::Exactly(count),
        ("ExactCount", _) => {
            return Err(format!("request {name}: count must be greater than zero"));
        }
        _ => return Err(format!("request {name}: unsupported count mode {mode}")),
    };
    let mut exact = Subrequest::new(name, &*of.device_class_name, count);
    exact.selectors = selectors(&of.selectors);
    exact.admin_access = of.admin_access == Some(true);
    exact.tolerations = tolerations.iter().filter_map(toleration).collect();
    exact.capacity = amounts(capacity);
    Ok(exact)
}

pub(crate) fn allocation(of: &api::AllocationResult) -> Allocation {
    let results = of.devices.iter().flat_map(|d| &d.results).flatten();
    let devices = results.map(|r| {
        let id = DeviceId {
            driver: r.driver.as_str().into(),
            pool: r.pool.as_str().into(),
            name: r.device.as_str().into(),
        };
        let mut device = AllocatedDevice::new(&*r.request, id, r.admin_access == Some(true));
        device.share = r
            .share_id
            .is_some()
            .then(|| amounts(r.consumed_capacity.as_ref()));
        device.binding = binding(&r.binding_conditions, &r.binding_failure_conditions);
        device
    });
    Allocation::new(
        devices.collect(),
        of.node_selector.as_ref().map(node_selector),
    )
}

#[cfg(test)]
pub(crate) mod tests;
