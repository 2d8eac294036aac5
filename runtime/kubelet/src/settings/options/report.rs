//! The options as the values of flags, and as the fields of a KubeletConfiguration
//! (staging/src/k8s.io/kubelet/config/v1beta1/types.go).

use super::{KubeletOptions, PROVIDER_BIN_DIR_FLAG, PROVIDER_CONFIG_FLAG};
use crate::{
    settings::thresholds::{Amount, Signal},
    spec::quantity::from_units,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

impl KubeletOptions {
    /// Returns the fields of a KubeletConfiguration. Those that are not set are null.
    pub(crate) fn configuration_fields(&self) -> Vec<(&'static str, Value)> {
        let by_priority = self.shutdown.by_priority.iter().map(|(priority, period)| {
            json!({"priority": priority, "shutdownGracePeriodSeconds": period.as_secs()})
        });
        let mut fields = Vec::from_iter(
            self.plain_settings()
                .into_iter()
                .map(|(_, field, value)| (field, value)),
        );
        fields.push(("shutdownGracePeriodByPodPriority", by_priority.collect()));
        fields.push((
            "memorySwap",
            json!({"swapBehavior": self.swap_behavior.to_string()}),
        ));
        fields.push((
            "crashLoopBackOff",
            json!({"maxContainerRestartPeriod": duration(self.crash_loop.max_back_off)}),
        ));
        fields
    }

    /// Returns the value of each flag, in the syntax of [`with_flag`](Self::with_flag).
    pub(crate) fn flag_values(&self) -> BTreeMap<&'static str, String> {
        let periods = self.shutdown.by_priority.iter();
        let periods = Value::from_iter(
            periods.map(|(priority, period)| (priority.to_string(), duration(*period))),
        );
        let others = [
            ("shutdown-grace-period-by-pod-priority", periods),
            (
                "max-container-restart-period",
                duration(self.crash_loop.max_back_off),
            ),
            ("swap-behavior", json!(self.swap_behavior.to_string())),
            (PROVIDER_CONFIG_FLAG, path(&self.provider_config)),
            (PROVIDER_BIN_DIR_FLAG, path(&self.provider_bin_dir)),
        ];

        let plain = self
            .plain_settings()
            .into_iter()
            .map(|(flag, _, value)| (flag, value));
        plain
            .chain(others)
            .map(|(flag, value)| (flag, flag_text(flag, &value)))
            .collect()
    }

    /// Returns the flag, the field and the value of each setting that has one form in both.
    fn plain_settings(&self) -> Vec<(&'static str, &'static str, Value)> {
        let Self {
            eviction,
            image_gc,
            shutdown,
            logs,
            ..
        } = self;
        let soft_grace = eviction.soft_grace.iter();
        let soft_grace = soft_grace.map(|(signal, period)| (signal.name(), duration(*period)));
        let max_pod_grace = eviction
            .max_pod_grace
            .map_or(json!(-1), |period| json!(period.as_secs()));
        vec![
            ("eviction-hard", "evictionHard", amounts(&eviction.hard)),
            ("eviction-soft", "evictionSoft", amounts(&eviction.soft)),
            (
                "eviction-soft-grace-period",
                "evictionSoftGracePeriod",
                soft_grace.collect(),
            ),
            (
                "eviction-minimum-reclaim",
                "evictionMinimumReclaim",
                amounts(&eviction.minimum_reclaim),
            ),
            (
                "eviction-max-pod-grace-period",
                "evictionMaxPodGracePeriod",
                max_pod_grace,
            ),
            (
                "eviction-pressure-transition-period",
                "evictionPressureTransitionPeriod",
                duration(eviction.transition_period),
            ),
            (
                "system-reserved",
                "systemReserved",
                resources(&self.system_reserved),
            ),
            (
                "kube-reserved",
                "kubeReserved",
                resources(&self.kube_reserved),
            ),
            (
                "image-gc-high-threshold",
                "imageGCHighThresholdPercent",
                json!(image_gc.high_percent),
            ),
            (
                "image-gc-low-threshold",
                "imageGCLowThresholdPercent",
                json!(image_gc.low_percent),
            ),
            (
                "minimum-image-ttl-duration",
                "imageMinimumGCAge",
                duration(image_gc.min_age),
            ),
            (
                "image-maximum-gc-age",
                "imageMaximumGCAge",
                duration(image_gc.max_age),
            ),
            (
                "shutdown-grace-period",
                "shutdownGracePeriod",
                duration(shutdown.total),
            ),
            (
                "shutdown-grace-period-critical-pods",
                "shutdownGracePeriodCriticalPods",
                duration(shutdown.critical),
            ),
            (
                "pod-manifest-path",
                "staticPodPath",
                path(&self.static_pod_path),
            ),
            (
                "pod-max-pids",
                "podPidsLimit",
                self.pod_max_pids.map_or(json!(-1), Value::from),
            ),
            (
                "container-log-max-size",
                "containerLogMaxSize",
                quantity("", logs.max_file_bytes),
            ),
            (
                "container-log-max-files",
                "containerLogMaxFiles",
                json!(logs.max_files),
            ),
        ]
    }
}

