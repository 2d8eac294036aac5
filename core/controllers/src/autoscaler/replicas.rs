//! The replica count that brings one metric to its target. Values are in thousandths.
//!
//! Source: `pkg/controller/podautoscaler/replica_calculator.go`.

use super::Outcome;
use crate::{
    options::Options,
    pod_status::{condition, is_ready, is_terminating, phase},
};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use luthier_kube::{
    ParsedQuantity, TrimmedPod,
    rules::{Side, Totals},
};
use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

const NO_PODS: &str = "no pods returned by selector while calculating replica count";

/// The value of a metric for each pod, by name.
pub(super) type PodValues = BTreeMap<String, PodValue>;

#[derive(Clone, Copy, Debug)]
pub(super) struct PodValue {
    pub(super) value: i64,
    /// The start of the window over which CPU usage was measured; `None` for other metrics.
    pub(super) cpu_since: Option<Timestamp>,
}

/// The target of a metric that each pod has.
#[derive(Clone, Copy, Debug)]
pub(super) enum PodTarget<'a> {
    Average(i64),
    /// A share of the request of the pod, or of one container.
    Utilization {
        percent: i32,
        resource: &'a str,
        container: Option<&'a str>,
    },
}

/// The level of a metric over some pods.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    pub(super) average: i64,
    pub(super) utilization: Option<i32>,
    /// The level divided by the target.
    ratio: f64,
}

/// The value and the request of one pod, wide enough for sums.
type Load = (i128, i128);

/// The state of a workload at one sync.
pub(super) struct Calculator<'a> {
    pub(super) pods: &'a [TrimmedPod],
    pub(super) spec_replicas: i32,
    pub(super) status_replicas: i32,
    pub(super) tolerated: RangeInclusive<f64>,
    pub(super) options: &'a Options,
    pub(super) now: Timestamp,
}

impl Calculator<'_> {
    /// Returns the count for a metric of each pod, and its level over the ready pods.
    ///
    /// Pods without a usable value are assumed to oppose the change: idle on the way up, and, if
    /// they may be serving, fully loaded on the way down.
    pub(super) fn for_pods(
        &self,
        values: &PodValues,
        target: PodTarget<'_>,
    ) -> Outcome<(i32, Level)> {
        if self.pods.is_empty() {
            return Err(NO_PODS.to_owned());
        }
        let (mut loads, mut unready, mut missing) = (vec![], vec![], vec![]);
        for pod in self
            .pods
            .iter()
            .filter(|p| !is_terminating(p) && phase(p) != "Failed")
        {
            let request = i128::from(target.request_of(pod)?);
            match values.get(&pod.name_any()) {
                _ if phase(pod) == "Pending" => unready.push(request),
                None => missing.push(request),
                Some(v)
                    if v.cpu_since
                        .is_some_and(|since| self.is_starting(pod, since)) =>
                {
                    unready.push(request);
                }
                Some(v) => loads.push((i128::from(v.value), request)),
            }
        }
        let measured = loads.len();
        let level = target.level(&loads)?;
        let is_rising = level.ratio > 1.0;
        if is_rising {
            loads.extend(
                missing
                    .into_iter()
                    .chain(unready)
                    .map(|request| (0, request)),
            );
        } else if level.ratio < 1.0 {
            loads.extend(
                missing
                    .into_iter()
                    .map(|request| (target.full_load(request), request)),
            );
        }
        let ratio = target.level(&loads)?.ratio;
        let count = ceil(ratio * loads.len() as f64);
        let replicas = if self.tolerated.contains(&ratio) || is_rising != (ratio > 1.0) {
            self.spec_replicas
        } else if loads.len() == measured {
            count
        } else if is_rising {
            count.max(self.spec_replicas)
        } else {
            count.min(self.spec_replicas)
        };
        Ok((replicas, level))
    }

    /// Returns the count for a single value with a target of the type `Value`.
    pub(super) fn for_value(&self, value: i64, target: i64) -> Outcome<i32> {
        let ratio = value as f64 / target as f64;
        if self.tolerated.contains(&ratio) {
            return Ok(self.spec_replicas);
        } else if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        }
        let ready = self
            .pods
            .iter()
            .filter(|p| phase(p) == "Running" && is_ready(p));
        Ok(ceil(ratio * ready.count() as f64))
    }

    /// Returns the count for a single value with a target for each replica, and the current value
    /// for each replica.
    pub(super) fn for_shared_value(&self, value: i64, target: i64) -> (i32, i64) {
        let (value, target, replicas) =
            (value as f64, target as f64, f64::from(self.status_replicas));
        let count = if self.tolerated.contains(&(value / (target * replicas))) {
            self.status_replicas
        } else {
            ceil(value / target)
        };
        (count, (value / replicas.max(1.0)).ceil() as i64)
    }

    /// Returns whether the CPU that a pod used from `since` on may be the cost of its start.
    fn is_starting(&self, pod: &TrimmedPod, since: Timestamp) -> bool {
        let start = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
        let (Some(start), Some(ready)) = (start, condition(pod, "Ready")) else {
            return true;
        };
        let is_early = |at: Timestamp, period: Duration| {
            at.duration_since(start.0)
                < SignedDuration::try_from(period).unwrap_or(SignedDuration::MAX)
        };
        let changed_at = ready
            .last_transition_time
            .as_ref()
            .map_or(Timestamp::MIN, |t| t.0);
        let is_unready = ready.status == "False";
        if is_early(self.now, self.options.autoscaler_cpu_initialization_period) {
            is_unready || since < changed_at
        } else {
            // It has never been ready.
            is_unready && is_early(changed_at, self.options.autoscaler_initial_readiness_delay)
        }
    }
}

