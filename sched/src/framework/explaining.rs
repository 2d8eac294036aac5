use super::{Framework, prepare, run};
use crate::{
    Explanation, NodeId, NodeSet, PodInfo, Rejection, Remedy, Resolution, Snapshot, Verdict,
};
use std::{collections::BTreeMap, sync::Arc};

impl Framework {
    /// What speaks for and against each node, with what would help.
    pub(super) fn speak(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let own = pod.nominated.as_ref().and_then(|name| cluster.node(name));
        let own = own.filter(|node| {
            let one = NodeSet::from_iter([*node]);
            !self
                .among(pod, cluster, &one, &mut Rejection::default())
                .is_empty()
        });
        let mut contested = BTreeMap::new();
        let promised = cluster.contested(pod, cluster.nodes());
        for node in promised.iter() {
            let mut why = Rejection::of(1);
            self.among(pod, cluster, &NodeSet::from_iter([node]), &mut why);
            let mut others = cluster.nodes().clone();
            others.remove(node);
            why.forget(&others);
            contested.insert(node, refusal(&why));
        }
        let mut why = Rejection::of(cluster.nodes().len());
        let Some((inside, active)) = prepare(&mut self.filters, pod, cluster, &mut why) else {
            let reason = why.pod_reason().map(|(p, text)| (p, text.to_owned()));
            return Explanation {
                pod: reason,
                nodes: vec![],
            };
        };
        let outside = refusal(&why);
        let mut verdicts = vec![];
        let mut fitting = vec![];
        let asked = cluster
            .nodes()
            .iter()
            .filter(|n| own.is_none_or(|own| own == *n));
        for node in asked {
            if !inside.contains(node) {
                verdicts.extend(outside.clone().map(|v| (node, v)));
                continue;
            }
            let refused = contested.remove(&node).unwrap_or_else(|| {
                let (mut one, mut why) = (NodeSet::from_iter([node]), Rejection::of(1));
                run(&mut self.filters, &active, pod, cluster, &mut one, &mut why);
                refusal(&why)
            });
            match refused {
                Some(verdict) => verdicts.push((node, verdict)),
                None => fitting.push((node, vec![])),
            }
        }
        self.ids.clear();
        self.ids.extend(fitting.iter().map(|(n, _)| *n));
        self.rate(pod, cluster, |name, points, weight| {
            for ((_, shares), p) in fitting.iter_mut().zip(points) {
                shares.push((name, p * weight));
            }
        });
        for (node, verdict) in &mut verdicts {
            let contested = promised.contains(*node);
            self.advise(pod, *node, cluster, &active, contested, verdict);
        }
        verdicts.extend(fitting.into_iter().map(|(n, s)| (n, Verdict::Fits(s))));
        verdicts.sort_by_key(|(n, _)| *n);
        Explanation::new(verdicts)
    }

    /// Adds to a refusal what would help.
    fn advise(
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
            && let Some(room) = self.room_on(pod, node, cluster, active, contested)
        {
            remedies.push(Remedy::End(room.victims));
        }
    }
}

/// A refusal that stands for a single node, or for nodes that are refused alike.
fn refusal(why: &Rejection) -> Option<Verdict> {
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
