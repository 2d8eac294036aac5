//! Defaults that are computed from other fields: the `$words` in `defaults.txt`.

use crate::preparation::TEMPLATE_GENERATION;
use crate::schema::quantity;
use crate::schema::{Condition, DefaultValue, Name, Rule};
use crate::tree::{Kind as Form, NodeId, Tree, Value, quote};

/// Parses a row of `defaults.txt` after its type: conditions, then values.
pub(super) fn rules(row: &'static str) -> Vec<Rule> {
    let path = |text: &'static str| text.split('.').map(Name::Borrowed).collect::<Vec<_>>();
    let mut when = Vec::new();
    let mut rules = Vec::new();
    for word in row.split(' ').filter(|word| !word.is_empty()) {
        if let Some(condition) = word.strip_prefix('?') {
            when.push(
                match (condition.strip_prefix('!'), condition.split_once('=')) {
                    (Some(absent), _) => Condition::Absent(path(absent)),
                    (None, Some((of, json))) => Condition::Is(path(of), json.into()),
                    (None, None) if condition == "alone" => Condition::Alone,
                    (None, None) => Condition::Present(path(condition)),
                },
            );
            continue;
        }
        let (to, value) = word.split_once('=').unwrap_or(("", word));
        let (to, over_zero) = to.strip_suffix(':').map_or((to, false), |to| (to, true));
        let value = match value.split_at(1) {
            ("@", from) => DefaultValue::Copy(path(from)),
            ("$", name) => function(name),
            _ => DefaultValue::Json(value.into()),
        };
        let path = if to.is_empty() { Vec::new() } else { path(to) };
        rules.push(Rule {
            when: when.clone(),
            path,
            over_zero,
            over_null: true,
            value,
        });
    }
    rules
}

fn function(name: &str) -> DefaultValue {
    match name {
        "stored-version" => DefaultValue::Find(stored_version),
        "singular" => DefaultValue::Find(|tree, at| {
            Some(json(&text(tree, at, &["names", "kind"])?.to_lowercase()))
        }),
        "list-kind" => DefaultValue::Find(|tree, at| {
            let kind = text(tree, at, &["names", "kind"]).filter(|kind| !kind.is_empty())?;
            Some(json(&(kind + "List")))
        }),
        "pull-policy" => DefaultValue::Find(pull_policy),
        "limit-range" => DefaultValue::Act(limit_range),
        "name-label" => DefaultValue::Act(name_label),
        "requests" => DefaultValue::Act(requests),
        "host-ports" => DefaultValue::Act(host_ports),
        "template-generation" => DefaultValue::Act(template_generation),
        "claim-kinds" => DefaultValue::Act(claim_kinds),
        "no-affinity" => DefaultValue::Act(|tree, at| {
            tree.remove(at, "sessionAffinityConfig");
        }),
        other => unreachable!("the table of defaults names ${other}"),
    }
}

fn text(tree: &Tree, at: NodeId, path: &[&str]) -> Option<String> {
    tree.str(tree.path_from(at, path)?).map(Into::into)
}

fn json(text: &str) -> String {
    let mut out = Vec::new();
    quote(text, &mut out);
    String::from_utf8(out).unwrap_or_default()
}

fn stored_version(tree: &Tree, at: NodeId) -> Option<String> {
    let versions = tree.path_from(at, &["spec", "versions"])?;
    let stored = |version: &NodeId| {
        tree.get(*version, "storage")
            .and_then(|storage| tree.bool(storage))
            == Some(true)
    };
    let name = tree.field_str(tree.items(versions).find(stored)?, "name")?;
    Some(format!("[{}]", json(&name)))
}

/// Returns the default pull policy: `Always` for the tag `latest` and for an image without tag and
/// digest.
fn pull_policy(tree: &Tree, at: NodeId) -> Option<String> {
    let image = text(tree, at, &["image"])
        .or_else(|| text(tree, at, &["reference"]))
        .unwrap_or_default();
    let (name, digest) = image
        .split_once('@')
        .map_or((&*image, None), |(name, digest)| (name, Some(digest)));
    let last = name.rsplit('/').next().unwrap_or_default();
    let tag = last.split_once(':').map(|(_, tag)| tag);
    let latest = match (tag, digest) {
        (Some(tag), _) => tag == "latest",
        (None, digest) => digest.is_none() && is_image_name(name),
    };
    Some(json(if latest { "Always" } else { "IfNotPresent" }))
}

/// Returns whether a name without a tag is a valid image name.
fn is_image_name(name: &str) -> bool {
    let path = name.split_once('/').map_or(name, |(_, path)| path);
    let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    !path.is_empty()
        && path.split('/').all(|part| {
            let bytes = part.as_bytes();
            part.bytes().all(|b| plain(b) || b"._-".contains(&b))
                && bytes.first().copied().is_some_and(plain)
                && bytes.last().copied().is_some_and(plain)
        })
}

