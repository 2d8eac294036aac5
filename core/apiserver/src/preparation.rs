//! Fields that the server sets in some kinds before validation. They derive from the rest of the
//! object, from its previous version or from the requesting user.

use crate::{
    Identity,
    hooks::{Operation, Write},
    kinds::Kind,
    request::Request,
    schema::quantity,
    tree::{NodeId, Tree, Value},
    validation::job,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use std::collections::BTreeMap;

/// The prefix of the legacy AppArmor annotations. The container's name follows it.
pub(crate) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
/// The annotation that holds the generation of a DaemonSet's template.
pub(crate) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// Prepares an object that has its name and UID. `now` is the current time in RFC 3339.
pub(crate) fn prepare(write: &Write<'_>, now: &str, new: &mut Tree) {
    let who = &write.request.identity;
    let creates = write.operation == Operation::Create;
    let kind = (&*write.kind.group, &*write.kind.plural);
    match (kind, write.subresource, write.old) {
        (("", "pods"), "", None) if creates => {
            pod(new, now);
            app_armor(write.request, new);
        }
        (("", "pods"), "status", Some(old)) => {
            let (root, field) = (new.root(), "qosClass");
            let status = new.object_at(root, "status");
            if let Some(class) = old.path(&["status", field])
                && new.text(status, &[field]).is_empty()
            {
                new.graft(status, field, old, class);
            }
        }
        // Dynamic kubelet configuration is gone; only a node that has the field keeps it.
        (("", "nodes"), "", old)
            if old.is_none_or(|old| old.path(&["spec", "configSource"]).is_none()) =>
        {
            if let Some(spec) = new.path(&["spec"]) {
                new.remove(spec, "configSource");
            }
        }
        (("", "persistentvolumeclaims"), "", old) => data_source(new, old),
        (("batch", "jobs"), "", None) if creates => {
            job_labels(new);
            own_labels(new);
        }
        (("apiextensions.k8s.io", "customresourcedefinitions"), "", _) => stored_versions(new),
        (("apps", "daemonsets"), "" | "status", old) => template_generation(new, old),
        (("certificates.k8s.io", "certificatesigningrequests"), "", None) if creates => {
            requestor(new, who);
        }
        (
            ("certificates.k8s.io", "certificatesigningrequests"),
            part @ ("status" | "approval"),
            Some(old),
        ) => {
            if part == "status" {
                keep_decision(new, old);
            }
            condition_times(new, old, now);
        }
        _ => {}
    }
}

/// Keeps a signer from rewording the conditions that an approver wrote.
fn keep_decision(new: &mut Tree, old: &Tree) {
    let find = |tree: &Tree, kind: &str| {
        let mut all = tree.items(tree.path(&["status", "conditions"])?);
        all.find(|at| tree.text(*at, &["type"]) == kind)
    };
    for kind in ["Approved", "Denied"] {
        if let (Some(is), Some(was)) = (find(new, kind), find(old, kind)) {
            new.replace_with(is, old, was);
        }
    }
}

fn pod(new: &mut Tree, now: &str) {
    let root = new.root();
    let class = qos_class(new);
    let status = new.object_at(root, "status");
    new.set(status, "qosClass", class);
    let Some(spec) = new.path(&["spec"]) else {
        return;
    };
    if new
        .path_from(spec, &["schedulingGates"])
        .is_some_and(|g| !new.is_empty(g))
    {
        let conditions = new.array_at(status, "conditions");
        let condition = new.push(conditions, Value::Object);
        for (name, value) in [
            ("type", "PodScheduled"),
            ("status", "False"),
            ("lastTransitionTime", now),
            ("reason", "SchedulingGated"),
            (
                "message",
                "Scheduling is blocked due to non-empty scheduling gates",
            ),
        ] {
            new.set(condition, name, value);
        }
    }
    let labels: BTreeMap<String, String> = match new.path(&["metadata", "labels"]) {
        Some(labels) => new
            .fields(labels)
            .filter_map(|(k, v)| Some((k.to_owned(), new.str(v)?.into_owned())))
            .collect(),
        None => return,
    };
    for term in label_terms(new, spec) {
        for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            select_own(new, term, field, operator, &labels);
        }
    }
}

/// Returns the terms that have label keys whose values come from the pod's own labels.
fn label_terms(pod: &Tree, spec: NodeId) -> Vec<NodeId> {
    let list = |at: NodeId, names: &[&str]| {
        let list = pod.path_from(at, names);
        list.map_or_else(Vec::new, |l| pod.items(l).collect())
    };
    let mut terms = list(spec, &["topologySpreadConstraints"]);
    for near in ["podAffinity", "podAntiAffinity"] {
        let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
        let preferred = list(spec, &["affinity", near, preferred]);
        let weighted = preferred.iter();
        terms.extend(weighted.filter_map(|t| pod.get(*t, "podAffinityTerm")));
        let required = "requiredDuringSchedulingIgnoredDuringExecution";
        terms.extend(list(spec, &["affinity", near, required]));
    }
    terms
}

