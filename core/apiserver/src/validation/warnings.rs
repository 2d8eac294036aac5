//! Warnings for valid but suspicious or deprecated values, sent in `Warning` headers with
//! Kubernetes' messages.

use super::{
    field::Field,
    name::{self, is_label},
    resources::amount,
};
use crate::{
    preparation::{APP_ARMOR, app_armor_profile},
    status::go_quote,
    tree::Tree,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use std::collections::{BTreeMap, BTreeSet};

const OLD_LABELS: [(&str, &str); 8] = [
    (
        "beta.kubernetes.io/arch",
        r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
    ),
    (
        "beta.kubernetes.io/os",
        r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#,
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#,
    ),
    (
        "beta.kubernetes.io/instance-type",
        r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#,
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    (
        "node-role.kubernetes.io/master",
        r#"use "node-role.kubernetes.io/control-plane" instead"#,
    ),
];
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        r#"non-functional in v1.16+; use the "priorityClassName" field instead"#,
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        r#"non-functional in v1.11+; use the "sysctls" field instead"#,
    ),
];
const OLD_VOLUMES: [(&str, &str); 9] = [
    (
        "photonPersistentDisk",
        "deprecated in v1.11, non-functional in v1.16+",
    ),
    (
        "gitRepo",
        "deprecated in v1.11, and disabled by default in v1.33+",
    ),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];
const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";
const MOUNTABLE: &str = "kubernetes.io/enforce-mountable-secrets";
const NO_SELECTOR: &str = "a null labelSelector results in matching no pod";

/// Returns the warnings for a valid object. Values unchanged from `old` are not reported again.
pub(crate) fn warnings(group: &str, plural: &str, new: &Tree, old: Option<&Tree>) -> Vec<String> {
    let new = Field::root(new);
    let old = old.map(Field::root);
    let mut all = Vec::new();
    let (metadata, spec) = (new.get("metadata"), new.get("spec"));
    let annotations = metadata.get("annotations");
    let changed = old.is_none_or(|old| !old.get("spec").same(&spec));
    let called = metadata.get("name").text();
    let of_pods = matches!(
        (group, plural),
        (
            "" | "apps",
            "deployments" | "replicasets" | "replicationcontrollers"
        ) | ("batch", "jobs" | "cronjobs")
    );
    if old.is_none() && of_pods && !is_label(&called) {
        let faults = name::label(&called).join(" ");
        all.push(format!(
            "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is recommended: [{faults}]"
        ));
    }
    match (group, plural) {
        ("", "pods") if changed => pod(&new, "", &mut all),
        ("", "podtemplates") => pod(&new.get("template"), "template.", &mut all),
        ("batch", "cronjobs") if changed => {
            let template = spec.get("jobTemplate");
            let job = template.get("spec");
            let path = "spec.jobTemplate.spec.template.";
            pod(&job.get("template"), path, &mut all);
        }
        ("apps" | "batch", _) | ("", "replicationcontrollers") if changed => {
            pod(&spec.get("template"), "spec.template.", &mut all);
        }
        ("", "services") => service(&new, &mut all),
        ("networking.k8s.io", "ingresses")
            if old.is_none()
                && annotations.get(INGRESS_CLASS).exists()
                && !spec.get("ingressClassName").exists() =>
        {
            all.push(format!(
                "annotation {INGRESS_CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
            ));
        }
        ("", "secrets") if new.get("type").text() == "kubernetes.io/tls" => {
            let data = new.get("data");
            for (key, of) in [("tls.crt", "certificate"), ("tls.key", "key")] {
                let text = STANDARD.decode(data.get(key).text().as_bytes());
                let text = String::from_utf8(text.unwrap_or_default()).unwrap_or_default();
                if !text.contains("-----BEGIN ") {
                    all.push(format!("tls: failed to find any PEM data in {of} input"));
                    break;
                }
            }
        }
        ("", "serviceaccounts") if annotations.get(MOUNTABLE).exists() => all.push(format!(
            "metadata.annotations[{MOUNTABLE}]: deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets"
        )),
        ("", "persistentvolumeclaims" | "persistentvolumes")
            if annotations.get(STORAGE_CLASS).exists() =>
        {
            all.push(format!(
                "metadata.annotations[{STORAGE_CLASS}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
            ));
        }
        _ => {}
    }
    if (group, plural) == ("", "persistentvolumes") {
        volume(&spec, &mut all);
    }
    all
}

