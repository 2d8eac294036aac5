//! ResourceQuota admission: enforces the limits on a namespace's total usage.
//!
//! The usage of a new object is added to the quota's `status.used` by compare-and-swap, so that two
//! concurrent requests cannot both take the remainder. The quota controller recounts the usage,
//! which releases the charges for deleted objects and failed requests.

use super::forbidden;
use crate::{
    cache,
    hooks::{Operation, Write},
    limits::Attempts,
    schema::quantity,
    server::{Server, key_of, store_failed, store_key},
    status::{Result, Status},
    tree::{NodeId, Tree},
};
use luthier_store::{Compare, Put, Revision, Txn};
use std::collections::{BTreeMap, BTreeSet};

const NANOS_PER_UNIT: i128 = 1_000_000_000;
/// The charge for a request for all devices of a class: the most that a claim can be allocated.
const MAX_DEVICES: i64 = 32;
const RESOURCE: &str = "/resourcequotas";
/// The resources that every container must specify if a quota counts them.
const REQUIRED_RESOURCES: [&str; 6] = [
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];

/// Quantities in billionths, by their resource names in quotas.
type Usage = BTreeMap<String, i128>;

pub(super) async fn charge(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    if write.namespace.is_empty() || !is_counted(write, new) {
        return Ok(());
    }
    let view = server.view();
    let quotas = view
        .resource("", "resourcequotas")
        .namespace(write.namespace);
    let names: Vec<String> = quotas.map(|q| q.name().to_owned()).collect();
    if names.is_empty() {
        return Ok(());
    }
    // Every quota is checked before the first is written, so that a rejection charges nothing.
    for name in &names[1..] {
        charge_one(server, write, new, name, true).await?;
    }
    for name in &names {
        let mut attempts = Attempts::default();
        while !charge_one(server, write, new, name, write.request.dry_run()).await? {
            attempts.count()?;
        }
    }
    Ok(())
}

/// Returns whether a write can raise the usage of a quota.
fn is_counted(write: &Write<'_>, new: &Tree) -> bool {
    let changes = |path: &[&str]| {
        let value = |tree: &Tree| tree.path(path).map(|at| tree.bytes_at(at));
        write.old.is_some_and(|old| value(old) != value(new))
    };
    match (write.operation, &*write.kind.plural, write.subresource) {
        (Operation::Create, _, "") => true,
        _ if write.operation != Operation::Update || !write.kind.group.is_empty() => false,
        (_, "services" | "persistentvolumeclaims", "") | (_, "pods", "resize") => true,
        // The pod can move into the scope Terminating.
        (_, "pods", "") => changes(&["spec", "activeDeadlineSeconds"]),
        (_, "persistentvolumeclaims", "status") => changes(&["status", "allocatedResources"]),
        _ => false,
    }
}

