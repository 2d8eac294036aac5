//! Converts a kubelet's `/stats/summary` to CPU rates and working sets.

use jiff::Timestamp;
use luthier_object::tree::{NodeId, Tree};
use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

/// The intervals over which a CPU rate is computed. Shorter ones are noise, longer ones history.
const WINDOWS: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(60);
/// The window of a kubelet's own rate, which it does not report: its sampling interval.
const KUBELET_WINDOW: Duration = Duration::from_secs(10);

/// The usage of a node or a container.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) time: Timestamp,
    pub(super) window: Duration,
    pub(super) nano_cores: u64,
    pub(super) memory_bytes: u64,
}

/// One scrape of a node.
#[derive(Debug)]
pub(super) struct NodeSample {
    node: Option<Reading>,
    /// By `NAMESPACE/NAME`.
    pods: BTreeMap<String, PodSample>,
}

#[derive(Debug)]
struct PodSample {
    uid: String,
    containers: Vec<(String, Option<Reading>)>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    started_at: Option<Timestamp>,
    time: Timestamp,
    /// The CPU time used since the start.
    core_nanos: Option<u64>,
    /// Billionths of a core, and their window.
    rate: Option<(u64, Duration)>,
    memory_bytes: u64,
}

impl NodeSample {
    /// Reads a summary, with the pods for whose key `is_bound` holds. Rates are since `previous`.
    pub(super) fn read(
        summary: &Tree,
        previous: Option<&Self>,
        is_bound: impl Fn(&str) -> bool,
    ) -> Self {
        let items = |at, name| {
            summary
                .get(at, name)
                .into_iter()
                .flat_map(|a| summary.items(a))
        };
        let mut pods = BTreeMap::new();
        for pod in items(summary.root(), "pods") {
            let [namespace, name, uid] =
                ["namespace", "name", "uid"].map(|field| summary.text(pod, &["podRef", field]));
            let key = format!("{namespace}/{name}");
            let before = previous
                .and_then(|p| p.pods.get(&key))
                .filter(|p| p.uid == uid);
            let containers = items(pod, "containers").map(|at| {
                let name = summary.text(at, &["name"]).into_owned();
                let before = before.and_then(|p| p.containers.iter().find(|c| c.0 == name)?.1);
                (name, Reading::read(summary, at, before))
            });
            let (uid, containers) = (uid.to_string(), Vec::from_iter(containers));
            if is_bound(&key) && !containers.is_empty() {
                pods.insert(key, PodSample { uid, containers });
            }
        }
        let before = previous.and_then(|p| p.node);
        let node = summary
            .path(&["node"])
            .and_then(|at| Reading::read(summary, at, before));
        Self { node, pods }
    }

    /// Returns whether a second scrape would give a rate that this one lacks.
    pub(super) fn lacks_rates(&self) -> bool {
        let containers = self.pods.values().flat_map(|pod| &pod.containers);
        let mut all = containers
            .filter_map(|(_, reading)| *reading)
            .chain(self.node);
        all.any(|reading| reading.rate.is_none() && reading.core_nanos.is_some())
    }

    pub(super) fn node(&self) -> Option<Usage> {
        self.node?.usage()
    }

    /// Returns a pod's UID and the usage of its containers. A pod of which one container is
    /// unknown has none, because an autoscaler would take a partial sum for low load.
    pub(super) fn pod(&self, key: &str) -> Option<(&str, Vec<(&str, Usage)>)> {
        let pod = self.pods.get(key)?;
        let containers = pod.containers.iter();
        let usage = containers.map(|(name, r)| Some((name.as_str(), r.as_ref()?.usage()?)));
        Some((&pod.uid, usage.collect::<Option<_>>()?))
    }
}

impl Reading {
    fn read(summary: &Tree, at: NodeId, previous: Option<Self>) -> Option<Self> {
        let number = |path: &[&str]| summary.number(summary.path_from(at, path)?)?.parse().ok();
        let time = |path: &[&str]| summary.text(at, path).parse::<Timestamp>().ok();
        let mut reading = Self {
            started_at: time(&["startTime"]),
            time: time(&["cpu", "time"])?,
            core_nanos: number(&["cpu", "usageCoreNanoSeconds"]),
            rate: None,
            memory_bytes: number(&["memory", "workingSetBytes"])?,
        };
        let reported = number(&["cpu", "usageNanoCores"]).map(|rate| (rate, KUBELET_WINDOW));
        // A restart resets the counter.
        let previous = previous.filter(|p| p.started_at == reading.started_at);
        let computed = previous.and_then(|p| {
            if p.time == reading.time {
                p.rate
            } else {
                reading.rate_since(p.time, p.core_nanos?)
            }
        });
        // Kubernetes' kubelet truncates times to seconds, which is a tenth of the usual window.
        let rate = match reading.time.subsec_nanosecond() {
            0 => reported.or(computed),
            _ => computed.or(reported),
        };
        reading.rate = rate.or_else(|| reading.rate_since(reading.started_at?, 0));
        Some(reading)
    }

    fn rate_since(&self, time: Timestamp, core_nanos: u64) -> Option<(u64, Duration)> {
        let window = Duration::try_from(self.time.duration_since(time)).ok();
        let window = window.filter(|window| WINDOWS.contains(window))?;
        let used = self.core_nanos?.checked_sub(core_nanos)?;
        Some(((used as f64 / window.as_secs_f64()).round() as u64, window))
    }

    fn usage(&self) -> Option<Usage> {
        let (nano_cores, window) = self.rate?;
        Some(Usage {
            time: self.time,
            window,
            nano_cores,
            memory_bytes: self.memory_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn sample(
        start: &str,
        time: &str,
        used: u64,
        rate: Option<u64>,
        before: Option<&NodeSample>,
    ) -> NodeSample {
        let at = |time| format!("2026-01-01T00:{time}Z");
        let cpu = json!({"time": at(time), "usageCoreNanoSeconds": used, "usageNanoCores": rate});
        let node = json!({"startTime": at(start), "cpu": cpu, "memory": {"workingSetBytes": 1}});
        let summary = Tree::from_serialize(&json!({"node": node, "pods": null})).unwrap();
        NodeSample::read(&summary, before, |_| true)
    }

    #[test]
    fn cpu_rate_comes_from_the_most_exact_source() {
        let first = sample("00:00", "10:00.5", 1000, None, None);
        assert!(first.lacks_rates());
        for (case, start, time, used, reported, expected) in [
            ("counter", "00:00", "10:10.5", 1500, Some(7), Some(50)),
            ("truncated time", "00:00", "10:10", 1500, Some(7), Some(7)),
            ("restart", "10:05.5", "10:10.5", 2000, None, Some(400)),
            ("counter went back", "00:00", "10:10.5", 10, None, None),
            ("clock went back", "00:00", "09:00.5", 1500, None, None),
            ("long pause", "00:00", "20:00.5", 1500, Some(7), Some(7)),
        ] {
            let usage = sample(start, time, used, reported, Some(&first)).node();
            assert_eq!(usage.map(|usage| usage.nano_cores), expected, "{case}");
        }
    }
}
