//! The distribution of endpoints over EndpointSlices of limited size, with as few writes as
//! possible.
//!
//! Source: `reconcileByPortMapping` in `k8s.io/endpointslice/reconciler.go`.

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use kube::ResourceExt;
use luthier_kube::controller_of;
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// Endpoints that share an IP family and ports, keyed by [`identity`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Group {
    pub(crate) ports: Vec<EndpointPort>,
    pub(crate) endpoints: BTreeMap<String, Endpoint>,
}

/// The groups of one IP family, keyed by [`port_key`].
pub(crate) type Groups = BTreeMap<PortKey, Group>;

/// A set of ports in canonical order: name, number, protocol and application protocol.
pub(crate) type PortKey = Vec<(String, Option<i32>, String, String)>;

/// Returns the [`PortKey`] of `ports`.
pub(crate) fn port_key(ports: &[EndpointPort]) -> PortKey {
    let text = |t: &Option<String>| t.clone().unwrap_or_default();
    let each = ports.iter();
    let mut key: PortKey = each
        .map(|p| {
            (
                text(&p.name),
                p.port,
                text(&p.protocol),
                text(&p.app_protocol),
            )
        })
        .collect();
    key.sort();
    key
}

/// Returns the key that identifies an endpoint: target UID, first address and hostname.
pub(crate) fn identity(e: &Endpoint) -> String {
    let uid = e.target_ref.as_ref().and_then(|t| t.uid.as_deref());
    let parts = [
        uid,
        e.addresses.first().map(|a| &**a),
        e.hostname.as_deref(),
    ];
    parts.map(Option::unwrap_or_default).join(" ")
}

/// The slices to create, update and delete.
#[derive(Debug, Default)]
pub(crate) struct SliceChanges {
    pub(crate) create: Vec<EndpointSlice>,
    pub(crate) update: Vec<(Arc<EndpointSlice>, EndpointSlice)>,
    pub(crate) delete: Vec<Arc<EndpointSlice>>,
}

struct PlannedSlice {
    old: Option<Arc<EndpointSlice>>,
    new: EndpointSlice,
    changed: bool,
}

/// Distributes `groups` over slices of at most `limit` endpoints, reusing `existing` slices first.
/// `template` provides the address type, labels and owner.
///
/// At least one slice always remains: an empty placeholder shows that there are no endpoints.
pub(crate) fn pack(
    template: &EndpointSlice,
    mut groups: Groups,
    existing: &[Arc<EndpointSlice>],
    limit: usize,
) -> SliceChanges {
    let mut out = SliceChanges::default();
    let mut planned: BTreeMap<PortKey, Vec<PlannedSlice>> = BTreeMap::new();
    // The garbage collector deletes the slices of an earlier owner of the same name, so they are
    // replaced and not reused.
    let owner = |slice| controller_of(slice).map(|owner| &owner.uid);
    let (existing, foreign): (Vec<_>, Vec<_>) = existing
        .iter()
        .partition(|s| owner(&***s) == owner(template));
    for old in existing {
        let key = port_key(old.ports.as_deref().unwrap_or(&[]));
        let Some(group) = groups.get_mut(&key).filter(|g| !g.endpoints.is_empty()) else {
            out.delete.push(old.clone());
            continue;
        };
        let had = old.endpoints.as_deref().unwrap_or(&[]);
        let left: Vec<Endpoint> = had
            .iter()
            .filter_map(|e| group.endpoints.remove(&identity(e)))
            .collect();
        if left.is_empty() {
            out.delete.push(old.clone());
            continue;
        }
        let changed = left != had || !has_metadata(old, template);
        let mut new = EndpointSlice {
            address_type: old.address_type.clone(),
            metadata: old.metadata.clone(),
            ports: old.ports.clone(),
            endpoints: Some(left),
        };
        copy_metadata(template, &mut new);
        let old = Some(old.clone());
        planned
            .entry(key)
            .or_default()
            .push(PlannedSlice { old, new, changed });
    }
    for (key, group) in groups {
        let mut rest: Vec<Endpoint> = group.endpoints.into_values().collect();
        let planned = planned.entry(key).or_default();
        // First fill the slices that are updated anyway, fullest first. Use an unchanged slice only
        // if all remaining endpoints fit in it.
        planned.sort_by_key(|p| (!p.changed, Reverse(len(&p.new))));
        for slice_plan in planned.iter_mut() {
            let capacity = limit.saturating_sub(len(&slice_plan.new));
            if rest.is_empty() || (!slice_plan.changed && capacity < rest.len()) {
                continue;
            }
            let moved = rest.drain(..capacity.min(rest.len()));
            slice_plan
                .new
                .endpoints
                .get_or_insert_default()
                .extend(moved);
            slice_plan.changed = true;
        }
        while !rest.is_empty() {
            let part = rest.drain(..limit.min(rest.len())).collect();
            planned.push(PlannedSlice {
                old: None,
                new: EndpointSlice {
                    ports: Some(group.ports.clone()),
                    endpoints: Some(part),
                    ..template.clone()
                },
                changed: true,
            });
        }
    }
    let mut kept = 0;
    for slice_plan in planned.into_values().flatten() {
        kept += 1;
        match slice_plan.old {
            _ if !slice_plan.changed => {}
            Some(old) => out.update.push((old, slice_plan.new)),
            None => out.create.push(slice_plan.new),
        }
    }
    if kept == 0 {
        let is_empty = |s: &Arc<EndpointSlice>| {
            s.ports.as_ref().is_none_or(Vec::is_empty) && len(s) == 0 && has_metadata(s, template)
        };
        match out.delete.iter().position(is_empty) {
            Some(i) => drop(out.delete.remove(i)),
            None => out.create.push(template.clone()),
        }
    }
    // Turn a delete and a create into one update.
    while !out.create.is_empty()
        && let Some(old) = out.delete.pop()
    {
        let mut new = out.create.remove(0);
        new.metadata = old.metadata.clone();
        copy_metadata(template, &mut new);
        out.update.push((old, new));
    }
    out.delete.extend(foreign.into_iter().cloned());
    out
}