impl PodTarget<'_> {
    fn level(self, loads: &[Load]) -> Outcome<Level> {
        let (total, requested) = loads
            .iter()
            .fold((0, 0), |sum: Load, l| (sum.0 + l.0, sum.1 + l.1));
        let average = total.checked_div(loads.len() as i128);
        let average = average
            .ok_or("did not receive metrics for targeted pods (pods might be unready)")?
            as i64;
        let (utilization, ratio) = match self {
            Self::Average(target) => (None, average as f64 / target as f64),
            Self::Utilization { percent, .. } => {
                let used = (total * 100).checked_div(requested);
                let used = used.ok_or("the requests of the targeted pods are zero")?;
                let used = i32::try_from(used).unwrap_or(i32::MAX);
                (Some(used), f64::from(used) / f64::from(percent))
            }
        };
        Ok(Level {
            average,
            utilization,
            ratio,
        })
    }

    fn full_load(self, request: i128) -> i128 {
        match self {
            Self::Average(target) => target.into(),
            Self::Utilization { percent, .. } => request * i128::from(percent.max(100)) / 100,
        }
    }

    /// Returns the request that a utilization refers to; 0 for an average.
    fn request_of(self, pod: &TrimmedPod) -> Outcome<i64> {
        let (
            Self::Utilization {
                resource,
                container,
                ..
            },
            Some(spec),
        ) = (self, &pod.spec)
        else {
            return Ok(0);
        };
        let name = pod.name_any();
        let of_pod = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
        if container.is_none() && of_pod.is_some_and(|requests| !requests.is_empty()) {
            let requests = pod.totals(Totals::SPEC, Side::Requests);
            let request = requests.get(resource).map(|request| request.to_milli());
            let missing = || format!("missing pod-level request for {resource} in Pod {name}");
            return request.filter(|request| *request > 0).ok_or_else(missing);
        }
        let init = spec.init_containers.iter().flatten();
        let sidecars = init.filter(|c| c.is_sidecar());
        let running = spec.containers.iter().chain(sidecars);
        let mut counted = running
            .filter(|c| container.is_none_or(|only| only == c.name))
            .peekable();
        if let (Some(container), None) = (container, counted.peek()) {
            return Err(format!("container {container} not found in Pod {name}"));
        }
        counted.try_fold(0, |sum: i64, c| {
            let request = c
                .resources
                .as_ref()
                .and_then(|r| r.requests.as_ref()?.get(resource));
            let missing = || {
                format!(
                    "missing request for {resource} in container {} of Pod {name}",
                    c.name
                )
            };
            let request = request.and_then(ParsedQuantity::of).ok_or_else(missing)?;
            Ok(sum.saturating_add(request.to_milli()))
        })
    }
}

