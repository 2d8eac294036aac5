//! The `pods/eviction` subresource: deletes a pod if its PodDisruptionBudget allows it.
//!
//! Source: `pkg/registry/core/pod/storage/eviction.go`.

mod budgets;

use super::binding::set_condition;
use crate::{
    extend::{Context, Extensions, Handler, Input, Outcome, Subresource},
    registry::Call,
    request::{DeleteOptions, Request},
};
use budgets::Budgets;
use bytes::Bytes;
use luthier_macros::async_impl;
use luthier_object::{
    kinds::subresource_kind,
    status::{Cause, Result, Status},
    tree::Tree,
    wire::protobuf,
};
use std::{sync::Arc, time::Duration};

const BUDGETS: (&str, &str, &str) = ("policy", "v1", "poddisruptionbudgets");
/// More entries than this in `status.disruptedPods` mean that no controller maintains the budget.
const MAX_DISRUPTED_PODS: usize = 2000;

pub(super) fn install(extensions: &mut Extensions) {
    let budgets = Arc::new(Budgets::default());
    extensions.add_observer(budgets.clone());
    extensions.amend(
        "",
        "pods",
        &|pods| match subresource_kind(pods.kind(), "eviction") {
            Some(kind) => pods.with_subresource(
                "eviction",
                Subresource::Action(kind.into(), Arc::new(Evictor(budgets.clone()))),
            ),
            None => pods,
        },
    );
}

struct Evictor(Arc<Budgets>);

impl Evictor {
    /// Reads the pod. For one under a budget it waits until the second of its creation is over, so
    /// that a successor with the same name has a later `creationTimestamp`.
    async fn target(&self, pod: &Call) -> Result<Tree> {
        let found = pod.target().await?;
        let now = Duration::from_nanos(pod.cx.object_clock.wall().0);
        let is_new = creation_time(&found).as_second() == now.as_secs() as i64;
        if !is_new || self.budgets(pod, &found).is_empty() {
            return Ok(found);
        }

        let next_second = Duration::from_secs(now.as_secs() + 1);
        pod.cx.env.sleep(next_second - now).await;
        pod.target().await
    }

    fn budgets(&self, pod: &Call, found: &Tree) -> Vec<String> {
        if !counts(found) {
            return Vec::new();
        }
        self.0.of(pod.namespace(), found)
    }
}

#[async_impl]
impl Handler for Evictor {
    // The first version of Eviction has the same fields.
    fn adapt_body(&self, body: Bytes) -> Bytes {
        match std::str::from_utf8(&body) {
            _ if protobuf::is_protobuf(&body) => {
                let renamed = protobuf::with_version(&body, "policy/v1beta1", "policy/v1");
                renamed.map_or(body, Bytes::from)
            }
            Ok(t) if t.contains("policy/v1beta1") => {
                t.replacen("policy/v1beta1", "policy/v1", 1).into()
            }
            _ => body,
        }
    }

    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let eviction = input.object.ok_or_else(Status::method_not_allowed)?;
        let name = eviction.path(&["metadata", "name"]);
        let name = name.and_then(|at| eviction.str(at)).unwrap_or_default();
        if name != request.info.name {
            return Err(Status::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }
        let pod = Call::about(cx, request, ("", "v1", "pods"), "", &name)?;
        let found = self.target(&pod).await?;
        let given = eviction.get(eviction.root(), "deleteOptions");
        let given = given.map_or(Bytes::new(), |at| eviction.bytes_at(at).into());
        let mut options = DeleteOptions::read(&request.query, &given)?;
        options.dry_run |= request.dry_run();

        // Whatever can reject the deletion is checked before the budget is spent.
        pod.check_preconditions(&name, &found, &options)?;
        pod.admit_deletion(&name, &found, &options).await?;
        // The budget was chosen for this pod, not for a successor with its name.
        options.uid = Some(found.text(found.root(), &["metadata", "uid"]).into_owned());
        match &self.budgets(&pod, &found)[..] {
            [] => {}
            [budget] => {
                let budget = Call::about(cx, request, BUDGETS, "status", budget)?;
                spend(&budget, &found, options.dry_run).await?;
            }
            _ => {
                return Err(Status::new(
                    500,
                    "",
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
                ));
            }
        }
        if !options.dry_run {
            let now = cx.time();
            let values = [
                ("status", "True"),
                ("reason", "EvictionByEvictionAPI"),
                ("message", "Eviction API: evicting"),
                ("lastTransitionTime", now.as_str()),
            ];
            let marked = pod
                .modify(&|tree| {
                    pod.check_preconditions(pod.name(), tree, &options)?;
                    set_condition(tree, "DisruptionTarget", &values);
                    Ok(())
                })
                .await?;
            if let Some(version) = &mut options.version {
                *version = marked
                    .text(marked.root(), &["metadata", "resourceVersion"])
                    .into_owned();
            }
        }
        pod.delete_admitted(pod.name(), &options).await?;
        Ok(Outcome::Success(Status::new(201, "", "")))
    }
}

