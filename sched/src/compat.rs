//! Deprecated aliases that keep the former names of renamed items compiling.

use crate::{
    AffinityTerm, Claim, ClaimRef, DisruptionBudget, Framework, NodeId, NodeSet, PodInfo, PodUid,
    PreemptionCandidate, Queue, QueueState, Rejection, Snapshot, SnapshotVersion, SpreadConstraint,
    Storage, StorageCapacity, StorageClass, Volume, WeightedAffinityTerm,
};
use luthier_env::Mono;
use std::sync::Arc;

#[deprecated(since = "0.1.0", note = "renamed to `PreemptionCandidate`")]
#[doc(hidden)]
pub type Room = crate::PreemptionCandidate;
#[deprecated(since = "0.1.0", note = "renamed to `QueueState`")]
#[doc(hidden)]
pub use crate::QueueState as Standing;
#[deprecated(since = "0.1.0", note = "renamed to `Resolution`")]
#[doc(hidden)]
pub use crate::Resolution as Cure;
#[deprecated(since = "0.1.0", note = "renamed to `DisruptionBudget`")]
#[doc(hidden)]
pub type Budget = crate::DisruptionBudget;
#[deprecated(since = "0.1.0", note = "renamed to `StorageCapacity`")]
#[doc(hidden)]
pub type Pool = crate::StorageCapacity;
#[deprecated(since = "0.1.0", note = "renamed to `AccessMode`")]
#[doc(hidden)]
pub use crate::AccessMode as Access;
#[deprecated(since = "0.1.0", note = "renamed to `TaintEffect`")]
#[doc(hidden)]
pub use crate::TaintEffect as Effect;
#[deprecated(since = "0.1.0", note = "renamed to `SpreadConstraint`")]
#[doc(hidden)]
pub type Spread = crate::SpreadConstraint;
#[deprecated(since = "0.1.0", note = "renamed to `AffinityTerm`")]
#[doc(hidden)]
pub type PodTerm = crate::AffinityTerm;
#[deprecated(since = "0.1.0", note = "renamed to `WeightedAffinityTerm`")]
#[doc(hidden)]
pub type PreferredPods = crate::WeightedAffinityTerm;
#[deprecated(since = "0.1.0", note = "renamed to `PreferredNodeTerm`")]
#[doc(hidden)]
pub type PreferredNode = crate::PreferredNodeTerm;
#[deprecated(since = "0.1.0", note = "renamed to `ExtenderResponse`")]
#[doc(hidden)]
pub use crate::ExtenderResponse as Answer;
#[deprecated(since = "0.1.0", note = "renamed to `PreFilterResult`")]
#[doc(hidden)]
pub use crate::PreFilterResult as Prepared;
#[deprecated(since = "0.1.0", note = "renamed to `SnapshotVersion`")]
#[doc(hidden)]
pub type Stamp = crate::SnapshotVersion;
#[deprecated(since = "0.1.0", note = "renamed to `ResourceColumns`")]
#[doc(hidden)]
pub type Amounts = crate::ResourceColumns;
#[deprecated(since = "0.1.0", note = "renamed to `NodeLabelIndex`")]
#[doc(hidden)]
pub use crate::NodeLabelIndex as Labels;
#[deprecated(since = "0.1.0", note = "renamed to `SimulatedChange`")]
#[doc(hidden)]
pub use crate::SimulatedChange as Hypothesis;
#[deprecated(since = "0.1.0", note = "renamed to `PendingCounts`")]
#[doc(hidden)]
pub type Pending = crate::PendingCounts;
#[deprecated(since = "0.1.0", note = "renamed to `ClaimBinding`")]
#[doc(hidden)]
pub use crate::ClaimBinding as Provision;
#[deprecated(since = "0.1.0", note = "renamed to `PerNodeFilter`")]
#[doc(hidden)]
pub type Scalar<T> = crate::PerNodeFilter<T>;
#[deprecated(since = "0.1.0", note = "renamed to `PluginActivity`")]
#[doc(hidden)]
pub use crate::PluginActivity as Activity;

pub(crate) mod devices {
    #[deprecated(since = "0.1.0", note = "renamed to `DeviceCount`")]
    #[doc(hidden)]
    pub use crate::device_types::DeviceCount as Count;
    #[deprecated(since = "0.1.0", note = "renamed to `NodeSelection`")]
    #[doc(hidden)]
    pub use crate::device_types::NodeSelection as Reach;
}

pub(crate) mod plugins {
    #[deprecated(since = "0.1.0", note = "renamed to `ScoringStrategy`")]
    #[doc(hidden)]
    pub use crate::plugins::ScoringStrategy as Strategy;
}

#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing {
    #[deprecated(since = "0.1.0", note = "renamed to `TestCase`")]
    #[doc(hidden)]
    pub type Clause = crate::testing::TestCase;
    #[deprecated(since = "0.1.0", note = "renamed to `TestResult`")]
    #[doc(hidden)]
    pub type Outcome = crate::testing::TestResult;
    #[deprecated(since = "0.1.0", note = "renamed to `test_cases`")]
    #[doc(hidden)]
    pub fn clauses() -> &'static [crate::testing::TestCase] {
        crate::testing::test_cases()
    }
}

