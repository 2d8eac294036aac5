//! The workloads of a run, computed from its size. Every run of one size has the same plan.

use crate::Outcome;
use luthier::env::Rng;
use std::collections::BTreeMap;

/// The start of the name of each namespace that holds workloads.
pub(super) const NAMESPACE_PREFIX: &str = "load-";

const NODES_PER_NAMESPACE: usize = 100;
const SMALL_GROUP_PODS: usize = 5;
const MEDIUM_GROUP_PODS: usize = 30;
const BIG_GROUP_PODS: usize = 250;
/// One in this many workloads of a kind and size is rolled.
const WORKLOADS_PER_ROLL: usize = 10;

/// The size of the load, and the distribution of its pods.
pub(super) struct Shape {
    pub(super) nodes: usize,
    pub(super) pods_per_node: usize,
    pub(super) namespaces: Option<usize>,
    pub(super) service_endpoints: usize,
    pub(super) jobs: usize,
}

impl Shape {
    /// Returns the same shape on fewer nodes, with the large Service and the Jobs in proportion.
    pub(super) fn reduced_to(&self, nodes: usize) -> Self {
        Self {
            nodes,
            service_endpoints: self.service_endpoints * nodes / self.nodes,
            jobs: self.jobs * nodes / self.nodes,
            ..*self
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::Job,
    ];

    /// Returns the path of the kind's group and version.
    pub(super) fn api(self) -> &'static str {
        match self {
            Self::Job => "/apis/batch/v1",
            Self::Deployment | Self::StatefulSet | Self::DaemonSet => "/apis/apps/v1",
        }
    }

    pub(super) fn resource(self) -> &'static str {
        match self {
            Self::Deployment => "deployments",
            Self::StatefulSet => "statefulsets",
            Self::DaemonSet => "daemonsets",
            Self::Job => "jobs",
        }
    }
}

/// A controller of pods, with the objects that belong to it.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    /// Unique in the cluster. Its Service, ConfigMap and Secret have the same name.
    pub(super) name: String,
    pub(super) replicas: usize,
    /// The number of pods after the phase `scale`.
    pub(super) scaled_replicas: usize,
    pub(super) has_service: bool,
    pub(super) is_rolled: bool,
}

impl Workload {
    /// Returns the path of the collection that holds it.
    pub(super) fn collection(&self) -> String {
        let api = self.kind.api();
        let resource = self.kind.resource();
        format!("{api}/namespaces/{}/{resource}", self.namespace)
    }

    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) namespaces: Vec<String>,
    pub(super) workloads: Vec<Workload>,
}

impl Plan {
    pub(super) fn new(shape: &Shape) -> Outcome<Self> {
        let pods = shape.nodes * shape.pods_per_node;
        let special = shape.service_endpoints.saturating_add(shape.jobs);
        let Some(mixed) = pods.checked_sub(special) else {
            let fault = format!("--service-endpoints and --jobs take {special} of {pods} pods");
            return Err(format!("{fault}; raise --nodes or --pods-per-node").into());
        };
        let default_count = shape.nodes.div_ceil(NODES_PER_NAMESPACE);
        let count = shape.namespaces.unwrap_or(default_count);
        let namespaces = Vec::from_iter((0..count).map(|n| format!("{NAMESPACE_PREFIX}{n}")));

        let mut builder = Builder {
            rng: Rng::new(1),
            counts: BTreeMap::new(),
            workloads: Vec::new(),
        };
        builder.add(Kind::DaemonSet, &namespaces[0], shape.nodes);
        if shape.service_endpoints > 0 {
            // The first Deployment of a size has a Service.
            builder.add(Kind::Deployment, &namespaces[0], shape.service_endpoints);
        }
        for _ in 0..shape.jobs {
            builder.add(Kind::Job, &namespaces[0], 1);
        }
        for (index, namespace) in namespaces.iter().enumerate() {
            builder.fill(
                namespace,
                mixed / count + usize::from(index < mixed % count),
            );
        }

        Ok(Self {
            nodes: shape.nodes,
            namespaces,
            workloads: builder.workloads,
        })
    }

    /// Returns the number of pods, with those of Jobs and of the DaemonSet.
    pub(super) fn pods(&self) -> usize {
        self.pods_of(|_| true)
    }

    pub(super) fn pods_of(&self, is_counted: impl Fn(&Workload) -> bool) -> usize {
        let counted = self.workloads.iter().filter(|w| is_counted(w));
        counted.map(|workload| workload.replicas).sum()
    }
}

struct Builder {
    rng: Rng,
    /// The number of workloads so far of each kind and size.
    counts: BTreeMap<(Kind, usize), usize>,
    workloads: Vec<Workload>,
}