fn select_own(
    new: &mut Tree,
    term: NodeId,
    field: &str,
    operator: &str,
    labels: &BTreeMap<String, String>,
) {
    let (Some(selector), Some(keys)) = (new.get(term, "labelSelector"), new.get(term, field))
    else {
        return;
    };
    let keys: Vec<String> = new
        .items(keys)
        .filter_map(|k| Some(new.str(k)?.into_owned()))
        .collect();
    for key in keys {
        let Some(value) = labels.get(&key) else {
            continue;
        };
        let all = new.array_at(selector, "matchExpressions");
        let one = new.push(all, Value::Object);
        new.set(one, "key", &*key);
        new.set(one, "operator", operator);
        let values = new.array_at(one, "values");
        new.push(values, &**value);
    }
}

/// Copies AppArmor profiles from legacy annotations to fields, and warns the client.
fn app_armor(request: &Request, new: &mut Tree) {
    let root = new.root();
    if new.text(root, &["spec", "os", "name"]) == "windows" {
        return;
    }
    let context = ["securityContext", "appArmorProfile"];
    let Some(spec) = new.path(&["spec"]) else {
        return;
    };
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    let lists = lists.into_iter().filter_map(|list| new.get(spec, list));
    let containers: Vec<NodeId> = lists.flat_map(|list| new.items(list)).collect();
    for container in containers {
        let key = format!("{APP_ARMOR}{}", new.text(container, &["name"]));
        let note = new.path(&["metadata", "annotations", &key]);
        let Some(note) = note.map(|at| new.str(at).unwrap_or_default().into_owned()) else {
            continue;
        };
        if new.path_from(container, &context).is_some() {
            continue;
        }
        let profile = app_armor_profile(&note);
        if let Some(profile) = &profile {
            let own = new.path_from(spec, &context);
            if own.is_some_and(|own| new.equal(own, profile, profile.root())) {
                continue;
            }
            let context = new.object_at(container, "securityContext");
            new.graft(context, "appArmorProfile", profile, profile.root());
        }
        request.warn(format!(
            "metadata.annotations[{key}]: deprecated since v1.30; use the \"appArmorProfile\" field instead"
        ));
    }
}

/// Converts an AppArmor annotation to the equivalent field. Returns `None` if it is not a profile.
pub(crate) fn app_armor_profile(note: &str) -> Option<Tree> {
    let mut profile = Tree::object();
    let root = profile.root();
    let local = note.strip_prefix("localhost/").map(str::trim);
    let kind = match (note, local) {
        ("runtime/default", _) => "RuntimeDefault",
        ("unconfined", _) => "Unconfined",
        (_, Some(name)) if !name.is_empty() => {
            profile.set(root, "localhostProfile", name);
            "Localhost"
        }
        _ => return None,
    };
    profile.set(root, "type", kind);
    Some(profile)
}

/// Returns a pod's QoS class.
pub(crate) fn qos_class(pod: &Tree) -> &'static str {
    let Some(spec) = pod.path(&["spec"]) else {
        return "BestEffort";
    };
    let of_pod = pod.get(spec, "resources");
    let containers = ["containers", "initContainers"].into_iter();
    let of_containers = containers
        .filter_map(|list| pod.get(spec, list))
        .flat_map(|list| pod.items(list));
    let all: Vec<Option<NodeId>> = match of_pod {
        Some(resources) => vec![Some(resources)],
        None => of_containers.map(|c| pod.get(c, "resources")).collect(),
    };
    let amount = |resources: &Option<NodeId>, list: &str, name: &str| {
        let found = resources.and_then(|r| pod.path_from(r, &[list, name]));
        let amount = found.and_then(|a| quantity::parse(&pod.str(a)?));
        amount.map_or(0, |a| a.nano())
    };
    let sum = |list: &str, name: &str| {
        all.iter()
            .map(|r| amount(r, list, name))
            .fold(0, i128::saturating_add)
    };
    let resources = ["cpu", "memory"];
    if resources
        .iter()
        .all(|r| sum("limits", r) == 0 && sum("requests", r) == 0)
    {
        return "BestEffort";
    }
    let limited = |r: &&str| all.iter().all(|c| amount(c, "limits", r) > 0);
    let equal = |r: &&str| sum("limits", r) == sum("requests", r);
    match resources.iter().all(|r| limited(r) && equal(r)) {
        true => "Guaranteed",
        false => "Burstable",
    }
}

