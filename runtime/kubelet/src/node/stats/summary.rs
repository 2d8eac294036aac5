//! The Summary API (Kubernetes: k8s.io/kubelet/pkg/apis/stats/v1alpha1).

use super::{
    FileSystems, SCRAPE_TIMEOUT,
    file_systems::{self, FileSystem},
    pods_memory_limit,
    snapshot::{PodSample, Sample, Snapshot},
};
use crate::{
    agent::{
        qos, runtime_calls,
        stats_cache::{PodDiskUsage, cpu::MIN_RATE_WINDOW},
        volume_plugin::VolumeStats,
    },
    node::stats::StatsCollector,
    settings::machine::procfs::Level,
    spec::{claim_name, containers::pod_container, quantity::whole, uid_of},
    volumes::{
        in_use::{self, PluginStats},
        layout,
    },
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Volume};
use luthier_env::WallTime;
use luthier_fstree::Usage;
use luthier_runtime::InterfaceStats;
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::Path, sync::Arc};

/// The interface whose counters are also at the top of a pod's `network`.
const POD_INTERFACE: &str = "eth0";

/// Returns the summary. Without a recent earlier request, it takes two samples to have CPU rates.
pub(crate) async fn get(
    collector: &StatsCollector,
    only_cpu_and_memory: bool,
) -> Result<Value, String> {
    let mut snapshot = Snapshot::take(collector).await?;
    if snapshot.node.nano_cores.is_none() {
        collector.env.sleep(MIN_RATE_WINDOW).await;
        snapshot = Snapshot::take(collector).await?;
    }
    let disks = if only_cpu_and_memory {
        None
    } else {
        Some(FileSystems::measure(collector).await)
    };
    let specs: BTreeMap<_, _> = collector
        .pods
        .active()
        .into_iter()
        .filter_map(|pod| Some((pod.metadata.uid.clone()?, pod)))
        .collect();
    let mut interfaces = BTreeMap::new();
    let mut of_plugins = BTreeMap::new();
    if !only_cpu_and_memory {
        interfaces = pod_interfaces(collector).await;
        // All at once, so that the waits for slow drivers do not add up.
        let all = join_all(specs.values().map(|pod| plugin_stats(collector, pod))).await;
        of_plugins = specs.keys().zip(all).collect();
    }
    let mut pods = Vec::new();
    for sample in &snapshot.pods {
        let spec = specs.get(&sample.uid);
        let mut stats = pod(sample, spec.map(Arc::as_ref));
        if let Some(disks) = &disks {
            stats["process_stats"] = json!({"process_count": sample.total.pids});
            if let Some(all) = interfaces.get(&sample.uid).filter(|all| !all.is_empty()) {
                stats["network"] = network(sample.total.at, all, Some(POD_INTERFACE));
            }
            if let Some(spec) = spec
                && let Some(usage) = file_systems::of_pod(collector, spec).await
            {
                add_storage(&mut stats, sample, &usage, disks);
                let of_plugins = of_plugins.remove(&sample.uid).unwrap_or_default();
                let all = volumes(collector, spec, sample.total.at, &usage, disks, of_plugins);
                stats["volume"] = all.await.into();
            }
        }
        pods.push(stats);
    }
    let mut summary = json!({"node": node(collector, &snapshot, disks.as_ref())});
    summary["pods"] = pods.into();
    remove_nulls(&mut summary);
    Ok(summary)
}

fn node(collector: &StatsCollector, snapshot: &Snapshot, disks: Option<&FileSystems>) -> Value {
    let at = snapshot.node.at;
    let mut stats = cpu_and_memory(&snapshot.node, Some(snapshot.memory_capacity));
    stats["nodeName"] = json!(collector.node.name);
    let kubelet = snapshot.process.map(|own| container("kubelet", &own, None));
    let pods = container(
        "pods",
        &snapshot.all_pods,
        Some(pods_memory_limit(&collector.machine, &collector.options)),
    );
    stats["systemContainers"] = kubelet.into_iter().chain([pods]).collect();
    if let Some(swap) = snapshot.swap {
        stats["swap"]["swapAvailableBytes"] = json!(swap.available);
    }
    let Some(disks) = disks else {
        return stats;
    };
    stats["fs"] = json!(disks.node.map(|fs| whole_file_system(at, fs)));
    let images = disks.images.first().map(|fs| whole_file_system(at, *fs));
    stats["runtime"] = json!({"imageFs": images, "containerFs": images});
    let mut pids = Level::after_using(1 << 22, snapshot.all_pods.pids); // Linux's PID_MAX_LIMIT
    if let Some(host) = collector.host {
        pids = host.pids();
        let default = host.default_interface();
        stats["network"] = network(at, &host.interfaces(), default.as_deref());
        let [faults, major_faults] = host.page_faults();
        stats["memory"]["pageFaults"] = json!(faults);
        stats["memory"]["majorPageFaults"] = json!(major_faults);
        for resource in ["cpu", "memory", "io"] {
            if let Some(stalls) = host.stalls(resource) {
                stats[resource]["time"] = time(at);
                stats[resource]["psi"] = stalls;
            }
        }
    }
    stats["rlimit"] = json!({"time": time(at), "maxpid": pids.capacity, "curproc": pids.used()});
    stats
}