/// Defaults the template generation annotation of a DaemonSet to 0.
fn template_generation(tree: &mut Tree, at: NodeId) {
    let metadata = tree.object_at(at, "metadata");
    let annotations = tree.object_at(metadata, "annotations");
    if tree.get(annotations, TEMPLATE_GENERATION).is_none() {
        tree.set(annotations, TEMPLATE_GENERATION, "0");
    }
}

/// Sets `apiVersion` and `kind` in the claim templates of a StatefulSet.
fn claim_kinds(tree: &mut Tree, at: NodeId) {
    let claims: Vec<NodeId> = tree
        .get(at, "volumeClaimTemplates")
        .into_iter()
        .flat_map(|claims| tree.items(claims))
        .collect();
    for claim in claims {
        tree.set(claim, "apiVersion", "v1");
        tree.set(claim, "kind", "PersistentVolumeClaim");
    }
}

/// Copies the fields of one object that another lacks.
fn copy_missing(tree: &mut Tree, from: NodeId, to: NodeId) {
    let missing: Vec<(String, Vec<u8>)> = tree
        .fields(from)
        .filter(|(name, _)| tree.get(to, name).is_none())
        .map(|(name, at)| (name.to_owned(), tree.bytes_at(at)))
        .collect();
    for (name, value) in missing {
        let _ = tree.set_json(to, &name, &value);
    }
}

fn limit_range(tree: &mut Tree, at: NodeId) {
    for (from, to) in [
        ("max", "default"),
        ("default", "defaultRequest"),
        ("min", "defaultRequest"),
    ] {
        if let Some(from) = tree.get(at, from).filter(|from| !tree.is_empty(*from)) {
            let to = tree.object_at(at, to);
            copy_missing(tree, from, to);
        }
    }
}

fn name_label(tree: &mut Tree, at: NodeId) {
    if let Some(name) = text(tree, at, &["metadata", "name"]).filter(|name| !name.is_empty()) {
        let metadata = tree.object_at(at, "metadata");
        let labels = tree.object_at(metadata, "labels");
        tree.set(labels, "kubernetes.io/metadata.name", &name);
    }
}

fn containers(tree: &Tree, at: NodeId) -> Vec<NodeId> {
    let lists = ["containers", "initContainers"].map(|list| tree.path_from(at, &["spec", list]));
    lists
        .into_iter()
        .flatten()
        .flat_map(|list| tree.items(list).collect::<Vec<_>>())
        .collect()
}

/// Defaults a container's requests to its limits.
fn requests(tree: &mut Tree, at: NodeId) {
    let pod = tree.path_from(at, &["spec", "resources"]);
    let all = containers(tree, at)
        .into_iter()
        .filter_map(|container| tree.get(container, "resources"))
        .map(|resources| (resources, false))
        .chain(pod.map(|pod| (pod, true)));
    for (resources, is_pod) in all.collect::<Vec<_>>() {
        let limits = tree.get(resources, "limits");
        if let Some(limits) =
            limits.filter(|limits| tree.kind(*limits) == Form::Object && !tree.is_empty(*limits))
        {
            let requests = tree.object_at(resources, "requests");
            if is_pod {
                for (name, sum) in container_requests(tree, at) {
                    if tree.get(requests, &name).is_none() {
                        tree.set(requests, &name, &*sum);
                    }
                }
            }
            copy_missing(tree, limits, requests);
        }
    }
}

/// Sums the requests of a pod's containers, for the resources that can be set at pod level.
fn container_requests(tree: &Tree, at: NodeId) -> Vec<(String, String)> {
    let mut sums: Vec<(String, quantity::Quantity)> = Vec::new();
    let containers = tree.path_from(at, &["spec", "containers"]).into_iter();
    for container in containers.flat_map(|list| tree.items(list)) {
        let requests = tree.path_from(container, &["resources", "requests"]);
        for (name, at) in requests
            .into_iter()
            .flat_map(|requests| tree.fields(requests))
        {
            let amount = tree.str(at).and_then(|text| quantity::parse(&text));
            let Some(amount) = amount
                .filter(|_| matches!(name, "cpu" | "memory") || name.starts_with("hugepages-"))
            else {
                continue;
            };
            match sums.iter_mut().find(|(known, _)| known == name) {
                Some((_, sum)) => *sum = sum.with_nano(sum.nano() + amount.nano()),
                None => sums.push((name.to_owned(), amount)),
            }
        }
    }
    sums.into_iter()
        .map(|(name, sum)| (name, sum.to_string()))
        .collect()
}

/// Defaults each `hostPort` to its container port in a pod on the host's network.
fn host_ports(tree: &mut Tree, at: NodeId) {
    for container in containers(tree, at) {
        let ports: Vec<NodeId> = tree
            .get(container, "ports")
            .into_iter()
            .flat_map(|ports| tree.items(ports))
            .collect();
        for port in ports {
            let number = tree
                .get(port, "containerPort")
                .and_then(|number| tree.i64(number));
            if let (Some(number), None) = (number, tree.get(port, "hostPort")) {
                tree.set(port, "hostPort", Value::Int(number));
            }
        }
    }
}