/// Charges one quota. Returns false if a concurrent write changed the quota first.
async fn charge_one(
    server: &Server,
    write: &Write<'_>,
    new: &Tree,
    name: &str,
    dry_run: bool,
) -> Result<bool> {
    let kinds = server.kinds();
    let Some(kind) = kinds.resource("", "v1", "resourcequotas") else {
        return Ok(true);
    };
    let Some(found) = server.read(kind, write.namespace, name).await? else {
        return Ok(true);
    };
    let mut quota = found.tree();
    let is_pod = write.kind.group.is_empty() && write.kind.plural == "pods";
    let Some(hard) = quota.path(&["status", "hard"]) else {
        return Ok(true);
    };
    if !covers(&quota, write, new) {
        return Ok(true);
    }
    let mut usage = usage(write, new);
    if let Some(old) = write.old.filter(|old| covers(&quota, write, old)) {
        for (name, was) in self::usage(write, old) {
            usage.entry(name).and_modify(|n| *n = n.saturating_sub(was));
        }
    }
    usage.retain(|_, amount| *amount > 0);
    let limits: BTreeMap<String, String> = quota
        .fields(hard)
        .filter_map(|(k, v)| Some((k.to_owned(), quota.str(v)?.into_owned())))
        .collect();
    if is_pod {
        let missing = missing_resources(new, &limits);
        if !missing.is_empty() {
            let why = format!("failed quota: {name}: must specify {missing}");
            return Err(forbidden(write, Some(new), why));
        }
    }
    let status = quota.object_at(quota.root(), "status");
    let used = quota.object_at(status, "used");
    let mut exceeded = Vec::new();
    let mut changed = false;
    for (resource, amount) in &usage {
        let Some(limit) = limits.get(resource) else {
            continue;
        };
        let before = quota.text(used, &[resource]).into_owned();
        let before = if before.is_empty() { "0" } else { &before };
        let (Some(most), Some(now)) = (quantity::parse(limit), quantity::parse(before)) else {
            continue;
        };
        let style = if now.nano() == 0 { &most } else { &now };
        let after = style.with_nano(now.nano().saturating_add(*amount));
        if after.nano() > most.nano() {
            let asked = most.with_nano(*amount).to_string();
            exceeded.push([resource, &asked, before, limit].map(str::to_owned));
        }
        quota.set(used, resource, &*after.to_string());
        changed = true;
    }
    if !exceeded.is_empty() {
        let list = |i: usize| {
            let parts = exceeded.iter().map(|e| format!("{}={}", e[0], e[i]));
            parts.collect::<Vec<_>>().join(",")
        };
        let (asked, before, limited) = (list(1), list(2), list(3));
        let why = format!(
            "exceeded quota: {name}, requested: {asked}, used: {before}, limited: {limited}"
        );
        return Err(forbidden(write, Some(new), why));
    }
    if !changed || dry_run {
        return Ok(true);
    }
    let text = cache::encode(&quota).ok_or_else(|| Status::internal("a quota without metadata"))?;
    let key = store_key(RESOURCE, &key_of(write.namespace, name));
    let unchanged = Compare::modified(key.clone(), Revision(found.revision()));
    let txn = Txn::new().when(unchanged).then(Put::new(key, text));
    let done = server.store.txn(txn).await.map_err(store_failed)?;
    Ok(done.succeeded)
}

fn texts(tree: &Tree, at: Option<NodeId>) -> Vec<String> {
    let items = at.into_iter().flat_map(|l| tree.items(l));
    items
        .filter_map(|i| Some(tree.str(i)?.into_owned()))
        .collect()
}

/// Returns whether the quota's scopes match the object. All scopes but one apply to pods.
fn covers(quota: &Tree, write: &Write<'_>, object: &Tree) -> bool {
    let matches = |scope: &str, term| match (&*write.kind.group, &*write.kind.plural) {
        ("", "pods") => in_scope(object, scope, term),
        ("", "persistentvolumeclaims") => {
            scope == "VolumeAttributesClass" && has_attributes_class(object, term)
        }
        _ => false,
    };
    let scopes = texts(quota, quota.path(&["spec", "scopes"]));
    let terms = quota.path(&["spec", "scopeSelector", "matchExpressions"]);
    let mut terms = terms.into_iter().flat_map(|l| quota.items(l));
    scopes.iter().all(|scope| matches(scope, None))
        && terms.all(|term| matches(&quota.text(term, &["scopeName"]), Some((quota, term))))
}

/// Returns whether a scope's term selects a class name, which is empty if there is none.
fn selects(class: &str, term: Option<(&Tree, NodeId)>) -> bool {
    let Some((quota, term)) = term else {
        return !class.is_empty();
    };
    let listed = texts(quota, quota.get(term, "values"))
        .iter()
        .any(|v| v == class);
    match &*quota.text(term, &["operator"]) {
        "In" => listed,
        "NotIn" => !listed,
        "DoesNotExist" => class.is_empty(),
        _ => !class.is_empty(),
    }
}

fn has_attributes_class(claim: &Tree, term: Option<(&Tree, NodeId)>) -> bool {
    let paths: [&[&str]; 3] = [
        &["spec", "volumeAttributesClassName"],
        &["status", "currentVolumeAttributesClassName"],
        &[
            "status",
            "modifyVolumeStatus",
            "targetVolumeAttributesClassName",
        ],
    ];
    let classes = paths.map(|path| claim.text(claim.root(), path));
    let mut named = classes.iter().filter(|class| !class.is_empty()).peekable();
    match named.peek() {
        None => selects("", term),
        Some(_) => named.any(|class| selects(class, term)),
    }
}