impl Builder {
    /// Adds workloads with exactly `pods` pods to a namespace.
    fn fill(&mut self, namespace: &str, pods: usize) {
        let big = pods / 4 / BIG_GROUP_PODS;
        let medium = pods / 4 / MEDIUM_GROUP_PODS;
        let rest = pods - big * BIG_GROUP_PODS - medium * MEDIUM_GROUP_PODS;

        for _ in 0..big {
            self.add(Kind::Deployment, namespace, BIG_GROUP_PODS);
        }
        let small = rest / SMALL_GROUP_PODS;
        for (groups, size) in [(medium, MEDIUM_GROUP_PODS), (small, SMALL_GROUP_PODS)] {
            for index in 0..groups {
                let kind = match index {
                    1 => Kind::StatefulSet,
                    2 => Kind::Job,
                    _ => Kind::Deployment,
                };
                self.add(kind, namespace, size);
            }
        }
        let remainder = rest % SMALL_GROUP_PODS;
        if remainder > 0 {
            self.add(Kind::Deployment, namespace, remainder);
        }
    }

    fn add(&mut self, kind: Kind, namespace: &str, replicas: usize) {
        let count = self.counts.entry((kind, replicas)).or_default();
        let ordinal = *count;
        *count += 1;

        let scaled_replicas = match kind {
            Kind::Deployment | Kind::StatefulSet => {
                let most_change = replicas / 2;
                replicas - most_change + self.rng.below(2 * most_change as u64 + 1) as usize
            }
            Kind::DaemonSet | Kind::Job => replicas,
        };
        let has_service = match kind {
            Kind::Deployment => ordinal.is_multiple_of(2),
            Kind::StatefulSet => true,
            Kind::DaemonSet | Kind::Job => false,
        };
        self.workloads.push(Workload {
            kind,
            namespace: namespace.to_owned(),
            name: format!("{kind:?}-{replicas}-{ordinal}").to_lowercase(),
            replicas,
            scaled_replicas,
            has_service,
            is_rolled: kind != Kind::Job && ordinal.is_multiple_of(WORKLOADS_PER_ROLL),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn shape(nodes: usize) -> Shape {
        Shape {
            nodes,
            pods_per_node: 30,
            namespaces: None,
            service_endpoints: 0,
            jobs: 0,
        }
    }

    fn count(plan: &Plan, kind: Kind, replicas: usize) -> usize {
        let all = plan.workloads.iter();
        all.filter(|w| w.kind == kind && w.replicas == replicas)
            .count()
    }

    #[test]
    fn plan_of_any_size_has_exactly_its_pods_under_unique_names() {
        for nodes in [1, 7, 50, 100, 101, 333, 5000] {
            let plan = Plan::new(&shape(nodes)).unwrap();
            assert_eq!(plan.pods(), nodes * 31);
            let names = BTreeSet::from_iter(plan.workloads.iter().map(|w| &w.name));
            assert_eq!(names.len(), plan.workloads.len());
            for workload in &plan.workloads {
                let change = workload.scaled_replicas.abs_diff(workload.replicas);
                assert!(change <= workload.replicas / 2, "{workload:?}");
            }
        }
    }

    #[test]
    fn namespace_of_100_nodes_has_a_quarter_of_its_pods_in_big_and_in_medium_groups() {
        let plan = Plan::new(&shape(100)).unwrap();
        let deployments = [250, 30, 5].map(|size| count(&plan, Kind::Deployment, size));
        assert_eq!(deployments, [3, 23, 298]);
        for kind in [Kind::StatefulSet, Kind::Job] {
            assert_eq!([30, 5].map(|size| count(&plan, kind, size)), [1, 1]);
        }
    }

    #[test]
    fn large_service_and_jobs_take_their_pods_from_the_total() {
        let mut shape = Shape {
            namespaces: Some(1),
            service_endpoints: 5000,
            jobs: 5000,
            ..shape(500)
        };
        let plan = Plan::new(&shape).unwrap();
        assert_eq!(plan.namespaces, ["load-0"]);
        assert_eq!(plan.pods(), 15_500);
        assert_eq!(count(&plan, Kind::Job, 1), 5000);
        assert_eq!(plan.pods_of(|w| w.has_service && w.replicas > 250), 5000);

        let reduced = Plan::new(&shape.reduced_to(50)).unwrap();
        assert_eq!(reduced.pods(), 1550);
        assert_eq!(count(&reduced, Kind::Job, 1), 500);
        assert_eq!(count(&reduced, Kind::Deployment, 500), 1);

        shape.nodes = 100;
        let error = Plan::new(&shape).unwrap_err().to_string();
        assert!(error.contains("take 10000 of 3000 pods"), "{error}");
    }
}
