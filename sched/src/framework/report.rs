//! The message for an unschedulable pod, in kube-scheduler's wording.
//!
//! Source: `pkg/scheduler/framework/types.go`.

use super::{Framework, preemption::lower_priority_pods};
use crate::{
    FilterPlugin, NodeSet, PodInfo, Reason, Rejection, Resolution, Snapshot, SnapshotVersion,
    pod_claims,
};

const PLUGIN: &str = "DefaultPreemption";
const PREEMPTION_NOT_HELPFUL: Reason =
    Reason::fixed("Preemption is not helpful for scheduling", Resolution::None);
const NO_VICTIMS: Reason = Reason::fixed(
    "No preemption victims found for incoming pod",
    Resolution::None,
);

/// The last preemption dry run over all nodes. Replicas of a workload arrive consecutively and get
/// the same message.
#[derive(Debug)]
pub(super) struct CachedDryRun {
    /// The pod, with its name and UID cleared.
    pod: PodInfo,
    resolvable: NodeSet,
    version: SnapshotVersion,
    text: String,
}

impl Framework {
    /// Returns the rejection message, followed by the messages of the PostFilter plugins.
    pub(super) fn report(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        let allocates = self.filters.iter().any(|f| f.name() == pod_claims::NAME);
        let claims = allocates.then(|| match pod_claims::blocking_claim(pod, why, cluster) {
            Some(_) => "deallocation of ResourceClaim completed",
            None if !pod_claims::uses_devices(pod, cluster.devices())
                || why.pod_reason().is_some() =>
            {
                "no new claims to deallocate"
            }
            None => "still not schedulable",
        });
        let preemption = self.preemption_message(pod, cluster, why);
        let after: Vec<_> = claims.into_iter().chain(preemption.as_deref()).collect();
        if why.nodes() == 0 || after.is_empty() {
            why.to_string()
        } else {
            format!("{why} {}", after.join(", "))
        }
    }

    /// Returns the reason that preemption does not help `pod`, or `None` if preemption is disabled.
    fn preemption_message(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Option<String> {
        self.candidate_limits?;
        let mut resolvable = why.resolvable_nodes();
        resolvable.intersect(cluster.nodes());
        if pod.patient {
            return Some("preemption: not eligible due to preemptionPolicy=Never.".into());
        }
        if why.awaits_victims(pod, cluster) {
            return Some(
                "preemption: not eligible due to a terminating pod on the nominated node.".into(),
            );
        }
        let template = PodInfo {
            uid: Default::default(),
            name: Default::default(),
            ..pod.clone()
        };
        let same = |last: &&CachedDryRun| {
            last.version == cluster.version()
                && last.pod == template
                && last.resolvable == resolvable
        };
        let known = self.last_dry_run.as_ref().filter(same);
        let text = match known {
            Some(last) => return Some(last.text.clone()),
            None => format!("preemption: {}", self.dry_run(pod, cluster, &resolvable)),
        };
        let last_dry_run = CachedDryRun {
            pod: template,
            resolvable,
            version: cluster.version(),
            text,
        };
        Some(self.last_dry_run.insert(last_dry_run).text.clone())
    }

    /// Returns the reasons for which each node rejects `pod` even after all lower-priority pods are
    /// removed.
    fn dry_run(&mut self, pod: &PodInfo, cluster: &Snapshot, resolvable: &NodeSet) -> Rejection {
        let mut rejection = Rejection::of(cluster.nodes().len());
        let mut unresolvable = cluster.nodes().clone();
        unresolvable.subtract(resolvable);
        rejection.refuse(PLUGIN, &PREEMPTION_NOT_HELPFUL, &unresolvable);
        let mut without_victims = NodeSet::default();
        let mut trial_fork = None;
        for node in resolvable.iter() {
            let lower_priority_pods = lower_priority_pods(pod, node, cluster);
            if lower_priority_pods.is_empty() {
                without_victims.insert(node);
                continue;
            }
            let trial_fork = trial_fork.get_or_insert_with(|| cluster.fork());
            trial_fork.follow(cluster);
            for victim in lower_priority_pods {
                trial_fork.remove_pod(&victim.uid, node);
            }
            let mut node_rejection = Rejection::default();
            let fits = self.filter_nodes(
                pod,
                trial_fork,
                &NodeSet::from_iter([node]),
                &mut node_rejection,
            );
            without_victims.union(&fits);
            node_rejection.forget(&unresolvable);
            rejection.extend(&node_rejection);
        }
        rejection.refuse(PLUGIN, &NO_VICTIMS, &without_victims);
        rejection
    }
}
