//! The node IPAM controller: allocates each node's pod CIDRs from the cluster CIDRs.

use crate::{
    error::{Error, Result},
    live,
    sync::lock,
    writer::Writer,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Objects, Recorder, version_of};
use luthier_macros::async_impl;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

/// The controller that assigns pod CIDRs to nodes without any. All nodes share one queue key, so
/// that no CIDR is assigned twice.
#[derive(Debug)]
pub(crate) struct NodeIpamController {
    pub(crate) nodes: Objects<Node>,
    /// The cluster CIDR of each IP family, with the prefix length of a node's subnet.
    pub(crate) ranges: Vec<(IpNet, u8)>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    /// The CIDRs of writes that failed but may still take effect, by node UID.
    pub(crate) unconfirmed: Mutex<BTreeMap<String, Vec<IpNet>>>,
}

/// Returns the pod CIDRs of a node.
fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let spec = node.spec.as_ref();
    let list = spec
        .and_then(|s| s.pod_cidrs.as_ref())
        .into_iter()
        .flatten();
    let legacy_field = spec.and_then(|s| s.pod_cidr.as_ref());
    list.chain(legacy_field)
        .filter_map(|c| c.parse().ok())
        .collect()
}

/// Returns the first subnet of `range` that overlaps nothing in `taken`.
fn first_free_subnet(range: IpNet, prefix: u8, taken: &BTreeSet<IpNet>) -> Option<IpNet> {
    let overlaps = |subnet: &IpNet| {
        taken.contains(subnet)
            || taken
                .iter()
                .any(|t| t.prefix_len() != prefix && (t.contains(subnet) || subnet.contains(t)))
    };
    range.subnets(prefix).ok()?.find(|subnet| !overlaps(subnet))
}

#[async_impl]
impl ControlLoop for NodeIpamController {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-ipam-controller"
    }

    fn sources(&self, s: &mut Sources<()>) {
        s.watch(&*self.nodes, |n: &Node| {
            if pod_cidrs(n).is_empty() {
                vec![()]
            } else {
                vec![]
            }
        });
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        if self.nodes.list().iter().all(|n| !pod_cidrs(n).is_empty()) {
            return Ok(Next::Done);
        }
        // The cache may lack what an earlier leader assigned.
        let nodes: Vec<Node> = live::list(self.writer.client(), None, |_| true).await?;
        let mut taken: BTreeSet<IpNet> = nodes.iter().flat_map(pod_cidrs).collect();
        let waiting = Vec::from_iter(nodes.iter().filter(|n| pod_cidrs(n).is_empty()));
        lock(&self.unconfirmed).retain(|uid, subnets| {
            taken.extend(subnets.iter());
            waiting.iter().any(|n| n.metadata.uid.as_ref() == Some(uid))
        });
        let (mut written, mut exhausted) = (0, false);
        for node in waiting {
            let uid = node.metadata.uid.clone().unwrap_or_default();
            let search = || {
                let ranges = self.ranges.iter();
                ranges
                    .map(|(r, p)| first_free_subnet(*r, *p, &taken))
                    .collect()
            };
            // Once the ranges are exhausted, do not search again for the remaining nodes.
            let unconfirmed = lock(&self.unconfirmed).get(&uid).cloned();
            let subnets = unconfirmed.or_else(|| if exhausted { None } else { search() });
            let Some(subnets) = subnets else {
                let note = format!(
                    "Node {} status is now: CIDRNotAvailable",
                    node.metadata.name.as_deref().unwrap_or("")
                );
                self.recorder.normal(node, "CIDRNotAvailable", note);
                exhausted = true;
                continue;
            };
            lock(&self.unconfirmed).insert(uid.clone(), subnets.clone());
            let text: Vec<String> = subnets.iter().map(ToString::to_string).collect();
            let update = self.writer.update(node, "it has no pod range", |n| {
                let unassigned = pod_cidrs(n).is_empty();
                let spec = n.spec.get_or_insert_default();
                spec.pod_cidr = text.first().cloned();
                spec.pod_cidrs = Some(text.clone());
                unassigned
            });
            match update.await {
                Ok(n) => written = written.max(version_of(&n)),
                Err(e) if e.has_code(404) || e.is_obsolete() => {}
                Err(e) => return Err(e),
            }
            lock(&self.unconfirmed).remove(&uid);
            taken.extend(subnets);
        }
        self.nodes.observed(written).await;
        Ok(if exhausted {
            Next::After(Duration::from_secs(30))
        } else {
            Next::Done
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_subnet_overlaps_no_taken_one() {
        let net = |t: &str| t.parse::<IpNet>().unwrap();
        let taken = [
            net("10.42.0.0/24"),
            net("10.42.1.0/25"),
            net("10.42.3.0/24"),
        ]
        .into();
        assert_eq!(
            first_free_subnet(net("10.42.0.0/16"), 24, &taken),
            Some(net("10.42.2.0/24"))
        );
        assert_eq!(first_free_subnet(net("10.42.0.0/23"), 24, &taken), None);
        assert_eq!(
            first_free_subnet(net("fd00::/48"), 64, &taken),
            Some(net("fd00::/64"))
        );
    }
}
