//! The plugin NodePodRanges, which Kubernetes lacks. Every machine routes a Node's pod range to it
//! and admits that range in its firewall, so a node may choose only a free part of the cluster's.

use super::{Plugin, forbidden, is_core, items, reserved::SETTINGS_MAP};
use crate::{extend::Context, plugins::authorization::node_of, request::Write};
use ipnet::IpNet;
use luthier_object::{status::Result, tree::Tree};
use std::collections::BTreeSet;

pub(super) const NODE_POD_RANGES: Plugin = Plugin::new("NodePodRanges", |write| {
    is_core(write, "nodes") && node_of(&write.request.identity).is_some()
})
.with_check(check);

fn check(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    // A Node keeps its range when that of the cluster changes.
    let added = &pod_ranges(new) - &write.old.map(pod_ranges).unwrap_or_default();
    if added.is_empty() {
        return Ok(());
    }
    let Some(cluster) = cluster_ranges(cx) else {
        return Ok(());
    };

    let name = new.text(new.root(), &["metadata", "name"]);
    let allowed = Vec::from_iter(cluster.split(',').flat_map(str::parse::<IpNet>));
    let is_allowed = |range: &IpNet| allowed.iter().any(|outer| outer.contains(range));
    for text in added {
        let fault = match text.parse::<IpNet>().ok().filter(is_allowed) {
            Some(range) => other_holder(cx, range, &name)
                .map(|holder| format!("overlaps that of the node {holder}")),
            None => Some(format!("is outside the cluster's {cluster}")),
        };
        if let Some(fault) = fault {
            let why = format!("the pod range {text} {fault}: leave it out, and one is assigned");
            return Err(forbidden(write, Some(new), why));
        }
    }
    Ok(())
}

/// Returns the comma-separated pod ranges of the cluster. An API server on its own has none.
fn cluster_ranges(cx: &Context) -> Option<String> {
    let (namespace, name) = SETTINGS_MAP;
    let view = cx.view();
    let map = view.get("", "configmaps", namespace, name)?;
    let map = map.tree();
    let ranges = map.text(map.root(), &["data", "cluster-cidr"]).into_owned();
    (!ranges.is_empty()).then_some(ranges)
}

fn pod_ranges(node: &Tree) -> BTreeSet<String> {
    let all =
        items(node, node.root(), &["spec", "podCIDRs"]).chain(node.path(&["spec", "podCIDR"]));
    let texts = all.map(|at| node.text(at, &[]).into_owned());
    texts.filter(|text| !text.is_empty()).collect()
}

/// Returns another Node than `name` whose pod range overlaps `range`.
fn other_holder(cx: &Context, range: IpNet, name: &str) -> Option<String> {
    let overlaps = |text: &String| {
        text.parse::<IpNet>()
            .is_ok_and(|other| other.contains(&range) || range.contains(&other))
    };
    let view = cx.view();
    let holder = view
        .resource("", "nodes")
        .iter()
        .find(|node| node.name() != name && pod_ranges(&node.tree()).iter().any(overlaps));
    holder.map(|node| node.name().to_owned())
}
