//! ResourceQuota admission: enforces the limits on a namespace's total usage.
//!
//! The usage of a new object is added to the quota's `status.used` by compare-and-swap, so that two
//! concurrent requests cannot both take the remainder. The quota controller recounts the usage,
//! which releases the charges for deleted objects and failed requests. That can take a minute, so a
//! request avoids each charge that it would not use.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/resourcequota/controller.go`.

mod scope;
mod turns;
mod usage;

use super::{
    forbidden, is_core, is_create, is_pod_part, is_to,
    totals::{Quantities, quantities},
};
use crate::{
    extend::{Admission, Context, Review},
    registry::already_exists,
    request::{Operation, Write},
    storage::{Claims, Commit, Committed, Encoded, Object},
};
use luthier_env::lock;
use luthier_macros::async_impl;
use luthier_object::{
    limits::Attempts,
    status::{Result, Status},
    tree::{NodeId, Tree},
};
use std::{collections::BTreeSet, sync::Arc};
use turns::Turns;

const COLLECTION: &str = "/resourcequotas";
/// The groups and plurals that no quota counts.
const UNCOUNTED: [(&str, &str); 4] = [
    ("", "bindings"),
    ("", "events"),
    ("events.k8s.io", "events"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
];
/// The resources that every container must specify if a quota counts them.
const REQUIRED_RESOURCES: [&str; 6] = [
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];

#[derive(Default)]
pub(super) struct ResourceQuota {
    turns: Turns,
}

/// The usage that a write adds to one quota.
struct Charge {
    stored: Arc<Object>,
    /// The quota with the amounts added.
    charged: Tree,
    amounts: Quantities,
}

#[async_impl]
impl Admission for ResourceQuota {
    fn name(&self) -> &str {
        "ResourceQuota"
    }

    fn mutates(&self) -> bool {
        false
    }

    fn applies(&self, cx: &Context, review: &Review<'_>) -> bool {
        !review.namespace.is_empty()
            && match review.operation {
                Operation::Create => {
                    review.subresource.is_empty()
                        && !UNCOUNTED
                            .iter()
                            .any(|(group, plural)| is_to(review, group, plural, ""))
                }
                Operation::Update => usage::can_grow(review),
                Operation::Delete | Operation::Connect => false,
            }
            && !cx.view().collection(COLLECTION).is_empty()
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let Some(new) = new.filter(|new| !is_neutral(review, new)) else {
            return Ok(());
        };
        if charges(cx, review, new)?.is_empty() || review.is_dry_run() {
            return Ok(());
        }
        reject_duplicate(cx, review, new).await?;

        // Concurrent requests would all charge the first quota, and then find the second one full.
        let _turn = self.turns.wait(&cx.env, review.namespace).await?;
        for charge in charges(cx, review, new)? {
            commit(cx, review, new, charge).await?;
        }
        Ok(())
    }
}

/// Checks every quota of the namespace, so that a rejection comes before the first charge.
fn charges(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<Vec<Charge>> {
    let view = cx.view();
    let mut all = Vec::new();
    for quota in view.collection(COLLECTION).namespace(write.namespace) {
        all.extend(charge(cx, write, new, quota)?);
    }
    Ok(all)
}

/// Fails a create whose name is taken as the store would, but before it is charged.
async fn reject_duplicate(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let Write {
        kind,
        namespace,
        name,
        ..
    } = *write;
    let is_cached = cx
        .view()
        .get(&kind.group, &kind.plural, namespace, name)
        .is_some();
    // An apply or an update would go on to change that object, and a version is rejected first.
    let has_version = !new
        .text(new.root(), &["metadata", "resourceVersion"])
        .is_empty();
    if write.request.info.verb != "create" || has_version || !is_cached {
        return Ok(());
    }

    match cx.read(kind, namespace, name).await? {
        Some(old) => Err(already_exists(kind, &old)),
        None => Ok(()),
    }
}

/// Returns whether the update of a pod leaves it in the scope Terminating, or out of it.
fn is_neutral(write: &Write<'_>, new: &Tree) -> bool {
    let ends = |pod: &Tree| pod.path(&["spec", "activeDeadlineSeconds"]).is_some();
    !is_create(write) && is_core(write, "pods") && write.old.is_some_and(ends) == ends(new)
}

/// Stores a charged quota, and charges it anew whenever a concurrent write was first.
async fn commit(cx: &Context, write: &Write<'_>, new: &Tree, mut pending: Charge) -> Result<()> {
    let mut attempts = Attempts::default();
    let claims = Claims::default();
    let key = pending.stored.key().clone();
    loop {
        attempts.count()?;
        let encoded = Encoded::new(COLLECTION, &key, &pending.charged)
            .ok_or_else(|| Status::internal("a quota has no metadata"))?;
        let commit = Commit {
            resource: COLLECTION,
            key: &key,
            expected: pending.stored.revision(),
            new: Some(encoded),
            claims: &claims,
            fence: None,
            ttl: None,
        };
        let quota = match cx.storage.commit(commit).await? {
            Committed::Done(..) => break,
            Committed::Otherwise(None) => return Ok(()),
            Committed::Otherwise(Some(newer)) => newer,
            Committed::Taken => pending.stored,
        };
        match charge(cx, write, new, &quota)? {
            Some(again) => pending = again,
            None => return Ok(()),
        }
    }

    let mut earlier = lock(&write.request.charges);
    for (resource, amount) in &pending.amounts {
        let id = charge_id(&pending.stored, write, resource);
        let total = earlier.entry(id).or_default();
        *total = total.saturating_add(amount.nano());
    }
    Ok(())
}

fn charge_id(quota: &Object, write: &Write<'_>, resource: &str) -> [String; 3] {
    [&**quota.key(), write.name, resource].map(str::to_owned)
}

/// Subtracts the charges of earlier attempts. Admission runs again when a write loses to another.
fn subtract_earlier(requested: &mut Quantities, quota: &Object, write: &Write<'_>) {
    let earlier = lock(&write.request.charges);
    for (resource, amount) in requested {
        if let Some(charged) = earlier.get(&charge_id(quota, write, resource)) {
            *amount = amount.with_nano(amount.nano().saturating_sub(*charged).max(0));
        }
    }
}

/// Returns the write's charge, or `None` if it uses none of the quota.
fn charge(
    cx: &Context,
    write: &Write<'_>,
    new: &Tree,
    stored: &Arc<Object>,
) -> Result<Option<Charge>> {
    let mut quota = stored.tree();
    let name = stored.name();
    let view = cx.view();
    let reject = |why: String| Err(forbidden(write, Some(new), why));
    let [mut hard, used] =
        ["hard", "used"].map(|field| quantities(&quota, quota.root(), &["status", field]));
    let mut requested = usage::of(&view, write, new);
    hard.retain(|resource, _| requested.contains_key(resource) || usage::tracks(write, resource));
    if hard.is_empty() || !scope::covers(&quota, write, new) {
        return Ok(None);
    }
    if is_pod_part(write, write.subresource) {
        let missing = missing_resources(new, &hard);
        if !missing.is_empty() {
            return reject(format!("failed quota: {name}: must specify {missing}"));
        }
    }
    if !hard.keys().all(|resource| used.contains_key(resource)) {
        let resources = Vec::from_iter(hard.into_keys()).join(",");
        return reject(format!(
            "status unknown for quota: {name}, resources: {resources}"
        ));
    }
    if let Some(old) = write.old.filter(|old| scope::covers(&quota, write, old)) {
        usage::subtract(&mut requested, usage::of(&view, write, old));
    }
    subtract_earlier(&mut requested, stored, write);
    requested.retain(|resource, amount| amount.nano() > 0 && hard.contains_key(resource));
    let status = quota.object_at(quota.root(), "status");
    let at = quota.object_at(status, "used");
    let mut exceeded = Vec::new();
    for (resource, amount) in &requested {
        let total = used[resource].plus(amount);
        quota.set(at, resource, &*total.to_string());
        // A status reports what is already allocated, so it is charged and never rejected.
        if total.nano() > hard[resource].nano() && write.subresource != "status" {
            exceeded.push(resource);
        }
    }
    if exceeded.is_empty() {
        return Ok((!requested.is_empty()).then(|| Charge {
            stored: stored.clone(),
            charged: quota,
            amounts: requested,
        }));
    }
    let list = |of: &Quantities| {
        Vec::from_iter(exceeded.iter().map(|name| format!("{name}={}", of[*name]))).join(",")
    };
    let [requested, used, hard] = [&requested, &used, &hard].map(list);
    reject(format!(
        "exceeded quota: {name}, requested: {requested}, used: {used}, limited: {hard}"
    ))
}

/// Lists the containers that omit a required resource, as `limits.cpu for: a,b; memory for: a`.
fn missing_resources(pod: &Tree, limits: &Quantities) -> String {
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