fn in_scope(pod: &Tree, scope: &str, term: Option<(&Tree, NodeId)>) -> bool {
    let ends = pod.path(&["spec", "activeDeadlineSeconds"]).is_some();
    let class = pod.text(pod.root(), &["status", "qosClass"]);
    match scope {
        "Terminating" => ends,
        "NotTerminating" => !ends,
        "BestEffort" => class == "BestEffort",
        "NotBestEffort" => class != "BestEffort",
        "PriorityClass" => selects(&pod.text(pod.root(), &["spec", "priorityClassName"]), term),
        "CrossNamespacePodAffinity" => {
            let near = ["podAffinity", "podAntiAffinity"].into_iter();
            let near = near.filter_map(|n| pod.path(&["spec", "affinity", n]));
            let lists = near.flat_map(|n| pod.fields(n).map(|(_, list)| list));
            let mut terms = lists.flat_map(|l| pod.items(l));
            terms.any(|t| {
                let t = pod.get(t, "podAffinityTerm").unwrap_or(t);
                let named = pod.get(t, "namespaces").is_some_and(|n| !pod.is_empty(n));
                named || pod.get(t, "namespaceSelector").is_some()
            })
        }
        _ => false,
    }
}

/// Lists the containers that omit a required resource, as `limits.cpu for: a,b; memory for: a`.
fn missing_resources(pod: &Tree, limits: &BTreeMap<String, String>) -> String {
    let is_set = |list| {
        pod.path(&["spec", "resources", list])
            .is_some_and(|at| !pod.is_empty(at))
    };
    if is_set("requests") || is_set("limits") {
        return String::new();
    }
    let lists = ["containers", "initContainers"].into_iter();
    let lists = lists.filter_map(|list| pod.path(&["spec", list]));
    let containers: Vec<NodeId> = lists.flat_map(|l| pod.items(l)).collect();
    let mut parts = Vec::new();
    for name in limits
        .keys()
        .filter(|n| REQUIRED_RESOURCES.contains(&n.as_str()))
    {
        let (list, resource) = match name.split_once('.') {
            Some((list, resource)) => (list, resource),
            None => ("requests", name.as_str()),
        };
        let silent = containers.iter().filter(|c| {
            let path = ["resources", list, resource];
            pod.path_from(**c, &path).is_none()
        });
        let names: BTreeSet<String> = silent
            .map(|c| pod.text(*c, &["name"]).into_owned())
            .collect();
        if !names.is_empty() {
            let names: Vec<String> = names.into_iter().collect();
            parts.push(format!("{name} for: {}", names.join(",")));
        }
    }
    parts.join("; ")
}

fn amount(tree: &Tree, at: NodeId, path: &[&str]) -> i128 {
    let found = tree.path_from(at, path);
    let found = found.and_then(|f| quantity::parse(&tree.str(f)?));
    found.map_or(0, |q| q.nano())
}

