//! Converts `resource.k8s.io/v1` objects to the scheduler's device types.

use crate::{
    node::{node_selector, term},
    selector::CelSelector,
};
use k8s_openapi::api::{core::v1::Pod, resource::v1 as api};
use kube::ResourceExt;
use luthier_kube::{VersionedField, controller_of};
use luthier_sched::{
    ClaimRef, NodeTerm, PodUid, Snapshot,
    devices::{
        AllocatedDevice, Allocation, Attribute, Device, DeviceClaim, DeviceCount, DeviceId,
        DeviceRequest, DeviceSlice, MatchAttribute, NodeSelection, PodClaim, Selectors, Subrequest,
    },
};
use std::sync::Arc;

/// The listed DeviceClasses, ResourceSlices and ResourceClaims.
pub(crate) type DeviceLists = (
    Vec<api::DeviceClass>,
    Vec<crate::resource_slice::ResourceSlice>,
    Vec<api::ResourceClaim>,
);

pub(crate) fn store((classes, slices, claims): &DeviceLists, cluster: &mut Snapshot) {
    for of in classes {
        cluster.set_device_class(of.name_any(), Some(class_selectors(of)));
    }
    for of in slices {
        cluster.set_device_slice(of.name_any(), Some(slice(&of.spec)));
    }
    for of in claims {
        cluster.set_device_claim(claim(of));
    }
}

pub(crate) fn pod_claims(pod: &Pod) -> Vec<PodClaim> {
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

pub(crate) fn class_selectors(class: &api::DeviceClass) -> Selectors {
    let spec = class.spec.optional();
    spec.map_or_else(Selectors::default, |spec| selectors(&spec.selectors))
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
    let terms = spec
        .node_selector
        .as_ref()
        .map(|s| &s.node_selector_terms[..]);
    let reach = match (spec.node_name.as_deref(), terms) {
        (Some(node), _) if !node.is_empty() => NodeSelection::Node(node.into()),
        (_, Some([only])) => NodeSelection::Nodes(term(only)),
        _ if spec.all_nodes == Some(true) => NodeSelection::All,
        // With perDeviceNodeSelection the slice counts towards its pool, but matches no node.
        _ => NodeSelection::Nodes(NodeTerm::default()),
    };
    let devices = spec
        .devices
        .iter()
        .flatten()
        .map(|d| device(&spec.driver, d));
    let slices = usize::try_from(spec.pool.resource_slice_count).unwrap_or(0);
    DeviceSlice::new(&*spec.driver, &*spec.pool.name, reach, devices)
        .with_generation(spec.pool.generation, slices)
}

fn device(driver: &str, of: &api::Device) -> Device {
    let qualified = |name: &str| match name.contains('/') {
        true => Arc::from(name),
        false => format!("{driver}/{name}").into(),
    };
    let mut device = Device::new(&*of.name);
    let mut taints = of.taints.iter().flatten();
    k8s_openapi::k8s_if_1_36! { let node_resources = &of.node_allocatable_resource_mappings; }
    k8s_openapi::k8s_if_ge_1_37! { let node_resources = &of.node_allocatable_resources; }
    // Allocating such a device needs features that are not stable yet.
    device.withheld = taints.any(|t| matches!(&*t.effect, "NoSchedule" | "NoExecute"))
        || of.allow_multiple_allocations == Some(true)
        || of.binds_to_node == Some(true)
        || of.binding_conditions.iter().any(|c| !c.is_empty())
        || of.consumes_counters.iter().any(|c| !c.is_empty())
        || node_resources.iter().any(|m| !m.is_empty());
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
    device
}

pub(crate) fn claim_ref(of: &api::ResourceClaim) -> ClaimRef {
    let text = |field: &Option<String>| field.as_deref().unwrap_or_default().into();
    let meta = &of.metadata;
    ClaimRef::new(&text(&meta.namespace), &text(&meta.name), &text(&meta.uid))
}

pub(crate) fn claim(of: &api::ResourceClaim) -> DeviceClaim {
    let mut claim = DeviceClaim::new(claim_ref(of), []);
    claim.owner = controller_of(of).map(|owner| PodUid(owner.uid.as_str().into()));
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
        let (Some(attribute), None) = (&constraint.match_attribute, &constraint.distinct_attribute)
        else {
            return Err(format!("constraint #{i}: only matchAttribute is supported"));
        };
        let requests = constraint.requests.iter().flatten();
        let requests = requests.map(|name| name.as_str().into()).collect();
        claim
            .constraints
            .push(MatchAttribute::new(&**attribute, requests));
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
    if of
        .capacity
        .iter()
        .flat_map(|c| &c.requests)
        .any(|r| !r.is_empty())
    {
        return Err(format!(
            "request {name}: capacity.requests is not supported"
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
        AllocatedDevice::new(&*r.request, id, r.admin_access == Some(true))
    });
    Allocation::new(
        devices.collect(),
        of.node_selector.as_ref().map(node_selector),
    )
}

#[cfg(test)]
pub(crate) mod tests;
