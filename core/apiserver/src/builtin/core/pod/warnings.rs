//! The warnings for a valid pod or template.
//!
//! Source: `pkg/api/pod/warnings.go`.

use super::{
    CONTAINER_LISTS, each_container,
    placement::{PREFERRED, REQUIRED, each_pod_term},
    profile,
};
use crate::{
    builtin::core::{claim, node, resources::fractional_bytes},
    validation::{Field, Seen, address, name},
};
use std::borrow::Cow;

/// Annotations without effect, and the fields that replaced them.
const OBSOLETE_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "priorityClassName",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "securityContext.sysctls",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "securityContext.sysctls",
    ),
];
const REMOVED_VOLUMES: [&str; 9] = [
    "cephfs",
    "flocker",
    "gitRepo",
    "glusterfs",
    "photonPersistentDisk",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
];

pub(super) fn of_pod(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if old.is_some() {
        return;
    }
    let name = new.dig("metadata.name");
    if !name::is_label(&name.text()) {
        warn(
            &name,
            "becomes the pod's host name, so a DNS label is recommended: at most 63 characters and no dots",
            warnings,
        );
    }
    of_content(new, warnings);
}

/// Adds the warnings that pods and templates share.
pub(super) fn of_content(pod: &Field<'_>, warnings: &mut Vec<String>) {
    let spec = pod.get("spec");
    let annotations = pod.dig("metadata.annotations");
    placement(&spec, warnings);
    for (key, field) in OBSOLETE_ANNOTATIONS {
        if let Some(annotation) = annotations.key(key).present() {
            warn(
                &annotation,
                &format!("has no effect; use {field}"),
                warnings,
            );
        }
    }
    profile::seccomp_warnings(pod, warnings);
    spec.get("volumes")
        .items()
        .for_each(|one| volume(&one, warnings));
    for (list, key) in [
        (spec.get("hostAliases"), "ip"),
        (spec.get("imagePullSecrets"), "name"),
    ] {
        let mut seen = Seen::new();
        for item in list.items() {
            if item.get(key).is_empty() {
                warn(&item.get(key), "is empty", warnings);
            }
            if !seen.insert(item.peek(key).text()) {
                warn(
                    &item.get(key),
                    &format!("duplicate {key} {:?}", item.get(key).text()),
                    warnings,
                );
            }
            address::address_warnings(&item.get("ip"), warnings);
        }
    }
    bytes(&spec.get("overhead"), warnings);
    each_container(&spec, &mut |container| {
        bytes(&container.dig("resources.limits"), warnings);
        bytes(&container.dig("resources.requests"), warnings);
        variables(&container.get("env"), warnings);
    });
    ports(&spec, warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int() < 0 {
        warn(&grace, "a negative value counts as 1", warnings);
    }
    for server in spec.dig("dnsConfig.nameservers").items() {
        address::address_warnings(&server, warnings);
    }
}

fn warn(field: &Field<'_>, text: &str, warnings: &mut Vec<String>) {
    warnings.push(format!("{}: {text}", field.path()));
}

fn placement(spec: &Field<'_>, warnings: &mut Vec<String>) {
    for (key, label) in spec.get("nodeSelector").entries() {
        node_label(&label, key, warnings);
    }
    let nodes = spec.dig("affinity.nodeAffinity");
    for term in nodes.get(REQUIRED).get("nodeSelectorTerms").items() {
        node::term_warnings(&term, warnings);
    }
    for weighted in nodes.get(PREFERRED).items() {
        let term = weighted.get("preference");
        node::term_warnings(&term, warnings);
    }
    for constraint in spec.get("topologySpreadConstraints").items() {
        let key = constraint.get("topologyKey");
        node_label(&key, &key.text(), warnings);
        missing_selector(&constraint, warnings);
    }
    each_pod_term(&spec.get("affinity"), &mut |term| {
        missing_selector(term, warnings);
    });
}

fn node_label(field: &Field<'_>, key: &str, warnings: &mut Vec<String>) {
    if let Some(advice) = node::deprecated_label(key) {
        warn(field, advice, warnings);
    }
}

fn missing_selector(term: &Field<'_>, warnings: &mut Vec<String>) {
    if !term.get("labelSelector").exists() {
        warn(
            &term.get("labelSelector"),
            "is missing, so no pod is selected",
            warnings,
        );
    }
}

fn volume(volume: &Field<'_>, warnings: &mut Vec<String>) {
    let mut paths = Vec::new();
    for (kind, source) in volume.entries() {
        if REMOVED_VOLUMES.contains(&kind) {
            warn(
                &volume.get(kind),
                "deprecated; nodes no longer mount this type of volume",
                warnings,
            );
        }
        paths.extend(
            source
                .peek("items")
                .each()
                .map(|item| item.peek("path").text()),
        );
    }
    let sources = volume.dig("projected.sources");
    for source in sources.items() {
        if source.is_empty() {
            warn(&source, "has no supported source", warnings);
        }
        for list in ["configMap.items", "secret.items", "downwardAPI.items"] {
            paths.extend(
                source
                    .peek(list)
                    .each()
                    .map(|item| item.peek("path").text()),
            );
        }
        paths.extend(
            source
                .peek("serviceAccountToken.path")
                .present()
                .map(|path| path.text()),
        );
    }
    overlapping_paths(volume, &mut paths, warnings);
    if let Some(spec) = volume.dig("ephemeral.volumeClaimTemplate.spec").present() {
        claim::spec_warnings(&spec, warnings);
    }
}

fn overlapping_paths(volume: &Field<'_>, paths: &mut [Cow<'_, str>], warnings: &mut Vec<String>) {
    // In this order, a directory comes directly before its contents.
    paths.sort_unstable_by(|a, b| a.split('/').cmp(b.split('/')));
    for (first, next) in paths.iter().zip(paths.iter().skip(1)) {
        let rest = next.strip_prefix(first.trim_end_matches('/'));
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
            warn(
                volume,
                &format!("overlapping paths {first:?} and {next:?}"),
                warnings,
            );
        }
    }
}