fn usage(write: &Write<'_>, object: &Tree) -> Usage {
    let (group, plural) = (&*write.kind.group, &*write.kind.plural);
    let qualified = crate::status::qualified(group, plural);
    let mut usage = Usage::from([(format!("count/{qualified}"), NANOS_PER_UNIT)]);
    if (group, plural) == ("resource.k8s.io", "resourceclaims") {
        of_devices(object, &mut usage);
    }
    if !group.is_empty() {
        return usage;
    }
    let root = object.root();
    usage.insert(plural.to_owned(), NANOS_PER_UNIT);
    match plural {
        "pods" => of_pod(object, &mut usage),
        "services" => {
            let kind = object.text(root, &["spec", "type"]);
            let ports = object.path(&["spec", "ports"]);
            let ports = ports.into_iter().flat_map(|l| object.items(l));
            let open = ports
                .filter(|p| object.get(*p, "nodePort").is_some())
                .count();
            if kind == "LoadBalancer" {
                usage.insert("services.loadbalancers".into(), NANOS_PER_UNIT);
            }
            if matches!(&*kind, "LoadBalancer" | "NodePort") {
                usage.insert("services.nodeports".into(), NANOS_PER_UNIT * open as i128);
            }
        }
        "persistentvolumeclaims" => {
            let size = amount(object, root, &["spec", "resources", "requests", "storage"]);
            let size = size.max(amount(
                object,
                root,
                &["status", "allocatedResources", "storage"],
            ));
            usage.insert("requests.storage".into(), size);
            let class = super::storage::class_of(object);
            if !class.is_empty() {
                let of = |what: &str| format!("{class}.storageclass.storage.k8s.io/{what}");
                usage.insert(of("requests.storage"), size);
                usage.insert(of("persistentvolumeclaims"), NANOS_PER_UNIT);
            }
        }
        _ => {}
    }
    usage
}

/// Counts devices by class. A request with alternatives is charged the largest of each class.
fn of_devices(claim: &Tree, usage: &mut Usage) {
    let requests = claim.path(&["spec", "devices", "requests"]);
    for request in requests.into_iter().flat_map(|l| claim.items(l)) {
        let alternatives = claim.get(request, "firstAvailable").into_iter();
        let alternatives = alternatives.flat_map(|l| claim.items(l));
        let mut largest = BTreeMap::new();
        for at in alternatives.chain(claim.get(request, "exactly")) {
            let count = match &*claim.text(at, &["allocationMode"]) {
                "All" => MAX_DEVICES,
                _ => claim
                    .get(at, "count")
                    .and_then(|n| claim.i64(n))
                    .unwrap_or(1),
            };
            let most = largest
                .entry(claim.text(at, &["deviceClassName"]))
                .or_insert(0);
            *most = count.max(*most);
        }
        for (class, count) in largest {
            let name = format!("{class}.deviceclass.resource.k8s.io/devices");
            *usage.entry(name).or_default() += NANOS_PER_UNIT * i128::from(count);
        }
    }
}

/// Adds a pod's usage: the sum of its running containers, or its largest init container if that is
/// more.
fn of_pod(pod: &Tree, usage: &mut Usage) {
    let Some(spec) = pod.path(&["spec"]) else {
        return;
    };
    let list = |name: &str| -> Vec<NodeId> {
        let list = pod.get(spec, name).into_iter();
        list.flat_map(|l| pod.items(l)).collect()
    };
    let (first, running) = (list("initContainers"), list("containers"));
    let mut names = BTreeSet::new();
    for at in first.iter().chain(&running).chain([&spec]) {
        for kind in ["limits", "requests"] {
            let found = pod.path_from(*at, &["resources", kind]);
            let fields = found.into_iter().flat_map(|l| pod.fields(l));
            names.extend(fields.map(|(name, _)| (kind, name.to_owned())));
        }
    }
    let overhead = pod
        .get(spec, "overhead")
        .into_iter()
        .flat_map(|at| pod.fields(at));
    names.extend(overhead.map(|(name, _)| ("requests", name.to_owned())));
    for (kind, resource) in names {
        let of = |at: NodeId| amount(pod, at, &["resources", kind, &resource]);
        let (mut beside, mut most) = (0_i128, 0);
        for at in &first {
            if pod.text(*at, &["restartPolicy"]) == "Always" {
                beside = beside.saturating_add(of(*at));
                most = most.max(beside);
            } else {
                most = most.max(beside.saturating_add(of(*at)));
            }
        }
        let together = running
            .iter()
            .map(|at| of(*at))
            .fold(beside, i128::saturating_add);
        let whole = pod.path_from(spec, &["resources", kind, &resource]);
        let total = match whole {
            Some(_) => of(spec),
            None => most.max(together),
        };
        let total = total.saturating_add(amount(pod, spec, &["overhead", &resource]));
        if kind == "requests" && !resource.contains('/') {
            usage.insert(resource.clone(), total);
        }
        usage.insert(format!("{kind}.{resource}"), total);
    }
}
