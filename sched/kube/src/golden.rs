//! Replays recorded decisions of kube-scheduler and compares them with this scheduler's.
//!
//! A recording is a `FEATURE.jsonl.gz` or `FEATURE.jsonl` file with one case per line: a cluster, a
//! pod, and each plugin's result for each node.

mod one_pod;
mod queue;
mod sequence;

use crate::{
    Configuration,
    cluster_snapshot::{Lists, cache},
    pod_info,
    workloads::Workloads,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_sched::{Framework, PodInfo, Snapshot};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    sync::Arc,
};

/// The results of replaying one feature.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The number of cases with the same result as recorded.
    pub passed: usize,
    /// The name and first difference of each other case.
    pub failed: Vec<(String, String)>,
}

/// Lists the features that have a recording in `dir`.
///
/// # Errors
/// If the directory cannot be read.
pub fn features(dir: &Path) -> io::Result<Vec<String>> {
    let mut found = vec![];
    for entry in dir.read_dir()? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let feature = name
            .strip_suffix(".gz")
            .unwrap_or(&name)
            .strip_suffix(".jsonl");
        found.extend(feature.map(str::to_owned));
    }
    found.sort();
    Ok(found)
}

/// Replays every case of one feature.
///
/// # Errors
/// If the recording cannot be read.
pub fn run(dir: &Path, feature: &str) -> io::Result<Report> {
    let lines: Box<dyn Read> = match File::open(dir.join(format!("{feature}.jsonl.gz"))) {
        Ok(packed) => Box::new(flate2::read::GzDecoder::new(packed)),
        Err(_) => Box::new(File::open(dir.join(format!("{feature}.jsonl")))?),
    };
    let mut report = Report::default();
    for line in BufReader::new(lines).lines() {
        let case: Value = serde_json::from_str(&line?)?;
        match replay(&case) {
            Ok(()) => report.passed += 1,
            Err(difference) => {
                let name = case["name"].as_str().unwrap_or_default();
                report.failed.push((name.to_owned(), difference));
            }
        }
    }
    Ok(report)
}

fn replay(case: &Value) -> Result<(), String> {
    match case["feature"].as_str() {
        Some("queue") => queue::replay(case),
        Some("sequence") => sequence::replay(case),
        _ => one_pod::replay(case),
    }
}

/// Builds the framework from the configuration that the case was recorded with.
fn framework(case: &Value) -> Result<Framework, String> {
    let configuration = match &case["config"] {
        Value::Null => Configuration::default(),
        own => Configuration::read(own).map_err(|e| e.to_string())?,
    };
    let schedulers = configuration.schedulers().map_err(|e| e.to_string())?;
    let first = schedulers.into_iter().next().ok_or("no profile")?;
    // The recordings score every node.
    Ok(first.1.with_percentage_of_nodes_to_score(100))
}

fn read<T: serde::de::DeserializeOwned>(value: &Value) -> Result<T, String> {
    serde_json::from_value(value.clone()).map_err(|e| e.to_string())
}

fn list<T: serde::de::DeserializeOwned>(value: &Value) -> Result<Vec<T>, String> {
    let items = value.as_array().into_iter().flatten();
    items.map(read).collect()
}

/// Builds the initial cluster of a case.
fn cluster(objects: &Value) -> Result<Snapshot, String> {
    let lists = Lists {
        nodes: list(&objects["nodes"])?,
        namespaces: list(&objects["namespaces"])?,
        pods: list(&objects["pods"])?,
        budgets: list(&objects["pdbs"])?,
        claims: list(&objects["pvcs"])?,
        volumes: list(&objects["pvs"])?,
        classes: list(&objects["storageclasses"])?,
        drivers: list(&objects["csidrivers"])?,
        pools: list(&objects["csistoragecapacities"])?,
        attachments: list(&objects["volumeattachments"])?,
        node_drivers: list(&objects["csinodes"])?,
        ..Lists::default()
    };
    Ok(lists.snapshot(pod_info).into_cluster())
}

/// Converts a pending pod, with the default spreading selector of its Services and controller.
fn incoming(pod: &Pod, workloads: &Workloads) -> Arc<PodInfo> {
    Arc::new(pod_info(pod).with_peers(workloads.peers(pod)))
}

fn workloads(objects: &Value) -> Result<Workloads, String> {
    Ok(Workloads {
        services: cache(list(&objects["services"])?),
        controllers: cache(list(&objects["replicationcontrollers"])?),
        replica_sets: cache(list(&objects["replicasets"])?),
        stateful_sets: cache(list(&objects["statefulsets"])?),
    })
}

/// Compares two values, and returns their first difference as an error.
fn compare(what: &str, ours: &Value, theirs: &Value) -> Result<(), String> {
    if ours == theirs {
        return Ok(());
    }
    if let (Value::Object(a), Value::Object(b)) = (ours, theirs) {
        let keys: BTreeMap<_, _> = a.iter().chain(b).collect();
        for key in keys.into_keys() {
            let of =
                |side: &serde_json::Map<_, Value>| side.get(key).cloned().unwrap_or(Value::Null);
            compare(&format!("{what}.{key}"), &of(a), &of(b))?;
        }
    }
    Err(format!("{what}: {ours}, recorded {theirs}"))
}