fn creation_time(pod: &Tree) -> jiff::Timestamp {
    let created = pod.text(pod.root(), &["metadata", "creationTimestamp"]);
    created.parse().unwrap_or_default()
}

/// Returns the time for a pod's entry in `disruptedPods`. It is after the pod's creation even if
/// the servers' clocks differ, so that the controller never takes the pod for its own successor.
fn eviction_time(pod: &Tree, now: &str) -> String {
    let created = creation_time(pod);
    let earliest = created
        .checked_add(Duration::from_secs(1))
        .unwrap_or(created);
    earliest.max(now.parse().unwrap_or_default()).to_string()
}

/// Takes one disruption from the budget, or rejects the eviction.
async fn spend(budget: &Call, pod: &Tree, dry_run: bool) -> Result<()> {
    let name = budget.name();
    let at = pod.path(&["metadata", "name"]).and_then(|at| pod.str(at));
    let evicted = at.unwrap_or_default().into_owned();
    let now = budget.cx.time();
    let evicted_at = eviction_time(pod, &now);
    let ready = is_ready(pod);
    let change = |tree: &mut Tree| -> Result<()> {
        let number = |tree: &Tree, path: &[&str]| {
            let at = tree.path(path);
            at.and_then(|at| tree.i64(at)).unwrap_or(0)
        };
        let policy = tree.path(&["spec", "unhealthyPodEvictionPolicy"]);
        let policy = policy.and_then(|at| tree.str(at)).unwrap_or_default();
        let desired = number(tree, &["status", "desiredHealthy"]);
        let healthy = number(tree, &["status", "currentHealthy"]);
        if !ready && (policy == "AlwaysAllow" || healthy >= desired && desired > 0) {
            return Ok(()); // it does not count among the healthy ones
        }
        let refuse = |why: String, retry| {
            let message = "Cannot evict pod as it would violate the pod's disruption budget.";
            let status = Status::new(429, "TooManyRequests", message);
            let status = status.with_cause(Cause::new("DisruptionBudget", why, ""));
            Err(if retry > 0 {
                status.with_retry_after(retry)
            } else {
                status
            })
        };
        let generation = number(tree, &["metadata", "generation"]);
        if number(tree, &["status", "observedGeneration"]) < generation {
            let why =
                format!("The disruption budget {name} is still being processed by the server.");
            return refuse(why, 10);
        }
        let allowed = number(tree, &["status", "disruptionsAllowed"]);
        if allowed < 0 {
            let why = "pdb disruptions allowed is negative";
            return Err(Status::forbidden(
                "policy",
                "poddisruptionbudget",
                name,
                why,
            ));
        }
        let status = tree.object_at(tree.root(), "status");
        let disrupted = tree.object_at(status, "disruptedPods");
        if tree.len(disrupted) > MAX_DISRUPTED_PODS {
            let why =
                "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
            return Err(Status::forbidden(
                "policy",
                "poddisruptionbudget",
                name,
                why,
            ));
        }
        if allowed == 0 {
            return refuse(
                format!(
                    "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
                ),
                0,
            );
        }
        tree.set(status, "disruptionsAllowed", allowed - 1);
        tree.set(disrupted, &evicted, &evicted_at);
        if allowed == 1 {
            let values = [
                ("status", "False"),
                ("reason", "InsufficientPods"),
                ("message", ""),
                ("lastTransitionTime", now.as_str()),
            ];
            let condition = set_condition(tree, "DisruptionAllowed", &values);
            tree.set(condition, "observedGeneration", generation);
        }
        Ok(())
    };
    if dry_run {
        let found = budget.newest(name).await?;
        return found.map_or(Ok(()), |o| change(&mut o.tree()));
    }
    budget.modify(&change).await.map(drop)
}

/// Returns whether budgets apply to a pod: it is neither pending nor ending.
fn counts(pod: &Tree) -> bool {
    let phase = pod.path(&["status", "phase"]).and_then(|at| pod.str(at));
    !matches!(phase.as_deref(), Some("Succeeded" | "Failed" | "Pending"))
        && pod.path(&["metadata", "deletionTimestamp"]).is_none()
}

fn is_ready(pod: &Tree) -> bool {
    let all = pod.path(&["status", "conditions"]);
    let mut all = all.into_iter().flat_map(|all| pod.items(all));
    all.any(|c| {
        pod.field_str(c, "type").as_deref() == Some("Ready")
            && pod.field_str(c, "status").as_deref() == Some("True")
    })
}
