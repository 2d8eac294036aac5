//! Tests of the metrics of pods, containers and probes, on a simulated node in virtual time.

use crate::{
    node::stats::{cadvisor, metrics, probes, summary},
    test_node::TestNode,
};
use async_trait::async_trait;
use luthier_runtime::{
    CgroupStats, ContainerRuntime, InterfaceStats, PodAccounting, PodStats, Result, RuntimeWrapper,
    Simulated, Wrapped,
};
use serde_json::json;
use std::sync::Arc;

/// A runtime that has counters for the pod `a` alone, and whose daemon hangs if it is told to.
#[derive(Debug)]
struct Accounted {
    runtime: Simulated,
    hangs: bool,
}

#[async_trait]
impl RuntimeWrapper for Accounted {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.runtime
    }

    async fn accounting(&self) -> Result<Vec<PodAccounting>> {
        let cgroup = |path: &str| {
            let mut stats = CgroupStats::default();
            stats.path = path.to_owned();
            stats.cache_bytes = Some(4096);
            stats
        };
        let id = self.runtime.view("uid-a").await?.containers[0].id.clone();

        let mut pod = PodAccounting::default();
        pod.pod_uid = "uid-a".into();
        pod.total = Some(cgroup("/pods/a"));
        pod.containers.insert(id, cgroup("/pods/a/c"));
        pod.interfaces = InterfaceStats::parse_all("eth0: 900 9 0 0 0 0 0 0 400 4 0 0 0 0 0 0");
        Ok(vec![pod])
    }

    async fn stats(&self, pod_uid: Option<&str>) -> Result<Vec<PodStats>> {
        if self.hangs {
            std::future::pending::<()>().await;
        }
        self.runtime.stats(pod_uid).await
    }
}

async fn node_with_two_pods() -> TestNode {
    let node = TestNode::new(1, |runtime| runtime);
    for name in ["a", "b"] {
        let spec = json!({"containers": [{"name": "c", "image": "x"}]});
        node.add(json!({"metadata": {"name": name}, "spec": spec}));
    }
    node.after(2.0).await;
    node
}

/// Returns the values of the family's samples that have all of `labels`.
fn values(text: &str, family: &str, labels: &[&str]) -> Vec<f64> {
    let lines = text.lines().filter(|line| {
        let name = line.split(['{', ' ']).next();
        name == Some(family) && labels.iter().all(|label| line.contains(label))
    });
    let value = |line: &str| line.rsplit(' ').next().unwrap().parse().unwrap();
    lines.map(value).collect()
}

#[tokio::test(start_paused = true)]
async fn pods_and_containers_have_cadvisors_labels_also_without_a_cgroup() {
    let node = node_with_two_pods().await;
    let mut collector = node.agent.stats_collector();
    collector.runtime = Arc::new(Wrapped(Accounted {
        runtime: node.runtime.clone(),
        hangs: false,
    }));

    let text = cadvisor::render(&collector).await;
    let pod = [r#"{container="",id="/pods/a",image="",name="",namespace="ns",pod="a""#];
    let container = [r#"{container="c",id="/pods/a/c",image="x""#, r#"pod="a""#];
    assert_eq!(values(&text, "container_memory_cache", &pod), [4096.0]);
    assert_eq!(
        values(&text, "container_memory_cache", &container),
        [4096.0]
    );
    let received = "container_network_receive_bytes_total";
    assert_eq!(values(&text, received, &pod), [900.0]);
    assert_eq!(values(&text, received, &[r#"interface="eth0""#]), [900.0]);

    let other = [r#"{container="c",id="",image="x""#, r#"pod="b""#];
    assert_eq!(values(&text, "container_threads", &other), [1.0]);
    assert!(values(&text, "container_memory_cache", &other).is_empty());
    assert_eq!(values(&text, "machine_cpu_cores", &[]), [4.0]);
    assert_eq!(values(&text, "container_scrape_error", &[]), [0.0]);

    let summary = summary::get(&collector, false).await.unwrap();
    let network = &summary["pods"][0]["network"];
    assert_eq!(network["name"], "eth0");
    assert_eq!(network["interfaces"][0]["txBytes"], 400);
    assert!(summary["pods"][1]["network"].is_null());
}

#[tokio::test(start_paused = true)]
async fn hung_daemon_delays_a_scrape_briefly_and_leaves_the_cgroups_in_it() {
    let node = node_with_two_pods().await;
    let mut collector = node.agent.stats_collector();
    collector.runtime = Arc::new(Wrapped(Accounted {
        runtime: node.runtime.clone(),
        hangs: true,
    }));

    let begun = node.env.now();
    let text = cadvisor::render(&collector).await;
    assert_eq!((node.env.now() - begun).as_secs(), 2);
    assert_eq!(values(&text, "container_memory_cache", &[]).len(), 2);
    assert_eq!(values(&text, "container_scrape_error", &[]), [1.0]);
}

#[tokio::test(start_paused = true)]
async fn probe_runs_are_counted_by_result_and_vanish_with_their_pod() {
    let node = TestNode::new(1, |runtime| runtime);
    let probe = |code: &str| json!({"exec": {"command": ["exit", code]}, "periodSeconds": 10, "initialDelaySeconds": 5});
    let container = json!({
        "name": "c", "image": "x", "livenessProbe": probe("0"), "readinessProbe": probe("1")
    });
    node.add(json!({"metadata": {"name": "a"}, "spec": {"containers": [container]}}));
    node.after(40.0).await;

    let text = probes::render(&node.agent.pods);
    let runs = |labels: &[&str]| values(&text, "prober_probe_total", labels);
    assert_eq!(runs(&[r#"pod="a",pod_uid="uid-a""#]), [3.0, 3.0]);
    assert_eq!(runs(&[r#""Liveness",result="successful""#]), [3.0]);
    assert_eq!(runs(&[r#""Readiness",result="failed""#]), [3.0]);
    let timed = values(&text, "prober_probe_duration_seconds_count", &["Liveness"]);
    assert_eq!(timed, [3.0]);

    node.delete("a", 0);
    node.after(60.0).await;
    assert!(!probes::render(&node.agent.pods).contains(r#"pod="a""#));
}

#[tokio::test(start_paused = true)]
async fn start_of_a_pod_is_timed_once_also_across_a_restart_of_the_agent() {
    let mut node = node_with_two_pods().await;

    // The test node keeps its recorder across a restart, so a second observation would show.
    node.restart_agent();
    node.after(5.0).await;

    let text = metrics::kubelet(&node.agent.stats_collector()).await;
    let starts = values(&text, "kubelet_pod_start_duration_seconds_count", &[]);
    assert_eq!(starts, [2.0]);
    let syncs = values(
        &text,
        "kubelet_pod_worker_duration_seconds_count",
        &["sync"],
    );
    assert!(syncs[0] >= 2.0, "{text}");
}