/// Compares the labels, and the annotations if `template` sets them.
fn has_metadata(slice: &EndpointSlice, template: &EndpointSlice) -> bool {
    let annotations = template.metadata.annotations.as_ref();
    slice.labels() == template.labels() && annotations.is_none_or(|a| a == slice.annotations())
}

fn copy_metadata(template: &EndpointSlice, slice: &mut EndpointSlice) {
    slice.metadata.labels.clone_from(&template.metadata.labels);
    if let Some(annotations) = &template.metadata.annotations {
        slice.metadata.annotations = Some(annotations.clone());
    }
}

fn len(slice: &EndpointSlice) -> usize {
    slice.endpoints.as_ref().map_or(0, Vec::len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn groups(ids: &BTreeSet<u32>, port: i32) -> Groups {
        let ports = vec![EndpointPort {
            port: Some(port),
            ..Default::default()
        }];
        let endpoint = |i: &u32| {
            let address = format!("10.0.{}.{}", i / 256, i % 256);
            let endpoint = Endpoint {
                addresses: vec![address],
                ..Default::default()
            };
            (identity(&endpoint), endpoint)
        };
        let endpoints = ids.iter().map(endpoint).collect();
        [(port_key(&ports), Group { ports, endpoints })].into()
    }

    /// Returns the slices that an API server would hold after these writes.
    fn apply(
        mut slices: Vec<Arc<EndpointSlice>>,
        p: SliceChanges,
        next: &mut u32,
    ) -> Vec<Arc<EndpointSlice>> {
        let name = |s: &EndpointSlice| s.metadata.name.clone();
        slices.retain(|s| !p.delete.iter().any(|d| name(d) == name(s)));
        for (old, new) in p.update {
            let position = slices.iter().position(|s| name(s) == name(&old)).unwrap();
            slices[position] = Arc::new(new);
        }
        for mut new in p.create {
            *next += 1;
            new.metadata.name = Some(next.to_string());
            slices.push(Arc::new(new));
        }
        slices
    }

    proptest! {
        #[test]
        fn every_endpoint_is_in_exactly_one_slice(steps in prop::collection::vec((prop::collection::btree_set(0..60u32, 0..60), 1..3i32), 1..8)) {
            let template = EndpointSlice::default();
            let mut slices = vec![];
            let mut next = 0;
            for (ids, port) in steps {
                let wanted = groups(&ids, port);
                slices = apply(slices.clone(), pack(&template, wanted.clone(), &slices, 7), &mut next);
                let mut all: Vec<_> = slices.iter().flat_map(|s| s.endpoints.iter().flatten().map(identity)).collect();
                all.sort();
                let want: Vec<_> = wanted.values().flat_map(|g| g.endpoints.keys().cloned()).collect();
                prop_assert_eq!(all, want);
                prop_assert!(!slices.is_empty() && slices.iter().all(|s| len(s) <= 7));
                let again = pack(&template, wanted, &slices, 7);
                prop_assert!(again.create.is_empty() && again.update.is_empty() && again.delete.is_empty());
            }
        }
    }
}