fn ceil(replicas: f64) -> i32 {
    replicas.ceil().max(0.0) as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::{api_time, at};
    use serde_json::json;

    fn utilization(percent: i32, container: Option<&str>) -> PodTarget<'_> {
        PodTarget::Utilization {
            percent,
            resource: "cpu",
            container,
        }
    }

    /// Returns the count for pods that request one core, with a target of 50%. Each word of `pods`
    /// is `[STATE:]MILLICORES`, with `?` for no value.
    fn count(spec_replicas: i32, pods: &str) -> Option<i32> {
        let mut values = PodValues::new();
        let pods = Vec::from_iter(pods.split(' ').enumerate().map(|(i, word)| {
            let (state, value) = word.split_once(':').unwrap_or(("Running", word));
            let (phase, start, ready, changed) = match state {
                "just-ready" => ("Running", -60, "True", -5),
                "never-ready" => ("Running", -900, "False", -899),
                "overloaded" => ("Running", -900, "False", -100),
                phase => (phase, -900, "True", -890),
            };
            let cpu_since = Some(at(-15));
            values.extend(value.parse().map(|value| (i.to_string(), PodValue { value, cpu_since })));
            let ready = json!({"type": "Ready", "status": ready, "lastTransitionTime": api_time(at(changed))});
            let pod = json!({
                "metadata": {"name": i.to_string()},
                "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]},
                "status": {"phase": phase, "startTime": api_time(at(start)), "conditions": [ready]},
            });
            serde_json::from_value(pod).unwrap()
        }));
        let calculator = Calculator {
            pods: &pods,
            spec_replicas,
            status_replicas: spec_replicas,
            tolerated: 0.9..=1.1,
            options: &Options::default(),
            now: at(0),
        };
        Some(calculator.for_pods(&values, utilization(50, None)).ok()?.0)
    }

    #[test]
    fn unready_and_missing_pods_dampen_a_change_and_never_reverse_it() {
        for (current, pods, expected) in [
            (2, "1000 1000", Some(4)),
            (2, "550 550", Some(2)),
            (2, "560 560", Some(3)),
            (4, "100 100 100 100", Some(1)),
            (4, "100 100 100 ?", Some(3)),
            (3, "400 ? ?", Some(3)),
            (3, "600 ? ?", Some(3)),
            (2, "2000 ?", Some(4)),
            (3, "100 100 Pending:?", Some(1)),
            (2, "1000 just-ready:9000", Some(2)),
            (2, "1000 never-ready:9000", Some(2)),
            (2, "1000 overloaded:2000", Some(6)),
            (1, "1000 Failed:9000", Some(2)),
            (2, "100 100 100 ?", Some(2)),
            (9, "2000 ?", Some(9)),
            (2, "just-ready:100 ?", None),
        ] {
            assert_eq!(count(current, pods), expected, "{current} replicas: {pods}");
        }
    }

    #[test]
    fn request_covers_sidecars_one_container_or_the_pod_level() {
        let requests = |cpu| json!({"requests": {"cpu": cpu}});
        let sidecar = json!({"name": "s", "restartPolicy": "Always", "resources": requests("20m")});
        let mut spec = json!({
            "containers": [{"name": "a", "resources": requests("100m")}],
            "initContainers": [{"name": "init"}, sidecar],
        });
        let request = |spec: &serde_json::Value, container| {
            let pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec}));
            utilization(50, container).request_of(&pod.unwrap())
        };
        assert_eq!(request(&spec, None), Ok(120));
        assert_eq!(
            request(&spec, Some("init")).unwrap_err(),
            "container init not found in Pod p"
        );
        spec["containers"][0]["resources"].take();
        assert_eq!(
            request(&spec, None).unwrap_err(),
            "missing request for cpu in container a of Pod p"
        );
        spec["resources"] = requests("2");
        assert_eq!(request(&spec, None), Ok(2000));
        assert_eq!(request(&spec, Some("s")), Ok(20));
    }
}