/// Returns the warnings for a valid custom resource.
pub(crate) fn custom_warnings(new: &Tree, old: Option<&Tree>) -> Vec<String> {
    let finalizers = |tree: &Tree| -> BTreeSet<String> {
        let list = tree.path(&["metadata", "finalizers"]).into_iter();
        let texts = list.flat_map(|list| tree.items(list));
        texts
            .filter_map(|at| Some(tree.str(at)?.into_owned()))
            .collect()
    };
    let before = old.map(finalizers).unwrap_or_default();
    let standard = ["kubernetes", "orphan", "foregroundDeletion"];
    finalizers(new)
        .difference(&before)
        .filter(|name| !name.contains('/') && !standard.contains(&&***name))
        .map(|name| {
            format!(
                "metadata.finalizers: {}: prefer a domain-qualified finalizer name including a path (/) to avoid accidental conflicts with other finalizer writers",
                go_quote(name)
            )
        })
        .collect()
}

fn volume(spec: &Field<'_>, all: &mut Vec<String>) {
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if policy.text() == "Recycle" {
        all.push("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".into());
    }
    let old = OLD_VOLUMES
        .iter()
        .filter(|(kind, _)| spec.get(kind).exists());
    all.extend(old.map(|(kind, why)| format!("spec.{kind}: {why}")));
}

fn service(new: &Field<'_>, all: &mut Vec<String>) {
    let (metadata, spec) = (new.get("metadata"), new.get("spec"));
    let annotations = metadata.get("annotations");
    let hints = "service.kubernetes.io/topology-aware-hints";
    if annotations.get(hints).exists() {
        all.push(format!(
            "annotation {hints} is deprecated, please use service.kubernetes.io/topology-mode instead"
        ));
    }
    let kind = spec.get("type").text();
    let outside = !spec.get("externalIPs").is_empty();
    let headless = kind == "ClusterIP" && spec.get("clusterIP").text() == "None";
    if headless {
        let ignored = [
            ("loadBalancerIP", !spec.get("loadBalancerIP").is_empty()),
            ("externalIPs", outside),
            (
                "SessionAffinity",
                spec.get("sessionAffinity").text() != "None",
            ),
        ];
        for (field, _) in ignored.iter().filter(|(_, set)| *set) {
            all.push(format!("spec.{field} is ignored for headless services"));
        }
    }
    match &*kind {
        "ExternalName" if outside => {
            all.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
        }
        _ if outside && !headless => all.push(
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters"
                .into(),
        ),
        _ => {}
    }
    if kind != "ExternalName" && !spec.get("externalName").is_empty() {
        all.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".into());
    }
    if spec.get("trafficDistribution").text() == "PreferClose" {
        all.push(
            "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\""
                .into(),
        );
    }
}

/// Adds the warnings for a pod or template. `path` is its field path, with a trailing dot.
fn pod(pod: &Field<'_>, path: &str, all: &mut Vec<String>) {
    let (metadata, spec) = (pod.get("metadata"), pod.get("spec"));
    let annotations = metadata.get("annotations");
    for (label, _) in spec.get("nodeSelector").entries() {
        if let Some((_, why)) = OLD_LABELS.iter().find(|(l, _)| *l == label) {
            all.push(format!("{path}spec.nodeSelector[{label}]: {why}"));
        }
    }
    for (i, one) in spec.get("topologySpreadConstraints").items().enumerate() {
        let key = one.get("topologyKey").text();
        let at = format!("{path}spec.topologySpreadConstraints[{i}]");
        if let Some((_, why)) = OLD_LABELS.iter().find(|(l, _)| *l == key) {
            all.push(format!("{at}.topologyKey: {key} is {why}"));
        }
        if !one.get("labelSelector").exists() {
            all.push(format!("{at}.labelSelector: {NO_SELECTOR}"));
        }
    }
    for (key, why) in OLD_ANNOTATIONS {
        if annotations.get(key).exists() {
            all.push(format!("{path}metadata.annotations[{key}]: {why}"));
        }
    }
    volumes(&spec.get("volumes"), path, all);
    for (list, field, what) in [
        ("hostAliases", "ip", "ip"),
        ("imagePullSecrets", "name", "name"),
    ] {
        let mut seen = BTreeSet::new();
        for (i, item) in spec.get(list).items().enumerate() {
            let value = item.get(field).text().into_owned();
            if !seen.insert(value.clone()) {
                let value = go_quote(&value);
                all.push(format!(
                    "{path}spec.{list}[{i}].{field}: duplicate {what} {value}"
                ));
            }
        }
    }
    containers(&spec, &annotations, path, all);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.number().is_some_and(|g| g < 0) {
        all.push(format!(
            "{path}spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1"
        ));
    }
    let affinity = spec.get("affinity");
    for near in ["podAffinity", "podAntiAffinity"] {
        let terms = affinity.get(near);
        for (list, inner) in [
            ("requiredDuringSchedulingIgnoredDuringExecution", ""),
            (
                "preferredDuringSchedulingIgnoredDuringExecution",
                "podAffinityTerm",
            ),
        ] {
            for (i, term) in terms.get(list).items().enumerate() {
                let at = format!("{path}spec.affinity.{near}.{list}[{i}]");
                let (selects, at) = match inner {
                    "" => (term.get("labelSelector").exists(), at),
                    _ => (
                        term.get(inner).get("labelSelector").exists(),
                        format!("{at}.{inner}"),
                    ),
                };
                if !selects {
                    all.push(format!("{at}.labelSelector: {NO_SELECTOR}"));
                }
            }
        }
    }
}

