//! Tests of the node as a whole: eviction, image collection, shutdown, runtime health and stats.

use crate::{Cluster, is_ready};
use async_trait::async_trait;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kube::Api;
use luthier_kubelet::{Kubelet, KubeletOptions, Machine};
use luthier_runtime::{
    Capabilities, ContainerRuntime, Error, ErrorKind, FsUsage, Image, ImageService, Program,
    PullRequest, Result, RuntimeStatus, RuntimeWrapper, Simulated, Wrapped,
};
use serde_json::{Value, json};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A runtime whose daemon can fail, and whose disk has room for ten images.
#[derive(Debug)]
struct Daemon {
    simulated: Simulated,
    capabilities: Capabilities,
    /// `Timeout` makes it hang.
    fault: Mutex<Option<ErrorKind>>,
}

impl Daemon {
    fn store(&self) -> &dyn ImageService {
        self.simulated.images().unwrap()
    }

    async fn add_images(&self, names: &str) {
        for name in names.split(' ') {
            self.pull(&PullRequest::new(name)).await.unwrap();
        }
    }

    async fn image_names(&self) -> String {
        Vec::from_iter(self.list().await.unwrap().into_iter().map(|i| i.id)).join(" ")
    }
}

#[async_trait]
impl RuntimeWrapper for Daemon {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.simulated
    }
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }
    fn images(&self) -> Option<&dyn ImageService> {
        Some(self)
    }
    async fn status(&self) -> Result<RuntimeStatus> {
        let fault = self.fault.lock().unwrap().clone();
        match fault {
            None => self.simulated.status().await,
            Some(ErrorKind::Timeout) => std::future::pending().await,
            Some(kind) => Err(Error::new(kind, "connect to", "the daemon")),
        }
    }
}

#[async_trait]
impl ImageService for Daemon {
    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.store().pull(request).await
    }
    async fn status(&self, image: &str) -> Result<Option<Image>> {
        self.store().status(image).await
    }
    async fn list(&self) -> Result<Vec<Image>> {
        let mut all = self.store().list().await?;
        for image in &mut all {
            (image.size, image.pinned) = (100, image.id == "pause");
        }
        Ok(all)
    }
    async fn remove(&self, image: &str) -> Result<()> {
        self.store().remove(image).await
    }
    async fn usage(&self) -> Result<Vec<FsUsage>> {
        let mut usage = FsUsage::new("images");
        (usage.capacity, usage.available) = (1000, 1000 - 100 * self.list().await?.len() as u64);
        Ok(vec![usage])
    }
    async fn mount(&self, image: &str, target: &std::path::Path) -> Result<()> {
        self.store().mount(image, target).await
    }
    fn can_mount(&self) -> bool {
        true
    }
}

/// Starts `n1` with 1 GiB of memory. Its containers ignore the stop signal.
async fn start(flags: &[&str]) -> (Cluster, Kubelet, Arc<Wrapped<Daemon>>) {
    let c = Cluster::new().await;
    let simulated = Simulated::new(c.env.node("runtime", None))
        .with_programs(|_| Program::new().with_stop(None));
    let mut capabilities = simulated.capabilities().clone();
    capabilities.simulated = false;
    let runtime = Arc::new(Wrapped(Daemon {
        simulated,
        capabilities,
        fault: Mutex::default(),
    }));
    let mut options = KubeletOptions::default();
    for (name, value) in flags.iter().map(|flag| flag.split_once('=').unwrap()) {
        options = options.with_flag(name, value).unwrap();
    }
    let kubelet = Kubelet::builder(c.env.node("n1", None), c.admin.clone(), runtime.clone())
        .node_name("n1")
        .machine(Machine::simulated(4000, 1 << 30, 110))
        .options(options);
    (c, kubelet.start().await.unwrap(), runtime)
}

async fn condition(c: &Cluster, type_: &str) -> String {
    let node = Api::<Node>::all(c.admin.clone()).get("n1").await.unwrap();
    let mut all = node.status.unwrap().conditions.unwrap().into_iter();
    let found = all.find(|c| c.type_ == type_).unwrap();
    format!("{}: {}", found.status, found.message.unwrap())
}

/// Returns a pod's phase, reason and message.
async fn outcome(c: &Cluster, name: &str) -> String {
    let status = c.pods().get(name).await.unwrap().status.unwrap();
    Vec::from_iter(
        [status.phase, status.reason, status.message]
            .into_iter()
            .flatten(),
    )
    .join(" ")
}