impl Framework {
    #[deprecated(since = "0.1.0", note = "renamed to `EXTENDER`")]
    #[doc(hidden)]
    pub const OUTSIDE: &'static str = Self::EXTENDER;

    #[deprecated(
        since = "0.1.0",
        note = "renamed to `with_percentage_of_nodes_to_score`"
    )]
    #[doc(hidden)]
    pub fn with_sample(self, percent: u32) -> Self {
        self.with_percentage_of_nodes_to_score(percent)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `without_caches`")]
    #[doc(hidden)]
    pub fn without_memory(self) -> Self {
        self.without_caches()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `num_nodes_to_score`")]
    #[doc(hidden)]
    pub fn rated_of(&self, nodes: usize) -> usize {
        self.num_nodes_to_score(nodes)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `select_candidate`")]
    #[doc(hidden)]
    pub fn make_room(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Option<PreemptionCandidate> {
        self.select_candidate(pod, cluster, why)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `preemption_candidates`")]
    #[doc(hidden)]
    pub fn rooms(
        &mut self,
        pod: &PodInfo,
        cluster: &Snapshot,
        why: &Rejection,
    ) -> Vec<PreemptionCandidate> {
        self.preemption_candidates(pod, cluster, why)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `best_candidates`")]
    #[doc(hidden)]
    pub fn best_rooms(rooms: &[PreemptionCandidate]) -> impl Iterator<Item = &PreemptionCandidate> {
        Self::best_candidates(rooms)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_extender`")]
    #[doc(hidden)]
    pub fn asking_for(self, concerns: impl Fn(&PodInfo) -> bool + Send + 'static) -> Self {
        self.with_extender(concerns)
    }
}

impl PodInfo {
    #[deprecated(since = "0.1.0", note = "renamed to `has_pod_affinity`")]
    #[doc(hidden)]
    pub fn is_choosy(&self) -> bool {
        self.has_pod_affinity()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `is_equivalent_to`")]
    #[doc(hidden)]
    pub fn asks_like(&self, other: &Self) -> bool {
        self.is_equivalent_to(other)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_affinity`")]
    #[doc(hidden)]
    pub fn with_near(self, term: AffinityTerm) -> Self {
        self.with_affinity(term)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_anti_affinity`")]
    #[doc(hidden)]
    pub fn with_apart(self, term: AffinityTerm) -> Self {
        self.with_anti_affinity(term)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_preferred_affinity`")]
    #[doc(hidden)]
    pub fn with_company(self, wish: WeightedAffinityTerm) -> Self {
        self.with_preferred_affinity(wish)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_terminating`")]
    #[doc(hidden)]
    pub fn with_ending(self, ending: bool) -> Self {
        self.with_terminating(ending)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_preempted`")]
    #[doc(hidden)]
    pub fn with_giving_way(self, giving_way: bool) -> Self {
        self.with_preempted(giving_way)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_never_preempt`")]
    #[doc(hidden)]
    pub fn with_patience(self, patient: bool) -> Self {
        self.with_never_preempt(patient)
    }
}

impl SpreadConstraint {
    #[deprecated(since = "0.1.0", note = "renamed to `with_min_domains`")]
    #[doc(hidden)]
    pub fn with_min_places(self, places: usize) -> Self {
        self.with_min_domains(places)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `with_node_inclusion`")]
    #[doc(hidden)]
    pub fn with_heed(self, selector: bool, taints: bool) -> Self {
        self.with_node_inclusion(selector, taints)
    }
}

impl DisruptionBudget {
    #[deprecated(since = "0.1.0", note = "renamed to `with_disrupted_pods`")]
    #[doc(hidden)]
    pub fn with_ending(self, names: impl IntoIterator<Item = Arc<str>>) -> Self {
        self.with_disrupted_pods(names)
    }
}

impl Snapshot {
    #[deprecated(since = "0.1.0", note = "renamed to `nodes_with_pod_affinity`")]
    #[doc(hidden)]
    pub fn choosy(&self) -> &NodeSet {
        self.nodes_with_pod_affinity()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `competing_nominees`")]
    #[doc(hidden)]
    pub fn rivals(&self, pod: &PodInfo, node: NodeId) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.competing_nominees(pod, node)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `version`")]
    #[doc(hidden)]
    pub fn stamp(&self) -> SnapshotVersion {
        self.version()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `set_storage_capacity`")]
    #[doc(hidden)]
    pub fn set_pool(&mut self, name: impl Into<Arc<str>>, pool: Option<StorageCapacity>) {
        self.set_storage_capacity(name, pool);
    }

    #[deprecated(since = "0.1.0", note = "renamed to `set_capacity_tracking`")]
    #[doc(hidden)]
    pub fn set_measured(&mut self, maker: impl Into<Arc<str>>, measured: bool) {
        self.set_capacity_tracking(maker, measured);
    }
}

impl SnapshotVersion {
    #[deprecated(since = "0.1.0", note = "renamed to `has_same_origin`")]
    #[doc(hidden)]
    pub fn is_kin(&self, other: &Self) -> bool {
        self.has_same_origin(other)
    }
}

impl Storage {
    #[deprecated(since = "0.1.0", note = "renamed to `capacities`")]
    #[doc(hidden)]
    pub fn pools(
        &self,
        class: &StorageClass,
    ) -> Option<impl Iterator<Item = &Arc<StorageCapacity>>> {
        self.capacities(class)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `prebound_volumes`")]
    #[doc(hidden)]
    pub fn given_to<'a>(&'a self, claim: &'a Claim) -> impl Iterator<Item = &'a Arc<Volume>> {
        self.prebound_volumes(claim)
    }

    #[deprecated(since = "0.1.0", note = "renamed to `selected_node`")]
    #[doc(hidden)]
    pub fn made_for<'a>(&'a self, claim: &'a Claim) -> Option<&'a Arc<str>> {
        self.selected_node(claim)
    }
}

impl Queue {
    #[deprecated(since = "0.1.0", note = "renamed to `flush_backoff`")]
    #[doc(hidden)]
    pub fn rested(&mut self, now: Mono) {
        self.flush_backoff(now);
    }

    #[deprecated(since = "0.1.0", note = "renamed to `flush_unschedulable`")]
    #[doc(hidden)]
    pub fn forgotten(&mut self, now: Mono) {
        self.flush_unschedulable(now);
    }

    #[deprecated(since = "0.1.0", note = "renamed to `next_backoff_expiry`")]
    #[doc(hidden)]
    pub fn next_rested(&self) -> Option<Mono> {
        self.next_backoff_expiry()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `state`")]
    #[doc(hidden)]
    pub fn standing(&self, pod: &PodUid) -> Option<(QueueState, &Rejection)> {
        self.state(pod)
    }
}

impl Rejection {
    #[deprecated(since = "0.1.0", note = "renamed to `resolvable_nodes`")]
    #[doc(hidden)]
    pub fn curable(&self) -> NodeSet {
        self.resolvable_nodes()
    }
}

impl ClaimRef {
    #[deprecated(since = "0.1.0", note = "renamed to `refers_to`")]
    #[doc(hidden)]
    pub fn means(&self, claim: &Claim) -> bool {
        self.refers_to(claim)
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use std::any::TypeId;

    fn assert_same<Old: 'static, New: 'static>() {
        assert_eq!(TypeId::of::<Old>(), TypeId::of::<New>());
    }

    #[test]
    fn old_paths_name_the_renamed_items() {
        assert_same::<crate::Room, crate::PreemptionCandidate>();
        assert_same::<crate::Cure, crate::Resolution>();
        assert_same::<crate::Standing, crate::QueueState>();
        assert_same::<crate::Budget, crate::DisruptionBudget>();
        assert_same::<crate::Pool, crate::StorageCapacity>();
        assert_same::<crate::Effect, crate::TaintEffect>();
        assert_same::<crate::Access, crate::AccessMode>();
        assert_same::<crate::Spread, crate::SpreadConstraint>();
        assert_same::<crate::PodTerm, crate::AffinityTerm>();
        assert_same::<crate::PreferredPods, crate::WeightedAffinityTerm>();
        assert_same::<crate::PreferredNode, crate::PreferredNodeTerm>();
        assert_same::<crate::Prepared, crate::PreFilterResult>();
        assert_same::<crate::Answer, crate::ExtenderResponse>();
        assert_same::<crate::Stamp, crate::SnapshotVersion>();
        assert_same::<crate::Amounts, crate::ResourceColumns>();
        assert_same::<crate::Labels, crate::NodeLabelIndex>();
        assert_same::<crate::Hypothesis, crate::SimulatedChange>();
        assert_same::<crate::Pending, crate::PendingCounts>();
        assert_same::<crate::Provision, crate::ClaimBinding>();
        assert_same::<crate::Scalar<()>, crate::PerNodeFilter<()>>();
        assert_same::<crate::Activity, crate::PluginActivity>();
        assert_same::<crate::devices::Reach, crate::device_types::NodeSelection>();
        assert_same::<crate::devices::Count, crate::device_types::DeviceCount>();
        assert_same::<crate::plugins::Strategy, crate::plugins::ScoringStrategy>();
        assert_same::<crate::testing::Clause, crate::testing::TestCase>();
        assert_same::<crate::testing::Outcome, crate::testing::TestResult>();
        assert_eq!(
            crate::testing::clauses().len(),
            crate::testing::test_cases().len()
        );
        assert_eq!(crate::Framework::OUTSIDE, crate::Framework::EXTENDER);
    }
}