fn pod(sample: &PodSample, spec: Option<&Pod>) -> Value {
    let limit_of = |name: &str| {
        let found = pod_container(spec?, name)?;
        let limit = found
            .container
            .resources
            .as_ref()?
            .limits
            .as_ref()?
            .get("memory")?;
        u64::try_from(whole(limit)?).ok().filter(|limit| *limit > 0)
    };
    let of_pod =
        spec.and_then(|pod| u64::try_from(whole(qos::pod_limits(pod)?.get("memory")?)?).ok());
    let limit = of_pod.or_else(|| {
        sample
            .containers
            .keys()
            .map(|name| limit_of(name))
            .reduce(|a, b| a?.checked_add(b?))?
    });
    let mut stats = cpu_and_memory(&sample.total, limit);
    let sandbox = &sample.sandbox;
    stats["podRef"] =
        json!({"name": sandbox.name, "namespace": sandbox.namespace, "uid": sample.uid});
    stats["containers"] = sample
        .containers
        .iter()
        .map(|(name, sample)| container(name, sample, limit_of(name)))
        .collect();
    stats
}

fn container(name: &str, sample: &Sample, memory_limit: Option<u64>) -> Value {
    let mut stats = cpu_and_memory(sample, memory_limit);
    stats["name"] = json!(name);
    stats
}

fn cpu_and_memory(sample: &Sample, memory_limit: Option<u64>) -> Value {
    let at = time(sample.at);
    json!({
        "startTime": crate::lifecycle::status::time(sample.started),
        "cpu": {
            "time": at,
            "usageNanoCores": sample.nano_cores,
            "usageCoreNanoSeconds": sample.cpu_nanos,
        },
        "memory": {
            "time": at,
            "availableBytes": memory_limit.map(|limit| limit.saturating_sub(sample.working_set)),
            "usageBytes": sample.memory_usage,
            "workingSetBytes": sample.working_set,
            "rssBytes": sample.rss,
        },
        "swap": sample.swap.map(|bytes| json!({"time": at, "swapUsageBytes": bytes})),
    })
}

/// Returns the network interfaces by pod UID, or none if the runtime fails.
async fn pod_interfaces(collector: &StatsCollector) -> BTreeMap<String, Vec<InterfaceStats>> {
    let pods = collector.runtime.accounting();
    let pods = runtime_calls::within(&collector.env, SCRAPE_TIMEOUT, pods).await;
    let pods = pods.inspect_err(|e| tracing::debug!("cannot read the pods' counters: {e}"));
    let pods = pods.into_iter().flatten();
    pods.map(|pod| (pod.pod_uid, pod.interfaces)).collect()
}

/// Returns the `NetworkStats`, with the interface `default` at the top.
fn network(at: WallTime, interfaces: &[InterfaceStats], default: Option<&str>) -> Value {
    let describe = |interface: &InterfaceStats| {
        json!({
            "name": interface.name,
            "rxBytes": interface.received.bytes,
            "rxErrors": interface.received.errors,
            "txBytes": interface.sent.bytes,
            "txErrors": interface.sent.errors,
        })
    };
    let top = interfaces.iter().find(|each| Some(&*each.name) == default);
    let mut stats = top.map_or_else(|| json!({"name": ""}), describe);
    stats["time"] = time(at);
    stats["interfaces"] = interfaces.iter().map(describe).collect();
    stats
}

