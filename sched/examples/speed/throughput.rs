//! Measures the steady-state throughput of one workload.

use crate::{
    NODES, micros, now,
    workloads::{NODE_MILLICORES, Workload},
};
use luthier_sched::{Decision, Framework, NodeId, PodInfo, PodUid, Scheduler, Snapshot, plugins};
use std::{collections::VecDeque, sync::Arc};

/// The result of one run.
pub(crate) struct Throughput {
    /// Pods per second, including the decision and the update of the snapshot.
    pub(crate) rate: f64,
    /// The latency of a decision in microseconds, per pod for gangs.
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// A hash of the chosen nodes. A pure optimization must not change it.
    pub(crate) digest: u32,
}

/// A cluster in which pods are continuously scheduled and removed.
struct Bench {
    cluster: Snapshot,
    scheduler: Framework,
    running: VecDeque<(PodUid, NodeId)>,
    preemptions: VecDeque<Preemption>,
    times: Vec<f64>,
    digest: u32,
}

/// A preemptor that is waiting for its victims to terminate.
struct Preemption {
    pod: Arc<PodInfo>,
    node: NodeId,
    victims: Vec<PodUid>,
    /// The index of the pod after which the victims have terminated.
    due: usize,
}

pub(crate) fn measure(workload: &Workload, nodes: usize) -> Throughput {
    let initial = workload.initial * nodes / NODES;
    let running = workload.running * nodes.min(NODES) / NODES;
    // Measure fewer pods in a smaller cluster, which has less capacity, and in a larger one, which
    // is slower.
    let measured = workload.measured * nodes.min(NODES) / nodes.max(NODES);
    let mut bench = Bench::new(workload, nodes, initial);
    let mut spent = 0.0;
    let mut count = 0;
    for n in (initial..initial + running + measured).step_by(workload.gang) {
        (workload.event)(&mut bench.cluster, n);
        let pods = (n..n + workload.gang).map(workload.pod);
        let pods: Vec<_> = pods.map(Arc::new).collect();
        bench.remove_all_but(running);
        let start = now();
        bench.schedule(&pods, n + workload.termination_delay);
        bench.finish_preemption(n);
        if n < initial + running {
            bench.times.clear();
        } else {
            spent += micros(start);
            count += pods.len();
        }
    }
    bench.times.sort_unstable_by(f64::total_cmp);
    let percentile = |p: usize| bench.times[bench.times.len() * p / 100];
    Throughput {
        rate: count as f64 / spent * 1e6,
        p50: percentile(50),
        p99: percentile(99),
        digest: bench.digest,
    }
}

impl Bench {
    fn new(workload: &Workload, nodes: usize, pods: usize) -> Self {
        let mut cluster = Snapshot::default();
        for n in 0..nodes {
            cluster.set_node((workload.node)(n));
        }
        let pod = workload.initial_pod.unwrap_or(workload.pod);
        for n in 0..pods {
            (workload.event)(&mut cluster, n);
            cluster.place(&Arc::new(pod(n)), NodeId((n % nodes) as u32));
        }
        Self {
            cluster,
            scheduler: plugins::kubernetes()
                .with_percentage_of_nodes_to_score(workload.percentage_of_nodes_to_score),
            running: VecDeque::new(),
            preemptions: VecDeque::new(),
            times: Vec::with_capacity(2 * workload.measured),
            digest: 0,
        }
    }

    fn remove_all_but(&mut self, newest: usize) {
        let old = self.running.len().saturating_sub(newest);
        for (pod, node) in self.running.drain(..old) {
            self.scheduler.release(&pod, node, &mut self.cluster);
        }
    }

    fn schedule(&mut self, pods: &[Arc<PodInfo>], due: usize) {
        let start = now();
        let decision = self.scheduler.schedule(pods, &self.cluster);
        self.times.push(micros(start) / pods.len() as f64);
        match decision {
            Decision::Bind(node) => self.reserve(pods, &[node]),
            Decision::Group(nodes) => self.reserve(pods, &nodes),
            Decision::Preempt { node, victims, .. } => {
                assert!(
                    pods[0].nominated.is_none(),
                    "a nominated pod had to preempt again"
                );
                let pod = Arc::new((*pods[0]).clone().with_nominated(self.cluster.name(node)));
                self.cluster.nominate(&pod, Some(node));
                self.preemptions.push_back(Preemption {
                    pod,
                    node,
                    victims,
                    due,
                });
            }
            rejection => assert!(pods[0].requests.cpu > NODE_MILLICORES, "{rejection:?}"),
        }
    }

    fn reserve(&mut self, pods: &[Arc<PodInfo>], nodes: &[NodeId]) {
        for (pod, node) in pods.iter().zip(nodes) {
            self.scheduler.reserve(pod, *node, &mut self.cluster);
            self.digest = self.digest.wrapping_mul(31).wrapping_add(node.0);
            // Never remove a preemptor, or the next one would fit without preempting.
            if pod.nominated.is_none() {
                self.running.push_back((pod.uid.clone(), *node));
            }
        }
    }

    /// Removes the victims that are due, and schedules their preemptor again.
    fn finish_preemption(&mut self, n: usize) {
        if let Some(done) = self.preemptions.pop_front_if(|p| p.due <= n) {
            for victim in &done.victims {
                self.scheduler.release(victim, done.node, &mut self.cluster);
            }
            self.schedule(std::slice::from_ref(&done.pod), n);
            self.cluster.nominate(&done.pod, None);
        }
    }
}