fn volumes(volumes: &Field<'_>, path: &str, all: &mut Vec<String>) {
    for (i, volume) in volumes.items().enumerate() {
        for (kind, why) in OLD_VOLUMES {
            if volume.get(kind).exists() {
                let kind = if kind == "storageos" {
                    "storageOS"
                } else {
                    kind
                };
                all.push(format!("{path}spec.volumes[{i}].{kind}: {why}"));
            }
        }
        for source in volume.get("projected").get("sources").items() {
            if source.is_empty() {
                let name = go_quote(&volume.get("name").text());
                all.push(format!("volume {name} (Projected) has no sources provided"));
            }
        }
    }
}

fn containers(spec: &Field<'_>, annotations: &Field<'_>, path: &str, all: &mut Vec<String>) {
    let mut ports: BTreeMap<String, Vec<(String, String, i64)>> = BTreeMap::new();
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, container) in spec.get(list).items().enumerate() {
            let at = format!("{path}spec.{list}[{i}]");
            let key = format!("{APP_ARMOR}{}", container.get("name").text());
            let context = container.get("securityContext");
            let note = annotations.get(&key);
            // For a Pod, the annotation was already converted to a field, with this warning.
            let told = path.is_empty() || context.get("appArmorProfile").exists();
            if note.exists() && !told && !is_profile_of(spec, &note.text()) {
                all.push(format!(
                    "{path}metadata.annotations[{key}]: deprecated since v1.30; use the \"appArmorProfile\" field instead"
                ));
            }
            let resources = container.get("resources");
            for (amounts, resource) in [
                ("limits", "memory"),
                ("requests", "memory"),
                ("limits", "ephemeral-storage"),
                ("requests", "ephemeral-storage"),
            ] {
                let amounts_of = resources.get(amounts);
                let value = amounts_of.get(resource);
                if amount(&value).is_some_and(|a| a.nano() % 1_000_000_000 != 0) {
                    let value = go_quote(&value.text());
                    all.push(format!(
                        "{at}.resources.{amounts}[{resource}]: fractional byte value {value} is invalid, must be an integer"
                    ));
                }
            }
            variables(&container.get("env"), &at, all);
            for (j, port) in container.get("ports").items().enumerate() {
                let at = format!("{at}.ports[{j}]");
                let number = port.get("containerPort").number().unwrap_or(0);
                let key = format!("{number}/{}", port.get("protocol").text());
                let address = port.get("hostIP").text().into_owned();
                let host = port.get("hostPort").number().unwrap_or(0);
                let others = ports.entry(key).or_default();
                for (other, other_address, other_host) in others.iter() {
                    let one_open = address.is_empty() != other_address.is_empty();
                    let how = match () {
                        () if address == *other_address && host == *other_host => "duplicate",
                        () if host == 0 || *other_host == 0 => "overlapping",
                        () if host == *other_host && one_open => "dangerously ambiguous",
                        () => continue,
                    };
                    all.push(format!("{at}: {how} port definition with {other}"));
                }
                others.push((at.clone(), address, host));
                let called = port.get("name").text().into_owned();
                match names.get(&called).filter(|_| !called.is_empty()) {
                    Some(other) => all.push(format!(
                        "{at}: duplicate port name {} with {other}, services and probes that select ports by name will use {other}",
                        go_quote(&called)
                    )),
                    None => drop(names.insert(called, at)),
                }
            }
        }
    }
}

/// Returns whether an annotation only repeats the pod's own profile.
fn is_profile_of(pod: &Field<'_>, note: &str) -> bool {
    let context = pod.get("securityContext");
    let (tree, own) = context.get("appArmorProfile").position();
    let told = app_armor_profile(note);
    told.zip(own)
        .is_some_and(|(told, own)| tree.equal(own, &told, told.root()))
}

fn variables(list: &Field<'_>, at: &str, all: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for (i, item) in list.items().enumerate() {
        let name = item.get("name").text().into_owned();
        if seen.insert(name.clone()) {
            continue;
        }
        // A value that refers to the earlier one is intentional.
        let (own, value) = (format!("$({name})"), item.get("value").text());
        if item.get("valueFrom").exists() || value == own || !value.contains(&own) {
            let name = go_quote(&name);
            all.push(format!(
                "{at}.env[{i}]: hides previous definition of {name}, which may be dropped when using apply"
            ));
        }
    }
}
