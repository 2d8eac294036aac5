//! A network for the pods of each node, cut from the cluster's.

use crate::{
    error::{Error, Result},
    live,
    sync::lock,
    writer::Writer,
};
use async_trait::async_trait;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Objects, Recorder, version_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

/// Gives networks to nodes that have none. One key for all nodes, since no two may get the same.
#[derive(Debug)]
pub(crate) struct NodeNetworks {
    pub(crate) nodes: Objects<Node>,
    /// One a family, with the prefix length of a node's part.
    pub(crate) ranges: Vec<(IpNet, u8)>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    /// The networks of writes that failed and may still take effect, by node uid.
    pub(crate) offered: Mutex<BTreeMap<String, Vec<IpNet>>>,
}

/// The networks of a node.
fn networks(node: &Node) -> Vec<IpNet> {
    let spec = node.spec.as_ref();
    let many = spec
        .and_then(|s| s.pod_cidrs.as_ref())
        .into_iter()
        .flatten();
    let one = spec.and_then(|s| s.pod_cidr.as_ref());
    many.chain(one).filter_map(|c| c.parse().ok()).collect()
}

/// The first part of `range` that overlaps nothing in `taken`.
fn free(range: IpNet, prefix: u8, taken: &BTreeSet<IpNet>) -> Option<IpNet> {
    let overlaps = |part: &IpNet| {
        taken.contains(part)
            || taken
                .iter()
                .any(|t| t.prefix_len() != prefix && (t.contains(part) || part.contains(t)))
    };
    range.subnets(prefix).ok()?.find(|part| !overlaps(part))
}

#[async_trait]
impl ControlLoop for NodeNetworks {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-ipam-controller"
    }

    fn sources(&self, s: &mut Sources<()>) {
        s.watch(&*self.nodes, |n: &Node| {
            if networks(n).is_empty() {
                vec![()]
            } else {
                vec![]
            }
        });
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        if self.nodes.list().iter().all(|n| !networks(n).is_empty()) {
            return Ok(Next::Done);
        }
        // The cache may lack what an earlier leader assigned.
        let nodes: Vec<Node> = live::list(self.writer.client(), None, |_| true).await?;
        let mut taken: BTreeSet<IpNet> = nodes.iter().flat_map(networks).collect();
        let waiting = Vec::from_iter(nodes.iter().filter(|n| networks(n).is_empty()));
        lock(&self.offered).retain(|uid, parts| {
            taken.extend(parts.iter());
            waiting.iter().any(|n| n.metadata.uid.as_ref() == Some(uid))
        });
        let (mut written, mut short) = (0, false);
        for node in waiting {
            let uid = node.metadata.uid.clone().unwrap_or_default();
            let search = || {
                let ranges = self.ranges.iter();
                ranges.map(|(r, p)| free(*r, *p, &taken)).collect()
            };
            // What was not there for one node is not there for the next
            let offered = lock(&self.offered).get(&uid).cloned();
            let parts = offered.or_else(|| if short { None } else { search() });
            let Some(parts) = parts else {
                let note = format!(
                    "Node {} status is now: CIDRNotAvailable",
                    node.metadata.name.as_deref().unwrap_or("")
                );
                self.recorder.normal(node, "CIDRNotAvailable", note);
                short = true;
                continue;
            };
            lock(&self.offered).insert(uid.clone(), parts.clone());
            let text: Vec<String> = parts.iter().map(ToString::to_string).collect();
            let given = self.writer.amend(node, |n| {
                let none = networks(n).is_empty();
                let spec = n.spec.get_or_insert_default();
                spec.pod_cidr = text.first().cloned();
                spec.pod_cidrs = Some(text.clone());
                none
            });
            match given.await {
                Ok(n) => written = written.max(version_of(&n)),
                Err(e) if e.has_code(404) || e.is_gone() => {}
                Err(e) => return Err(e),
            }
            lock(&self.offered).remove(&uid);
            taken.extend(parts);
        }
        self.nodes.observed(written).await;
        Ok(if short {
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
    fn a_free_part_overlaps_no_other() {
        let net = |t: &str| t.parse::<IpNet>().unwrap();
        let taken = [
            net("10.42.0.0/24"),
            net("10.42.1.0/25"),
            net("10.42.3.0/24"),
        ]
        .into();
        assert_eq!(
            free(net("10.42.0.0/16"), 24, &taken),
            Some(net("10.42.2.0/24"))
        );
        assert_eq!(free(net("10.42.0.0/23"), 24, &taken), None);
        assert_eq!(free(net("fd00::/48"), 64, &taken), Some(net("fd00::/64")));
    }
}