async fn set_usage(c: &Cluster, runtime: &Daemon, pod: &str, millicores: u64, mib: u64) {
    let uid = c.pods().get(pod).await.unwrap().metadata.uid.unwrap();
    let view = runtime.simulated.view(&uid).await.unwrap();
    assert!(
        runtime
            .simulated
            .set_usage(&view.containers[0].id, millicores, mib << 20)
    );
}

async fn get(kubelet: &Kubelet, path: &str) -> String {
    let (mut stream, mut response) = (kubelet.connect(), String::new());
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn critical() -> Value {
    json!({"priorityClassName": "system-node-critical"})
}

#[tokio::test(start_paused = true)]
async fn soft_eviction_spares_critical_pods_and_is_cut_short_by_a_hard_threshold() {
    let (c, _kubelet, runtime) = start(&[
        "eviction-soft=memory.available<300Mi",
        "eviction-soft-grace-period=memory.available=1m",
        "eviction-max-pod-grace-period=-1",
    ])
    .await;
    c.run_with("critical", "n1", critical()).await;
    c.run("hog", "n1").await;
    c.run("small", "n1").await;
    c.after(3).await;
    set_usage(&c, &runtime.0, "critical", 1, 500).await;
    set_usage(&c, &runtime.0, "hog", 1, 300).await;
    c.after(70).await;
    assert!(condition(&c, "MemoryPressure").await.starts_with("True"));
    assert!(outcome(&c, "hog").await.starts_with("Running"));
    set_usage(&c, &runtime.0, "hog", 1, 500).await;
    c.run("late", "n1").await;
    c.after(6).await;
    assert_eq!(
        outcome(&c, "hog").await,
        "Failed Evicted The node was low on resource: memory. Threshold quantity: 300Mi, \
         available: 214Mi. Container c was using 300Mi, request is 0, has larger consumption of \
         memory. "
    );
    assert_eq!(
        outcome(&c, "late").await,
        "Failed Evicted Pod was rejected: The node had condition: [MemoryPressure]. "
    );
    c.after(280).await;
    assert!(condition(&c, "MemoryPressure").await.starts_with("True"));
    c.after(25).await;
    assert!(condition(&c, "MemoryPressure").await.starts_with("False"));
    for pod in ["critical", "small"] {
        assert_eq!(outcome(&c, pod).await, "Running");
    }
}

#[tokio::test(start_paused = true)]
async fn images_are_collected_by_usage_pressure_and_age_unless_used_or_pinned() {
    let (c, _kubelet, runtime) = start(&["image-maximum-gc-age=20m"]).await;
    let runtime = &runtime.0;
    runtime.add_images("pause data z").await;
    let volumes = json!({"volumes": [{"name": "v", "image": {"reference": "data"}}]});
    c.run_with("a", "n1", volumes).await;
    c.after(200).await;
    runtime.add_images("1 2 3 4").await;
    c.after(200).await;
    assert_eq!(runtime.image_names().await, "1 2 3 4 data pause web z");
    runtime.add_images("5").await; // 90 %: the oldest goes
    c.after(61).await;
    assert_eq!(runtime.image_names().await, "1 2 3 4 5 data pause web");
    runtime.add_images("6 7").await; // full: all go that have the minimum age
    c.after(5).await;
    assert_eq!(runtime.image_names().await, "5 6 7 data pause web");
    assert!(condition(&c, "DiskPressure").await.starts_with("True"));
    c.after(1300).await;
    assert_eq!(runtime.image_names().await, "data pause web");
    assert_eq!(outcome(&c, "a").await, "Running");
}

#[tokio::test(start_paused = true)]
async fn node_shutdown_rejects_new_pods_and_ends_regular_pods_before_critical_ones() {
    let flags = [
        "shutdown-grace-period=14s",
        "shutdown-grace-period-critical-pods=6s",
    ];
    let (c, kubelet, _) = start(&flags).await;
    c.run_with("critical", "n1", critical()).await;
    c.run("regular", "n1").await;
    c.after(3).await;
    let terminated = "Failed Terminated Pod was terminated in response to imminent node shutdown.";
    let meanwhile = async {
        c.after(1).await;
        assert_eq!(condition(&c, "Ready").await, "False: node is shutting down");
        c.run_with("late", "n1", critical()).await;
        c.after(6).await;
        assert!(outcome(&c, "late").await.starts_with("Failed NodeShutdown"));
        assert!(outcome(&c, "regular").await.starts_with("Running"));
        assert!(is_ready(&c.pods().get("critical").await.unwrap()));
        c.after(6).await;
        assert_eq!(outcome(&c, "regular").await, terminated);
        assert!(outcome(&c, "critical").await.starts_with("Running"));
    };
    futures::join!(kubelet.shut_down_node(), meanwhile);
    assert_eq!(outcome(&c, "critical").await, terminated);
}

#[tokio::test(start_paused = true)]
async fn dead_or_hung_runtime_makes_the_node_not_ready_while_its_heartbeat_continues() {
    let (c, _kubelet, runtime) = start(&[]).await;
    let leases = Api::<Lease>::namespaced(c.admin.clone(), "kube-node-lease");
    for (fault, seconds, cause) in [
        (ErrorKind::Unavailable, 4, "connect to"),
        (ErrorKind::Timeout, 11, "no response"),
    ] {
        *runtime.0.fault.lock().unwrap() = Some(fault);
        c.after(seconds).await;
        let ready = condition(&c, "Ready").await;
        assert!(
            ready.starts_with("False: container runtime is down: "),
            "{ready}"
        );
        assert!(ready.contains(cause), "{ready}");
        let before = leases.get("n1").await.unwrap();
        c.after(11).await;
        assert_ne!(leases.get("n1").await.unwrap(), before);
        *runtime.0.fault.lock().unwrap() = None;
        c.after(seconds).await;
        assert!(condition(&c, "Ready").await.starts_with("True"));
    }
}

#[tokio::test(start_paused = true)]
async fn first_summary_has_cpu_rates_and_the_node_total_survives_a_deleted_pod() {
    let (c, kubelet, runtime) = start(&[]).await;
    c.run("a", "n1").await;
    c.after(200).await;
    set_usage(&c, &runtime.0, "a", 250, 24).await;
    let summary = async |query: &str| -> Value {
        serde_json::from_str(&get(&kubelet, &format!("/stats/summary{query}")).await).unwrap()
    };
    let first = summary("?only_cpu_and_memory=true").await;
    for stats in [
        &first["node"],
        &first["pods"][0],
        &first["pods"][0]["containers"][0],
    ] {
        assert_eq!(stats["cpu"]["usageNanoCores"], 250_000_000, "{first}");
        assert_eq!(stats["memory"]["workingSetBytes"], 24 << 20);
    }
    assert_eq!(first["node"]["memory"]["availableBytes"], 1000 << 20);
    assert_eq!(first["node"].get("fs"), None);
    let text = get(&kubelet, "/metrics/resource").await;
    let line = format!(
        "\nnode_memory_working_set_bytes 25165824 {}\n",
        c.env.wall().0 / 1_000_000
    );
    assert!(
        text.contains(&line) && text.ends_with("resource_scrape_error 0\n"),
        "{text}"
    );

    c.pods().delete("a", &Default::default()).await.unwrap();
    c.after(40).await;
    let last = summary("").await;
    assert_eq!(last["pods"], json!([]));
    let total = |summary: &Value| summary["node"]["cpu"]["usageCoreNanoSeconds"].as_u64();
    assert!(total(&last) >= total(&first));
    assert_eq!(last["node"]["runtime"]["imageFs"]["availableBytes"], 900);
}

#[tokio::test(start_paused = true)]
async fn restart_period_of_the_node_limits_the_back_off() {
    // Each run takes 1 s. Without a limit, the restarts are at 1, 12, 33 and 74 s.
    for (period, expected) in [("5m", 3..=3), ("15s", 4..=4), ("2s", 18..=21)] {
        let c = Cluster::new().await;
        let crash = |_: &_| Program::new().with_exit(Duration::from_secs(1), 1);
        let runtime = Simulated::new(c.env.node("runtime", None)).with_programs(crash);
        let options = KubeletOptions::default()
            .with_flag("max-container-restart-period", period)
            .unwrap();
        let _kubelet = c
            .node_with("n1", runtime)
            .options(options)
            .start()
            .await
            .unwrap();

        c.start_pod("a", json!({}), json!({})).await;
        c.after(55).await;
        let count = c.pod_status("a").await["containerStatuses"][0]["restartCount"].as_u64();
        assert!(expected.contains(&count.unwrap()), "{period}: {count:?}");
    }
}