fn flag_text(flag: &str, value: &Value) -> String {
    let is_threshold = matches!(flag, "eviction-hard" | "eviction-soft");
    let separator = if is_threshold { '<' } else { '=' };
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Object(pairs) => {
            let pairs = pairs
                .iter()
                .map(|(key, value)| format!("{key}{separator}{}", flag_text(flag, value)));
            Vec::from_iter(pairs).join(",")
        }
        other => other.to_string(),
    }
}

fn amounts(all: &BTreeMap<Signal, Amount>) -> Value {
    let pairs = all.iter().map(|(signal, amount)| match amount {
        Amount::Units(units) => (signal.name(), quantity(signal.resource(), *units)),
        Amount::Percent(percent) => (signal.name(), json!(format!("{percent}%"))),
    });
    pairs.collect()
}

fn resources(all: &BTreeMap<String, u64>) -> Value {
    all.iter()
        .map(|(name, units)| (name.as_str(), quantity(name, *units)))
        .collect()
}

fn quantity(resource: &str, units: u64) -> Value {
    json!(from_units(resource, units.into()))
}

fn path(path: &Option<PathBuf>) -> Value {
    json!(path.as_ref().map(|path| path.display().to_string()))
}

/// Formats a duration in Go's syntax, such as `1h0m1.5s`.
fn duration(duration: Duration) -> Value {
    let minutes = duration.as_secs() / 60;
    let seconds = (duration - Duration::from_secs(60 * minutes)).as_nanos() as f64 / 1e9;
    json!(match minutes {
        0 => format!("{seconds}s"),
        1..60 => format!("{minutes}m{seconds}s"),
        _ => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_flags_are_complete_and_reproduce_the_options() {
        let set = |options: KubeletOptions, (flag, value): (&str, &str)| {
            options.with_flag(flag, value).unwrap()
        };
        let changed = [
            ("eviction-soft", "memory.available<1Gi,pid.available<2.5%"),
            ("eviction-soft-grace-period", "memory.available=1h1.5s"),
            ("eviction-max-pod-grace-period", "-1"),
            ("system-reserved", "cpu=1500m,memory=1G"),
            ("shutdown-grace-period-by-pod-priority", "-5=90s,7=1s"),
            ("pod-manifest-path", "/manifests"),
            ("pod-max-pids", "100"),
            ("max-container-restart-period", "45s"),
            ("swap-behavior", "LimitedSwap"),
        ];
        let options = changed.into_iter().fold(KubeletOptions::default(), set);

        let values = options.flag_values();
        let all = KubeletOptions::FLAGS
            .iter()
            .map(|flag| (flag.name, values[flag.name].as_str()));
        assert_eq!(all.fold(KubeletOptions::default(), set), options);
    }
}