/// Returns the node with the `metadata` and `spec` of a pod, or of a workload's pod template.
pub(crate) fn pod_of(kind: &Kind, object: &Tree) -> Option<NodeId> {
    match (&*kind.group, &*kind.plural) {
        ("", "pods") => Some(object.root()),
        ("", "podtemplates") => object.path(&["template"]),
        ("batch", "cronjobs") => object.path(&["spec", "jobTemplate", "spec", "template"]),
        ("", "replicationcontrollers")
        | ("apps", "replicasets" | "deployments" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => object.path(&["spec", "template"]),
        _ => None,
    }
}

/// Normalizes fields that have several spellings, directly after decoding.
pub(crate) fn read(kind: &Kind, object: &mut Tree) {
    if kind.group.is_empty() && kind.plural == "secrets" {
        return secret_texts(object);
    }
    if kind.group.is_empty() && kind.plural == "nodes" {
        return synchronize_pod_cidrs(object);
    }
    let pod = pod_of(kind, object);
    let Some(spec) = pod.and_then(|pod| object.get(pod, "spec")) else {
        return;
    };
    // The service account has two fields, of which the newer one wins.
    let [new, old] = ["serviceAccountName", "serviceAccount"];
    let names = [new, old].map(|field| object.text(spec, &[field]).into_owned());
    if let Some(name) = names.iter().find(|name| !name.is_empty()) {
        object.set(spec, new, &**name);
        object.set(spec, old, &**name);
    }
    let grace = "terminationGracePeriodSeconds";
    let seconds = object.get(spec, grace).and_then(|g| object.i64(g));
    if kind.plural == "pods" && seconds.is_some_and(|s| s < 0) {
        object.set(spec, grace, 1);
    }
}

/// Returns a node's pod ranges. Where `podCIDR` is not the first of `podCIDRs`, it alone counts.
pub(crate) fn pod_cidrs(node: &Tree) -> Vec<String> {
    let first = node.text(node.root(), &["spec", "podCIDR"]).into_owned();
    let list = node.path(&["spec", "podCIDRs"]).into_iter();
    let all = list.flat_map(|list| node.items(list));
    let all: Vec<String> = all
        .map(|at| node.str(at).unwrap_or_default().into_owned())
        .collect();
    match first.is_empty() || all.first() == Some(&first) {
        true => all,
        false => vec![first],
    }
}

fn synchronize_pod_cidrs(node: &mut Tree) {
    let all = pod_cidrs(node);
    let (Some(first), Some(spec)) = (all.first(), node.path(&["spec"])) else {
        return;
    };
    node.set(spec, "podCIDR", first.as_str());
    let list = node.array_at(spec, "podCIDRs");
    node.clear(list);
    for range in &all {
        node.push(list, range.as_str());
    }
}

/// Moves a Secret's `stringData` into `data`. It is never stored or returned.
fn secret_texts(new: &mut Tree) {
    let root = new.root();
    let Some(texts) = new.remove(root, "stringData") else {
        return;
    };
    let entries = new.fields(texts);
    let texts: Vec<(String, String)> = entries
        .map(|(key, at)| {
            (
                key.to_owned(),
                STANDARD.encode(&*new.str(at).unwrap_or_default()),
            )
        })
        .collect();
    if texts.is_empty() {
        return;
    }
    let data = new.object_at(root, "data");
    let index = crate::tree::FieldIndex::new(new, data);
    for (key, value) in texts {
        let at = index.get_or_append(new, data, &key);
        new.replace(at, &*value);
    }
}

/// Synchronizes a claim's two data source fields, of which old clients use only the first.
fn data_source(new: &mut Tree, old: Option<&Tree>) {
    let Some(spec) = new.path(&["spec"]) else {
        return;
    };
    // Sources in other namespaces are behind a feature gate that is off in Kubernetes.
    if !new.text(spec, &["dataSourceRef", "namespace"]).is_empty()
        && old.is_none_or(|old| old.path(&["spec", "dataSourceRef"]).is_none())
    {
        new.remove(spec, "dataSourceRef");
    }
    let (source, reference) = (new.get(spec, "dataSource"), new.get(spec, "dataSourceRef"));
    match (source, reference) {
        (Some(source), None) => {
            let known = matches!(
                (
                    &*new.text(source, &["apiGroup"]),
                    &*new.text(source, &["kind"])
                ),
                ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
            );
            match known {
                true => {
                    let copy = new.clone();
                    new.graft(spec, "dataSourceRef", &copy, source);
                }
                false => {
                    new.remove(spec, "dataSource");
                }
            }
        }
        (None, Some(reference)) if new.text(reference, &["namespace"]).is_empty() => {
            let copy = new.clone();
            new.graft(spec, "dataSource", &copy, reference);
        }
        _ => {}
    }
}

/// Adds the labels that identify a Job's pods, and the selector for them.
pub(crate) fn job_labels(new: &mut Tree) {
    let root = new.root();
    let own = |field| new.text(root, &["metadata", field]).into_owned();
    let (uid, name) = (own("uid"), own("name"));
    let spec = new.object_at(root, "spec");
    if new.get(spec, "manualSelector").and_then(|m| new.bool(m)) == Some(true) {
        return;
    }
    let template = new.object_at(spec, "template");
    let metadata = new.object_at(template, "metadata");
    let labels = new.object_at(metadata, "labels");
    for (key, by_uid) in job::LABELS {
        if new.get(labels, key).is_none() {
            new.set(labels, key, if by_uid { &*uid } else { &*name });
        }
    }
    let selector = new.object_at(spec, "selector");
    let wanted = new.object_at(selector, "matchLabels");
    let key = "batch.kubernetes.io/controller-uid";
    if new.get(wanted, key).is_none() {
        new.set(wanted, key, &*uid);
    }
}

/// Copies the template's labels to a Job that has none.
fn own_labels(new: &mut Tree) {
    let metadata = new.object_at(new.root(), "metadata");
    if let (None, Some(labels)) = (
        new.get(metadata, "labels"),
        new.path(&["spec", "template", "metadata", "labels"]),
    ) {
        let copy = new.clone();
        new.graft(metadata, "labels", &copy, labels);
    }
}

/// Records the storage version in a definition's `storedVersions`.
fn stored_versions(new: &mut Tree) {
    let Some(versions) = new.path(&["spec", "versions"]) else {
        return;
    };
    let stored = new.items(versions).find(|at| {
        let storage = new.get(*at, "storage");
        storage.and_then(|at| new.bool(at)) == Some(true)
    });
    let Some(name) = stored.map(|at| new.text(at, &["name"]).into_owned()) else {
        return;
    };
    let status = new.object_at(new.root(), "status");
    let all = new.array_at(status, "storedVersions");
    if !new
        .items(all)
        .any(|at| new.str(at).as_deref() == Some(&*name))
    {
        new.push(all, &*name);
    }
}

fn template_generation(new: &mut Tree, old: Option<&Tree>) {
    let path = ["metadata", "annotations", TEMPLATE_GENERATION];
    let generation = match old {
        None => 1,
        Some(old) => {
            let text = old.text(old.root(), &path);
            let before = text.parse::<i64>().unwrap_or(1);
            let template = ["spec", "template"];
            let same = match (new.path(&template), old.path(&template)) {
                (Some(is), Some(was)) => new.equal(is, old, was),
                (is, was) => is.is_none() && was.is_none(),
            };
            before + i64::from(!same)
        }
    };
    let root = new.root();
    let metadata = new.object_at(root, "metadata");
    let annotations = new.object_at(metadata, "annotations");
    new.set(annotations, TEMPLATE_GENERATION, &*generation.to_string());
}

/// Records the requesting user in a CertificateSigningRequest.
fn requestor(new: &mut Tree, who: &Identity) {
    let root = new.root();
    let spec = new.object_at(root, "spec");
    for field in ["username", "uid", "groups", "extra"] {
        new.remove(spec, field);
    }
    new.set(spec, "username", &*who.name);
    if !who.uid.is_empty() {
        new.set(spec, "uid", &*who.uid);
    }
    let groups = new.array_at(spec, "groups");
    for group in &who.groups {
        new.push(groups, &**group);
    }
    if who.extra.is_empty() {
        return;
    }
    let extra = new.object_at(spec, "extra");
    for (key, values) in &who.extra {
        let list = new.array_at(extra, key);
        for value in values {
            new.push(list, &**value);
        }
    }
}

fn condition_times(new: &mut Tree, old: &Tree, now: &str) {
    let Some(list) = new.path(&["status", "conditions"]) else {
        return;
    };
    let conditions: Vec<NodeId> = new.items(list).collect();
    for condition in conditions {
        if new.text(condition, &["lastUpdateTime"]).is_empty() {
            new.set(condition, "lastUpdateTime", now);
        }
        if new.text(condition, &["lastTransitionTime"]).is_empty() {
            let same = |at: NodeId, field| old.text(at, &[field]) == new.text(condition, &[field]);
            let before = old.path(&["status", "conditions"]);
            let mut before = before.into_iter().flat_map(|l| old.items(l));
            let found = before.find(|at| same(*at, "type") && same(*at, "status"));
            let time = found.map(|at| old.text(at, &["lastTransitionTime"]).into_owned());
            let time = time.filter(|t| !t.is_empty());
            new.set(
                condition,
                "lastTransitionTime",
                time.as_deref().unwrap_or(now),
            );
        }
    }
}
