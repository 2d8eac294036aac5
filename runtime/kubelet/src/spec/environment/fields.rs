//! The downward API: `fieldRef` and `resourceFieldRef`.
//!
//! Sources: `pkg/fieldpath/fieldpath.go` and `pkg/api/v1/resource/helpers.go`.

use super::{ConfigError, References};
use crate::spec::quantity::{ResourceList, divided, milli};
use k8s_openapi::{
    api::core::v1::{Container, Pod},
    apimachinery::pkg::api::resource::Quantity,
};
use std::{collections::BTreeMap, fmt::Write, net::IpAddr};

/// Returns the downward API value at `path`, such as `metadata.labels['app']`.
pub(crate) fn field(pod: &Pod, path: &str, refs: &References) -> Result<String, ConfigError> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let first = |ips: &[IpAddr]| ips.first().map(ToString::to_string);
    let all = |ips: &[IpAddr]| {
        let texts: Vec<_> = ips.iter().map(ToString::to_string).collect();
        Some(texts.join(","))
    };
    let value = match path {
        "metadata.name" => meta.name.clone(),
        "metadata.namespace" => meta.namespace.clone(),
        "metadata.uid" => meta.uid.clone(),
        "metadata.labels" => Some(format_map(meta.labels.as_ref())),
        "metadata.annotations" => Some(format_map(meta.annotations.as_ref())),
        "spec.nodeName" => spec.and_then(|s| s.node_name.clone()),
        "spec.serviceAccountName" => spec.and_then(|s| s.service_account_name.clone()),
        "status.hostIP" => first(&refs.host_ips),
        "status.hostIPs" => all(&refs.host_ips),
        "status.podIP" => first(&refs.pod_ips),
        "status.podIPs" => all(&refs.pod_ips),
        _ => {
            let (map, key) = path
                .strip_suffix("']")
                .and_then(|p| p.split_once("['"))
                .ok_or_else(|| ConfigError(format!("unsupported fieldPath: {path}")))?;
            let map = match map {
                "metadata.labels" => &meta.labels,
                "metadata.annotations" => &meta.annotations,
                _ => return Err(ConfigError(format!("unsupported fieldPath: {path}"))),
            };
            map.as_ref().and_then(|m| m.get(key).cloned())
        }
    };
    Ok(value.unwrap_or_default())
}

/// Formats a map with one `key="value"` per line, as in downward API files.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines = map.into_iter().flatten().map(|(k, v)| {
        let mut line = format!("{k}=\"");
        for c in v.chars() {
            match c {
                '"' => line.push_str("\\\""),
                '\\' => line.push_str("\\\\"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                '\t' => line.push_str("\\t"),
                c if c.is_control() => {
                    write!(line, "\\x{:02x}", c as u32).expect("writing to a String cannot fail");
                }
                c => line.push(c),
            }
        }
        line.push('"');
        line
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns an entry that is not zero. A limit of zero is no limit.
fn limit<'a>(limits: &'a ResourceList, name: &str) -> Option<&'a Quantity> {
    limits.get(name).filter(|amount| milli(amount) != Some(0))
}

/// Returns a container's request or limit, such as `limits.cpu`, in units of `divisor`, rounded up.
/// An unset limit defaults to the allocatable amount, except for huge pages, of which a container
/// gets only those that it asks for (`MergeContainerResourceLimits` in pkg/api/v1/resource).
pub(crate) fn resource(
    container: &Container,
    name: &str,
    divisor: Option<&Quantity>,
    allocatable: &ResourceList,
) -> Result<String, ConfigError> {
    let r = container.resources.as_ref();
    let unsupported = || ConfigError(format!("unsupported container resource: {name}"));
    let (which, what) = name.split_once('.').ok_or_else(unsupported)?;
    let amount = match which {
        "limits" => r.and_then(|r| limit(r.limits.as_ref()?, what)).or_else(|| {
            allocatable
                .get(what)
                .filter(|_| !what.starts_with("hugepages-"))
        }),
        "requests" => r.and_then(|r| {
            r.requests
                .as_ref()
                .and_then(|a| a.get(what))
                .or_else(|| r.limits.as_ref()?.get(what))
        }),
        _ => return Err(unsupported()),
    };
    let amount = amount.and_then(|q| divided(q, divisor)).unwrap_or(0);
    Ok(amount.to_string())
}
