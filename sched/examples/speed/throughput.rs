//! One workload in steady state.

use crate::{
    NODES, micros, now,
    workloads::{NODE_CPU, Workload},
};
use luthier_sched::{Decision, Framework, NodeId, PodInfo, PodUid, Scheduler, Snapshot, plugins};
use std::{collections::VecDeque, sync::Arc};

/// What a run came to.
pub(crate) struct Throughput {
    /// Pods a second: deciding, and writing the decision to the snapshot.
    pub(crate) rate: f64,
    /// Microseconds a decision, per pod for gangs.
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// Of the nodes that were chosen. A change that only makes the scheduler faster leaves it as it is.
    pub(crate) digest: u32,
}

/// A cluster that pods come to and leave.
struct Bench {
    cluster: Snapshot,
    scheduler: Framework,
    running: VecDeque<(PodUid, NodeId)>,
    preemptions: VecDeque<Preemption>,
    times: Vec<f64>,
    digest: u32,
}

/// A pod that waits for its victims to end.
struct Preemption {
    pod: Arc<PodInfo>,
    node: NodeId,
    victims: Vec<PodUid>,
    /// The number of the pod after which they have.
    due: usize,
}

pub(crate) fn measure(workload: &Workload, nodes: usize) -> Throughput {
    let initial = workload.initial * nodes / NODES;
    let running = workload.running * nodes.min(NODES) / NODES;
    // A smaller cluster has less room, a larger one takes longer
    let measured = workload.measured * nodes.min(NODES) / nodes.max(NODES);
    let mut bench = Bench::new(workload, nodes, initial);
    let (mut spent, mut count) = (0.0, 0);
    for n in (initial..initial + running + measured).step_by(workload.gang) {
        (workload.event)(&mut bench.cluster, n);
        let pods = (n..n + workload.gang).map(workload.pod);
        let pods: Vec<_> = pods.map(Arc::new).collect();
        bench.end_all_but(running);
        let begun = now();
        bench.schedule(&pods, n + workload.grace);
        bench.finish_preemption(n);
        if n < initial + running {
            bench.times.clear();
        } else {
            spent += micros(begun);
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
            scheduler: plugins::kubernetes().with_percentage_of_nodes_to_score(workload.sample),
            running: VecDeque::new(),
            preemptions: VecDeque::new(),
            times: Vec::with_capacity(2 * workload.measured),
            digest: 0,
        }
    }

    fn end_all_but(&mut self, newest: usize) {
        let old = self.running.len().saturating_sub(newest);
        for (pod, node) in self.running.drain(..old) {
            self.scheduler.release(&pod, node, &mut self.cluster);
        }
    }

    fn schedule(&mut self, pods: &[Arc<PodInfo>], due: usize) {
        let begun = now();
        let decision = self.scheduler.schedule(pods, &self.cluster);
        self.times.push(micros(begun) / pods.len() as f64);
        match decision {
            Decision::Bind(node) => self.reserve(pods, &[node]),
            Decision::Group(nodes) => self.reserve(pods, &nodes),
            Decision::Preempt { node, victims, .. } => {
                assert!(pods[0].nominated.is_none(), "its room was taken");
                let pod = Arc::new((*pods[0]).clone().with_nominated(self.cluster.name(node)));
                self.cluster.nominate(&pod, Some(node));
                self.preemptions.push_back(Preemption {
                    pod,
                    node,
                    victims,
                    due,
                });
            }
            refusal => assert!(pods[0].requests.cpu > NODE_CPU, "{refusal:?}"),
        }
    }

    fn reserve(&mut self, pods: &[Arc<PodInfo>], nodes: &[NodeId]) {
        for (pod, node) in pods.iter().zip(nodes) {
            self.scheduler.reserve(pod, *node, &mut self.cluster);
            self.digest = self.digest.wrapping_mul(31).wrapping_add(node.0);
            // A preemptor stays, or the next would find room without preempting
            if pod.nominated.is_none() {
                self.running.push_back((pod.uid.clone(), *node));
            }
        }
    }

    /// Ends the victims whose time has come, and schedules their preemptor again.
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
