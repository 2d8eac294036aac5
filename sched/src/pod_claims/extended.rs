//! The claim for the extended resources that a node has only as DRA devices (KEP-5004).
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/extendeddynamicresources.go`.

use crate::{
    NodeSet, PodInfo, Snapshot,
    device_types::{DeviceClaim, DeviceCount, DeviceRequest, Subrequest},
};
use std::{collections::BTreeMap, sync::Arc};

/// The device class of each extended resource.
type Classes<'a> = BTreeMap<&'a Arc<str>, &'a Arc<str>>;

/// Groups `nodes` by the claim that `pod` needs there. On some it may need none.
pub(crate) fn claims_on(
    pod: &PodInfo,
    cluster: &Snapshot,
    nodes: &NodeSet,
) -> Vec<(Option<DeviceClaim>, NodeSet)> {
    let provided: Vec<_> = cluster.devices().extended_resources(pod).collect();
    if provided.is_empty() {
        return vec![(None, nodes.clone())];
    }

    let mut groups = BTreeMap::<Vec<usize>, NodeSet>::new();
    for node in nodes.iter() {
        let lacking = (0..provided.len()).filter(|i| cluster.lacks(provided[*i].0, node));
        groups.entry(lacking.collect()).or_default().insert(node);
    }
    let each = groups.into_iter().map(|(lacking, nodes)| {
        let classes: Classes<'_> = lacking.into_iter().map(|i| provided[i]).collect();
        ((!classes.is_empty()).then(|| claim(pod, &classes)), nodes)
    });
    each.collect()
}

fn claim(pod: &PodInfo, classes: &Classes<'_>) -> DeviceClaim {
    let mut claim = DeviceClaim::new(DeviceClaim::placeholder(&pod.namespace, &pod.uid), []);
    claim.owner = Some(pod.uid.clone());
    claim.extended = true;
    let mut add = |name: Arc<str>, class: &Arc<str>, count| {
        let only = Subrequest::new(name, class.clone(), DeviceCount::Exactly(count));
        claim.requests.push(DeviceRequest::exactly(only));
    };

    let mut undivided = classes.clone();
    for request in &pod.extended_requests {
        if let Some(&class) = classes.get(&request.resource) {
            add(request.name.clone(), class, request.count);
            undivided.remove(&request.resource);
        }
    }
    for (i, (resource, class)) in undivided.into_iter().enumerate() {
        let count = usize::try_from(pod.requests.others[resource]).unwrap_or(usize::MAX);
        add(format!("pod-request-{i}").into(), class, count);
    }
    claim
}
