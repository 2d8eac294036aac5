//! The node IPAM controller: allocates each node's pod CIDRs from the cluster CIDRs.
//!
//! Source: `pkg/controller/nodeipam/ipam/range_allocator.go`.

use crate::{
    error::{Error, Result},
    live,
    writer::Writer,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{Objects, ObjectsExt, Recorder, version_of};
use luthier_macros::async_impl;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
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
    /// Whether the cache is known to have every assignment, by this leader and by earlier ones.
    pub(crate) is_cache_complete: AtomicBool,
    /// The UIDs of the nodes that have got the event `CIDRNotAvailable`.
    pub(crate) reported: Mutex<BTreeSet<String>>,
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

/// Returns the first `count` subnets of `range` that overlap nothing in `taken`, or all there are.
fn free_subnets(range: IpNet, prefix: u8, taken: &BTreeSet<IpNet>, count: usize) -> Vec<IpNet> {
    let overlap = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
    let is_odd = |t: &&IpNet| t.prefix_len() != prefix && overlap(t, &range);
    let odd_sized = Vec::from_iter(taken.iter().filter(is_odd));

    let is_free =
        |subnet: &IpNet| !taken.contains(subnet) && !odd_sized.iter().any(|t| overlap(t, subnet));
    let subnets = range.subnets(prefix).into_iter().flatten();
    subnets.filter(is_free).take(count).collect()
}

#[async_impl]
impl ControlLoop for NodeIpamController {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-ipam-controller"
    }

    fn sources(&self, s: &mut Sources<()>) {
        let nodes = self.nodes.when(|old, new| pod_cidrs(old) != pod_cidrs(new));
        // A deleted node frees its range for one that waits.
        s.watch(&*nodes, |_: &Node| vec![()]);
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        let mut nodes = self.nodes.list();
        if nodes.iter().all(|n| !pod_cidrs(n).is_empty()) {
            return Ok(Next::Done);
        }

        // The flag stays unset if this reconcile fails or is cancelled.
        if !self.is_cache_complete.swap(false, Relaxed) {
            let listed: Vec<Node> = live::list(self.writer.client(), None, |_| true).await?;
            nodes = listed.into_iter().map(Arc::new).collect();
        }
        let nodes = Vec::from_iter(nodes.iter().map(|node| &**node));
        let mut taken: BTreeSet<IpNet> = nodes.iter().copied().flat_map(pod_cidrs).collect();
        let waiting = Vec::from_iter(nodes.iter().copied().filter(|n| pod_cidrs(n).is_empty()));
        lock(&self.unconfirmed).retain(|uid, subnets| {
            taken.extend(subnets.iter());
            waiting.iter().any(|n| n.metadata.uid.as_ref() == Some(uid))
        });

        let mut free = vec![];
        for (range, prefix) in &self.ranges {
            free.push(free_subnets(*range, *prefix, &taken, waiting.len()).into_iter());
        }

        let mut newest = nodes.iter().map(|n| version_of(*n)).max().unwrap_or(0);
        let mut is_complete = true;
        let mut unserved = BTreeSet::new();
        for node in waiting {
            let uid = node.metadata.uid.clone().unwrap_or_default();
            let unconfirmed = lock(&self.unconfirmed).get(&uid).cloned();
            let subnets = unconfirmed.or_else(|| free.iter_mut().map(Iterator::next).collect());
            let Some(subnets) = subnets else {
                if !lock(&self.reported).contains(&uid) {
                    let name = node.metadata.name.as_deref().unwrap_or("");
                    let note = format!("Node {name} status is now: CIDRNotAvailable");
                    self.recorder.normal(node, "CIDRNotAvailable", note);
                }
                unserved.insert(uid);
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
                Ok(n) => newest = newest.max(version_of(&n)),
                // Somebody else may have assigned a range.
                Err(e) if e.has_code(404) || e.is_obsolete() => is_complete = false,
                Err(e) => return Err(e),
            }
            lock(&self.unconfirmed).remove(&uid);
        }

        let exhausted = !unserved.is_empty();
        *lock(&self.reported) = unserved;
        self.nodes.observed(newest).await;
        self.is_cache_complete.store(is_complete, Relaxed);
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
            free_subnets(net("10.42.0.0/16"), 24, &taken, 2),
            [net("10.42.2.0/24"), net("10.42.4.0/24")]
        );
        assert!(free_subnets(net("10.42.0.0/23"), 24, &taken, 1).is_empty());
        assert_eq!(
            free_subnets(net("fd00::/48"), 64, &taken, 1),
            [net("fd00::/64")]
        );
    }
}
