//! Implements [`Scheduler::explain`](crate::Scheduler::explain) for the framework.

use super::{Framework, prepare, run};
use crate::{
    Explanation, NodeId, NodeSet, PodInfo, Rejection, Remedy, Resolution, Snapshot, Verdict,
};
use std::{collections::BTreeMap, sync::Arc};

impl Framework {
    /// Returns the verdict of each node, with remedies for the rejected ones.
    pub(super) fn explain_nodes(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let own = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let own = own.filter(|node| {
            let one = NodeSet::from_iter([*node]);
            !self
                .filter_nodes(pod, cluster, &one, &mut Rejection::default())
                .is_empty()
        });
        let mut contested = BTreeMap::new();
        let contested_nodes = cluster.contested(pod, cluster.nodes());
        for node in contested_nodes.iter() {
            let mut why = Rejection::of(1);
            self.filter_nodes(pod, cluster, &NodeSet::from_iter([node]), &mut why);
            let mut others = cluster.nodes().clone();
            others.remove(node);
            why.forget(&others);
            contested.insert(node, rejection_verdict(&why));
        }
        let mut why = Rejection::of(cluster.nodes().len());
        let Some((inside, active)) = prepare(&mut self.filters, pod, cluster, &mut why) else {
            let reason = why.pod_reason().map(|(p, text)| (p, text.to_owned()));
            return Explanation {
                pod: reason,
                nodes: vec![],
            };
        };
        let outside = rejection_verdict(&why);
        let mut verdicts = vec![];
        let mut feasible = vec![];
        let to_explain = cluster
            .nodes()
            .iter()
            .filter(|n| own.is_none_or(|own| own == *n));
        for node in to_explain {
            if !inside.contains(node) {
                verdicts.extend(outside.clone().map(|v| (node, v)));
                continue;
            }
            let refused = contested.remove(&node).unwrap_or_else(|| {
                let mut one = NodeSet::from_iter([node]);
                let mut why = Rejection::of(1);
                run(&mut self.filters, &active, pod, cluster, &mut one, &mut why);
                rejection_verdict(&why)
            });
            match refused {
                Some(verdict) => verdicts.push((node, verdict)),
                None => feasible.push((node, vec![])),
            }
        }
        self.ids.clear();
        self.ids.extend(feasible.iter().map(|(n, _)| *n));
        self.score_nodes(pod, cluster, |name, node_scores, weight| {
            for ((_, plugin_scores), p) in feasible.iter_mut().zip(node_scores) {
                plugin_scores.push((name, p * weight));
            }
        });
        for (node, verdict) in &mut verdicts {
            let contested = contested_nodes.contains(*node);
            self.add_remedies(pod, *node, cluster, &active, contested, verdict);
        }
        verdicts.extend(feasible.into_iter().map(|(n, s)| (n, Verdict::Fits(s))));
        verdicts.sort_by_key(|(n, _)| *n);
        Explanation::new(verdicts)
    }

    /// Adds remedies to a rejection verdict.
    fn add_remedies(
        &mut self,
        pod: &PodInfo,
        node: NodeId,
        cluster: &Snapshot,
        active: &[bool],
        contested: bool,
        verdict: &mut Verdict,
    ) {
        let Verdict::Refused {
            plugin,
            cure,
            remedies,
            ..
        } = verdict
        else {
            return;
        };
        let own = self.filters.iter().find(|f| f.name() == *plugin);
        remedies.extend(own.into_iter().flat_map(|f| f.remedies(pod, cluster, node)));
        if *cure == Resolution::Preemption
            && let Some(candidate) =
                self.select_victims_on_node(pod, node, cluster, active, contested)
        {
            remedies.push(Remedy::End(candidate.victims));
        }
    }
}

/// Converts the rejection of one node, or of nodes rejected for the same reasons, to a verdict.
fn rejection_verdict(why: &Rejection) -> Option<Verdict> {
    let plugin = why.plugins().next()?;
    Some(Verdict::Refused {
        plugin,
        reasons: why
            .reasons()
            .map(|(_, reason, _)| reason.text.clone())
            .collect(),
        cure: if why.resolvable_nodes().is_empty() {
            Resolution::None
        } else {
            Resolution::Preemption
        },
        remedies: vec![],
    })
}
