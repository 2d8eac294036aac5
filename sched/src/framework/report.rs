//! What a pod that must wait is told, as kube-scheduler words it.

use super::{Framework, preemption::lower};
use crate::{
    FilterPlugin, NodeSet, PodInfo, Reason, Rejection, Resolution, Snapshot, SnapshotVersion,
    plugins::DynamicResources,
};

const PLUGIN: &str = "DefaultPreemption";
const NOT_HELPFUL: Reason =
    Reason::fixed("Preemption is not helpful for scheduling", Resolution::None);
const NO_VICTIMS: Reason = Reason::fixed(
    "No preemption victims found for incoming pod",
    Resolution::None,
);

/// The last dry run over all nodes. The replicas of a workload come one after the other, and are told the same.
#[derive(Debug)]
pub(super) struct Reported {
    /// Without name and uid.
    pod: PodInfo,
    possible: NodeSet,
    at: SnapshotVersion,
    text: String,
}

impl Framework {
    /// The refusal, and what the plugins of PostFilter could not do about it.
    pub(super) fn report(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        let allocates = self
            .filters
            .iter()
            .any(|f| f.name() == DynamicResources.name());
        let claims = allocates.then(
            || match DynamicResources::blocking_claim(pod, why, cluster) {
                Some(_) => "deallocation of ResourceClaim completed",
                None if pod.device_claims.is_empty() || why.pod_reason().is_some() => {
                    "no new claims to deallocate"
                }
                None => "still not schedulable",
            },
        );
        let preemption = self.why_no_room(pod, cluster, why);
        let after: Vec<_> = claims.into_iter().chain(preemption.as_deref()).collect();
        match why.nodes() == 0 || after.is_empty() {
            true => why.to_string(),
            false => format!("{why} {}", after.join(", ")),
        }
    }

    /// Why preemption does not help `pod`, which was refused with `why`. `None` where preemption is off.
    fn why_no_room(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Option<String> {
        self.tried?;
        let mut possible = why.resolvable_nodes();
        possible.intersect(cluster.nodes());
        if pod.patient {
            return Some("preemption: not eligible due to preemptionPolicy=Never.".into());
        }
        if why.awaits_victims(pod, cluster) {
            return Some(
                "preemption: not eligible due to a terminating pod on the nominated node.".into(),
            );
        }
        let like = PodInfo {
            uid: Default::default(),
            name: Default::default(),
            ..pod.clone()
        };
        let same = |last: &&Reported| {
            last.at == cluster.version() && last.pod == like && last.possible == possible
        };
        let known = self.reported.as_ref().filter(same);
        let text = match known {
            Some(last) => return Some(last.text.clone()),
            None => format!("preemption: {}", self.dry_run(pod, cluster, &possible)),
        };
        let reported = Reported {
            pod: like,
            possible,
            at: cluster.version(),
            text,
        };
        Some(self.reported.insert(reported).text.clone())
    }

    /// What still keeps `pod` from each node once all pods of lower priority have left it.
    fn dry_run(&mut self, pod: &PodInfo, cluster: &Snapshot, possible: &NodeSet) -> Rejection {
        let mut left = Rejection::of(cluster.nodes().len());
        let mut hopeless = cluster.nodes().clone();
        hopeless.subtract(possible);
        left.refuse(PLUGIN, &NOT_HELPFUL, &hopeless);
        let mut without_victims = NodeSet::default();
        let mut trial = None;
        for node in possible.iter() {
            let lower = lower(pod, node, cluster);
            if lower.is_empty() {
                without_victims.insert(node);
                continue;
            }
            let trial = trial.get_or_insert_with(|| cluster.fork());
            trial.follow(cluster);
            for victim in lower {
                trial.remove_pod(&victim.uid, node);
            }
            let mut here = Rejection::default();
            let fits = self.among(pod, trial, &NodeSet::from_iter([node]), &mut here);
            without_victims.union(&fits);
            here.forget(&hopeless);
            left.extend(&here);
        }
        left.refuse(PLUGIN, &NO_VICTIMS, &without_victims);
        left
    }
}
