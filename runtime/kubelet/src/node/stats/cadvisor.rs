//! `/metrics/cadvisor`: the usage of the machine, its pods and their containers, with the labels of
//! `containerPrometheusLabelsFunc` in Kubernetes' pkg/kubelet/server/server.go.
//!
//! Each source has its own time limit, and what it does not deliver is left out of the response.

mod families;

use super::{FileSystems, SCRAPE_TIMEOUT, StatsCollector, file_systems::FileSystem, pod_files};
use crate::{
    agent::runtime_calls,
    settings::machine::{Host, Machine},
};
use luthier_core::MetricSet;
use luthier_env::WallTime;
use luthier_runtime::{
    CgroupStats, ContainerId, InterfaceStats, PodAccounting, PodStatus, SandboxStatus, State,
};
use std::collections::BTreeMap;

/// The machine, a pod or a container. A label that does not apply is empty.
#[derive(Debug, Default)]
struct Group {
    namespace: String,
    pod: String,
    container: String,
    container_id: String,
    image: String,
    started: WallTime,
    stats: CgroupStats,
    interfaces: Vec<InterfaceStats>,
    /// The bytes that it uses on each file system.
    file_systems: Vec<(FileSystem, u64)>,
}

impl Group {
    fn in_pod(sandbox: &SandboxStatus) -> Self {
        Self {
            namespace: sandbox.namespace.clone(),
            pod: sandbox.name.clone(),
            started: sandbox.created,
            ..Self::default()
        }
    }
}

/// The counters that the runtime has delivered.
#[derive(Debug, Default)]
struct Counters {
    pods: BTreeMap<String, PodAccounting>,
    containers: BTreeMap<ContainerId, CgroupStats>,
    has_failed: bool,
}

/// Returns the metrics in the Prometheus text format.
pub(crate) async fn render(collector: &StatsCollector) -> String {
    let env = &collector.env;
    let views = runtime_calls::within(env, SCRAPE_TIMEOUT, collector.runtime.views()).await;
    let has_views = views.is_ok();
    let views = views.unwrap_or_else(|e| {
        tracing::debug!("cannot list the pods for their metrics: {e}");
        Vec::new()
    });

    let (mut counters, files, disks) = futures::join!(
        counters(collector, &views),
        pod_files::recent(collector, &views, pod_files::Wanted::AllPods),
        env.timeout(SCRAPE_TIMEOUT, FileSystems::measure(collector)),
    );
    let disks = disks.unwrap_or_default();
    let layers = disks.images.first().copied().or(disks.node);

    let mut groups = Vec::new();
    for view in &views {
        let layer_usage = |container: &str| {
            let usage = files.get(&view.pod_uid)?.layer_bytes.get(container)?;
            Some((layers?, *usage))
        };
        groups.extend(of_pod(view, &mut counters, &layer_usage));
    }

    let has_failed = !has_views || counters.has_failed;
    let machine = collector.machine.clone();
    let host = collector.host;
    let now = env.wall();
    let encode = move || {
        if let Some(host) = host {
            groups.push(of_machine(host, &disks));
        }
        let set = families::encode(&groups, now).with_gauge(
            "container_scrape_error",
            "1 if the runtime could not measure the containers",
            [([], f64::from(has_failed))],
        );
        with_capacity(set, &machine).to_string()
    };
    env.blocking(encode).await.unwrap_or_default()
}