fn bytes(amounts: &Field<'_>, warnings: &mut Vec<String>) {
    fractional_bytes(&amounts.key("memory"), warnings);
    fractional_bytes(&amounts.key("ephemeral-storage"), warnings);
}

fn variables(variables: &Field<'_>, warnings: &mut Vec<String>) {
    let mut names = Seen::new();
    for variable in variables
        .items()
        .filter(|variable| !names.insert(variable.peek("name").text()))
    {
        let (name, value) = (variable.peek("name").text(), variable.peek("value").text());
        // A value such as `$(PATH):/opt` extends the earlier one on purpose.
        let reference = format!("$({name})");
        if value == reference || !value.contains(&reference) {
            warn(
                &variable,
                &format!("hides previous definition of {name:?}, and apply may keep only one"),
                warnings,
            );
        }
    }
}

/// The use of one container port, as far as it matters for conflicts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Exposure {
    Any,
    /// On this port of the host, or on none for 0; and whether on all of its addresses.
    Host(i64, bool),
}

fn ports(spec: &Field<'_>, warnings: &mut Vec<String>) {
    let (mut names, mut uses) = (Seen::new(), Seen::new());
    let lists = CONTAINER_LISTS.map(|list| spec.get(list));
    for container in lists.iter().flat_map(Field::items) {
        for (port, field) in container
            .peek("ports")
            .each()
            .zip(container.get("ports").items())
        {
            let host = port.get("hostPort").int();
            let is_everywhere = port.get("hostIP").is_empty();
            if host == 0 && !is_everywhere {
                warn(&field, "hostIP has no effect without hostPort", warnings);
            }
            let key = |exposure| {
                (
                    port.peek("containerPort").int(),
                    port.peek("protocol").text(),
                    exposure,
                )
            };
            let is_used =
                |host, is_everywhere| uses.contains(&key(Exposure::Host(host, is_everywhere)));
            let overlaps = host == 0
                || is_used(0, true)
                || is_used(0, false)
                || is_used(host, true)
                || is_everywhere && is_used(host, false);
            if !uses.insert(key(Exposure::Any)) && overlaps {
                warn(
                    &field,
                    "duplicate port definition: an earlier one has this containerPort and protocol",
                    warnings,
                );
            }
            uses.insert(key(Exposure::Host(host, is_everywhere)));
            if !port.get("name").is_empty() && !names.insert(port.peek("name").text()) {
                warn(
                    &field,
                    "duplicate port name: Services and probes use the first port that has it",
                    warnings,
                );
            }
        }
    }
}
