//! The fields of a KubeletConfiguration, as flags of the kubelet.
//!
//! Source: `AddKubeletConfigFlags` in `cmd/kubelet/app/options/options.go`.

use crate::{Context, Outcome, config::Setting, text_file};
use luthier_object::{limits::MAX_VALUES, wire::read_manifests};
use serde_json::Value;
use std::path::Path;

/// The fields whose flag is not their own name with dashes.
#[rustfmt::skip]
const RENAMED: &[(&str, &str)] = &[
    ("authentication.anonymous.enabled", "anonymous-auth"),
    ("authentication.webhook.cacheTTL", "authentication-token-webhook-cache-ttl"),
    ("authentication.webhook.enabled", "authentication-token-webhook"),
    ("authentication.x509.clientCAFile", "client-ca-file"),
    ("contentType", "kube-api-content-type"),
    ("cpuCFSQuota", "cpu-cfs-quota"),
    ("cpuCFSQuotaPeriod", "cpu-cfs-quota-period"),
    ("crashLoopBackOff.maxContainerRestartPeriod", "max-container-restart-period"),
    ("enableContentionProfiling", "contention-profiling"),
    ("enableProfilingHandler", "profiling"),
    ("eventRecordQPS", "event-qps"),
    ("failCgroupV1", "fail-cgroupv1"),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold"),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold"),
    ("imageMaximumGCAge", "image-maximum-gc-age"),
    ("imageMinimumGCAge", "minimum-image-ttl-duration"),
    ("kubeAPIBurst", "kube-api-burst"),
    ("kubeAPIQPS", "kube-api-qps"),
    ("logging.flushFrequency", "log-flush-frequency"),
    ("logging.verbosity", "v"),
    ("memorySwap.swapBehavior", "swap-behavior"),
    ("podPidsLimit", "pod-max-pids"),
    ("registryPullQPS", "registry-qps"),
    ("reservedSystemCPUs", "reserved-cpus"),
    ("runOnce", "runonce"),
    ("serverTLSBootstrap", "rotate-server-certificates"),
    ("staticPodPath", "pod-manifest-path"),
    ("staticPodURL", "manifest-url"),
    ("staticPodURLHeader", "manifest-url-header"),
];

/// The fields that hold further fields. Any other mapping is the value of one flag.
const SECTIONS: [&str; 5] = [
    "authentication",
    "authorization",
    "crashLoopBackOff",
    "logging",
    "memorySwap",
];

/// Reads the file that `config` names. As for the kubelet, flags take precedence over its fields.
pub(super) fn read(config: &Setting) -> Outcome<Vec<Setting>> {
    let path = Path::new(&config.value);
    let documents = read_manifests(&text_file::read(path)?, MAX_VALUES).context(path.display())?;
    let mut fields = Vec::new();
    match &documents[..] {
        [only] if only["kind"] == "KubeletConfiguration" => flatten("", only, &mut fields),
        _ => return Err("expected one KubeletConfiguration").context(path.display()),
    }

    let mut settings = Vec::new();
    for (field, mut value) in fields {
        // Generated files have Go's zero values, which stand for the defaults.
        if value == "0s" || (value == "0" && matches!(field.as_str(), "maxPods" | "port")) {
            continue;
        }
        if matches!(field.as_str(), "staticPodPath" | "resolvConf") && !value.is_empty() {
            value = path.with_file_name(&value).display().to_string();
        }
        settings.push(Setting {
            name: flag_name(&field),
            is_fallback: true,
            ..config.inner(&field, &value)
        });
    }
    Ok(settings)
}

fn flatten(prefix: &str, section: &Value, fields: &mut Vec<(String, String)>) {
    for (key, value) in section.as_object().into_iter().flatten() {
        let field = format!("{prefix}{key}");
        if value.is_object() && SECTIONS.iter().any(|name| field.starts_with(name)) {
            flatten(&format!("{field}."), value, fields);
        } else if !value.is_null() && !matches!(field.as_str(), "apiVersion" | "kind") {
            let text = flag_value(&field, value);
            fields.push((field, text));
        }
    }
}

fn flag_name(field: &str) -> String {
    if let Some((_, flag)) = RENAMED.iter().find(|(name, _)| *name == field) {
        return (*flag).to_owned();
    }

    let mut name = String::new();
    let mut follows_lowercase = false;
    for letter in field.chars() {
        if letter.is_ascii_uppercase() && follows_lowercase {
            name.push('-');
        }
        follows_lowercase = letter.is_ascii_lowercase();
        name.push(letter.to_ascii_lowercase());
    }
    name.replace('.', "-")
}

fn flag_value(field: &str, value: &Value) -> String {
    let part = |key: &str| flag_value("", &value[key]);
    match (field, value) {
        (_, Value::Null) => String::new(),
        (_, Value::String(text)) => text.clone(),
        (_, Value::Array(items)) => {
            Vec::from_iter(items.iter().map(|item| flag_value(field, item))).join(",")
        }
        ("registerWithTaints", _) => {
            format!("{}={}:{}", part("key"), part("value"), part("effect"))
        }
        ("shutdownGracePeriodByPodPriority", _) => {
            format!(
                "{}={}s",
                part("priority"),
                part("shutdownGracePeriodSeconds")
            )
        }
        (_, Value::Object(entries)) => {
            let is_threshold = matches!(field, "evictionHard" | "evictionSoft");
            let sign = if is_threshold { '<' } else { '=' };
            Vec::from_iter(
                entries
                    .keys()
                    .map(|key| format!("{key}{sign}{}", part(key))),
            )
            .join(",")
        }
        (_, other) => other.to_string(),
    }
}