async fn counters(collector: &StatsCollector, views: &[PodStatus]) -> Counters {
    let (env, runtime) = (&collector.env, &*collector.runtime);
    let mut counters = Counters::default();
    match runtime_calls::within(env, SCRAPE_TIMEOUT, runtime.accounting()).await {
        Ok(pods) => {
            for mut pod in pods {
                counters.containers.append(&mut pod.containers);
                counters.pods.insert(pod.pod_uid.clone(), pod);
            }
        }
        Err(e) => {
            tracing::debug!("cannot read the pods' counters: {e}");
            counters.has_failed = true;
        }
    }

    // A container without a cgroup on this kernel still has the values that any runtime reports.
    let mut all = views.iter().flat_map(|view| &view.containers);
    if !all.any(|c| c.state.is_running() && !counters.containers.contains_key(&c.id)) {
        return counters;
    }
    match runtime_calls::within(env, SCRAPE_TIMEOUT, runtime.stats(None)).await {
        Ok(pods) => {
            for stats in pods.iter().flat_map(|pod| &pod.containers) {
                let entry = counters.containers.entry(stats.id.clone());
                entry.or_insert_with(|| stats.into());
            }
        }
        Err(e) => {
            tracing::debug!("cannot get the containers' stats: {e}");
            counters.has_failed = true;
        }
    }
    counters
}

/// Returns the groups of a pod and of its running containers.
fn of_pod(
    view: &PodStatus,
    counters: &mut Counters,
    layer_usage: &dyn Fn(&str) -> Option<(FileSystem, u64)>,
) -> Vec<Group> {
    let Some(sandbox) = view.sandbox().filter(|sandbox| sandbox.ready) else {
        return Vec::new();
    };

    let mut groups = Vec::new();
    if let Some(pod) = counters.pods.remove(&view.pod_uid)
        && (pod.total.is_some() || !pod.interfaces.is_empty())
    {
        groups.push(Group {
            stats: pod.total.unwrap_or_default(),
            interfaces: pod.interfaces,
            ..Group::in_pod(sandbox)
        });
    }
    for container in &view.containers {
        if let State::Running { started } = container.state
            && let Some(stats) = counters.containers.remove(&container.id)
        {
            groups.push(Group {
                container: container.name.clone(),
                container_id: container.id.0.clone(),
                image: container.image.clone(),
                started,
                stats,
                file_systems: Vec::from_iter(layer_usage(&container.name)),
                ..Group::in_pod(sandbox)
            });
        }
    }
    groups
}

/// Returns the group `/`. It is read from `/proc`, as the root of cgroup v2 counts no memory.
fn of_machine(host: Host, disks: &FileSystems) -> Group {
    let (cpu_nanos, booted) = host.cpu();
    let memory = host.memory();
    let mut stats = CgroupStats::default();
    stats.path = "/".to_owned();
    stats.cpu_nanos = Some(cpu_nanos);
    stats.memory_bytes = Some(memory.usage);
    stats.working_set_bytes = Some(memory.level.used());
    stats.rss_bytes = Some(memory.rss);
    stats.swap_bytes = Some(memory.swap.used());
    [stats.page_faults, stats.major_page_faults] = host.page_faults();

    // The first entry of a device is the node's, which counts all files and not only images.
    let mut file_systems: Vec<(FileSystem, u64)> = Vec::new();
    for fs in disks.node.iter().chain(&disks.images) {
        let is_new = file_systems
            .iter()
            .all(|(known, _)| known.device != fs.device);
        if is_new {
            file_systems.push((*fs, fs.used));
        }
    }
    Group {
        started: booted,
        stats,
        interfaces: host.interfaces(),
        file_systems,
        ..Group::default()
    }
}

fn with_capacity(set: MetricSet, machine: &Machine) -> MetricSet {
    let labels = [
        ("boot_id", &*machine.info.boot_id),
        ("machine_id", &*machine.info.machine_id),
        ("system_uuid", &*machine.info.system_uuid),
    ];
    set.with_gauge(
        "machine_cpu_cores",
        "Number of logical CPUs",
        [(labels, machine.cpu as f64 / 1000.0)],
    )
    .with_gauge(
        "machine_memory_bytes",
        "Memory of the machine",
        [(labels, machine.memory as f64)],
    )
    .with_gauge(
        "machine_swap_bytes",
        "Swap space of the machine",
        [(labels, machine.swap as f64)],
    )
}