/// Returns the `VolumeStats` of a pod's claims.
pub(super) async fn claims(
    collector: &StatsCollector,
    pod: &Arc<Pod>,
    usage: &Arc<PodDiskUsage>,
) -> Vec<Value> {
    let of_plugins = plugin_stats(collector, pod).await;
    let at = collector.env.wall();
    let mut all = volumes(
        collector,
        pod,
        at,
        usage,
        &FileSystems::default(),
        of_plugins,
    )
    .await;
    all.retain(|volume| volume["pvcRef"].is_object());
    all
}

fn add_storage(stats: &mut Value, sample: &PodSample, usage: &PodDiskUsage, disks: &FileSystems) {
    let at = sample.total.at;
    let layers = disks.images.first().copied().or(disks.node);
    for (index, name) in sample.containers.keys().enumerate() {
        if let Some(usage) = usage.containers.get(name) {
            stats["containers"][index]["rootfs"] = files(at, layers, usage.rootfs);
            stats["containers"][index]["logs"] = files(at, disks.node, usage.logs);
        }
    }
    stats["ephemeral-storage"] = files(at, disks.node, usage.total());
}

async fn plugin_stats(collector: &StatsCollector, pod: &Pod) -> BTreeMap<String, PluginStats> {
    let config = &collector.pods.config;
    in_use::plugin_stats(&collector.env, &collector.directories, config, pod).await
}

async fn volumes(
    collector: &StatsCollector,
    pod: &Arc<Pod>,
    at: WallTime,
    usage: &Arc<PodDiskUsage>,
    disks: &FileSystems,
    of_plugins: BTreeMap<String, PluginStats>,
) -> Vec<Value> {
    let node = disks.node;
    let usage = usage.clone();
    let pod = pod.clone();
    let directory = collector.directories.pod_dir(uid_of(&pod));
    let directory = collector.host.and(directory);

    let measure = move || {
        let file_system = |path: &Path| directory.as_ref().and_then(|_| FileSystem::of(path));
        let describe = |volume: &Volume| {
            let name = &volume.name;
            let mut stats = if let Some(of_plugin) = of_plugins.get(name) {
                match of_plugin {
                    PluginStats::Reported(stats) => reported(stats),
                    PluginStats::FileSystem(path) => whole_file_system(at, file_system(path)?),
                    PluginStats::Unknown => return None,
                }
            } else if let Some(usage) = usage.volumes.get(name) {
                files(at, node, *usage)
            } else if let Some(usage) = usage.memory_volumes.get(name) {
                let path = directory.as_ref().map(|pod| layout::built_in(pod, volume));
                files(at, path.and_then(|path| file_system(&path)), *usage)
            } else {
                whole_file_system(at, file_system(usage.claims.get(name)?)?)
            };

            stats["name"] = json!(name);
            if let Some(claim) = claim_name(&pod, volume) {
                stats["pvcRef"] = json!({"name": claim, "namespace": pod.metadata.namespace});
            }
            Some(stats)
        };
        crate::spec::volumes(&pod).filter_map(describe).collect()
    };
    collector.env.blocking(measure).await.unwrap_or_default()
}

fn reported(stats: &VolumeStats) -> Value {
    json!({
        "time": time(stats.at),
        "availableBytes": stats.available_bytes,
        "capacityBytes": stats.capacity_bytes,
        "usedBytes": stats.used_bytes,
        "inodesFree": stats.inodes_free,
        "inodes": stats.inodes,
        "inodesUsed": stats.inodes_used,
    })
}

fn whole_file_system(at: WallTime, fs: FileSystem) -> Value {
    files(
        at,
        Some(fs),
        Usage {
            bytes: fs.used,
            inodes: fs.inodes.used(),
        },
    )
}

/// Returns the `FsStats` of some files on a file system.
fn files(at: WallTime, fs: Option<FileSystem>, usage: Usage) -> Value {
    json!({
        "time": time(at),
        "availableBytes": fs.map(|fs| fs.bytes.available),
        "capacityBytes": fs.map(|fs| fs.bytes.capacity),
        "usedBytes": usage.bytes,
        "inodesFree": fs.map(|fs| fs.inodes.available),
        "inodes": fs.map(|fs| fs.inodes.capacity),
        "inodesUsed": usage.inodes,
    })
}

/// Formats a time with its fraction, since clients compute rates from it.
fn time(at: WallTime) -> Value {
    luthier_kube::time(at).0.to_string().into()
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}
