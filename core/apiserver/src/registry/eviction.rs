//! The `pods/eviction` subresource: deletes a pod if its PodDisruptionBudget allows it.

use super::{
    Call, Selector,
    create::{metadata, text},
    options::{self, DeleteOptions},
    subresource::set_condition,
};
use crate::{
    hooks::{self, Operation},
    http::ApiResponse,
    status::{Cause, Result, Status},
    tree::{Tree, Value},
    wire::protobuf,
};
use bytes::Bytes;

const BUDGETS: (&str, &str, &str) = ("policy", "v1", "poddisruptionbudgets");
/// More entries than this in `status.disruptedPods` mean that no controller maintains the budget.
const MAX_DISRUPTED_PODS: usize = 2000;

impl Call {
    pub(super) async fn evict(&self, body: Bytes) -> Result<ApiResponse> {
        options::check_write(&self.request.query, "CreateOptions")?;
        let kind = self.kind_of("eviction")?;
        // The first version of Eviction has the same fields.
        let body = match std::str::from_utf8(&body) {
            _ if protobuf::is_protobuf(&body) => {
                let renamed = protobuf::with_version(&body, "policy/v1beta1", "policy/v1");
                renamed.map_or(body, Bytes::from)
            }
            Ok(t) if t.contains("policy/v1beta1") => {
                t.replacen("policy/v1beta1", "policy/v1", 1).into()
            }
            _ => body,
        };
        let mut eviction = hooks::decode(&self.server, &self.request, &kind, body)?;
        self.match_namespace(&mut eviction)?;
        let write = self.write(Operation::Create, self.name(), None);
        hooks::mutate(&self.server, &write, &mut eviction).await?;
        let name = eviction.path(&["metadata", "name"]);
        let name = name.and_then(|at| eviction.str(at)).unwrap_or_default();
        if name != self.name() {
            return Err(Status::bad_request(
                "name in URL does not match name in Eviction object",
            ));
        }
        let given = eviction.get(eviction.root(), "deleteOptions");
        let given = given.map_or(Bytes::new(), |at| eviction.bytes_at(at).into());
        let mut options = DeleteOptions::read(&self.request.query, &given)?;
        options.dry_run |= self.request.dry_run();

        let pod = self.about(("", "v1", "pods"), "", self.name())?;
        let found = self
            .server
            .read(&pod.stored, pod.namespace(), pod.name())
            .await?;
        let mut found = found.ok_or_else(|| pod.not_found(pod.name()))?.tree();
        hooks::admit(&self.server, &write, Some(&eviction)).await?;
        // Whatever can reject the deletion is checked before the budget is spent.
        pod.check_preconditions(pod.name(), &mut found, &options)?;
        let write = pod.write(Operation::Delete, pod.name(), Some(&found));
        hooks::admit(&self.server, &write, None).await?;
        // The budget was chosen for this pod, not for a successor with its name.
        options.uid = Some(found.text(found.root(), &["metadata", "uid"]).into_owned());
        let budgets = match counts(&found) {
            true => self.budgets_of(&found)?,
            false => Vec::new(),
        };
        match &budgets[..] {
            [] => {}
            [budget] => self.spend(budget, &found, options.dry_run).await?,
            _ => {
                return Err(Status::new(
                    500,
                    "",
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
                ));
            }
        }
        if !options.dry_run {
            let now = self.server.time();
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
        pod.delete_one(pod.name(), &options).await?;
        self.created()
    }

    /// Returns the names of the budgets whose selector matches the pod.
    fn budgets_of(&self, pod: &Tree) -> Result<Vec<String>> {
        let view = self.server.view();
        let labels = pod.path(&["metadata", "labels"]);
        let mut found = Vec::new();
        for budget in view
            .resource(BUDGETS.0, BUDGETS.2)
            .namespace(self.namespace())
        {
            let tree = budget.tree();
            let Some(selector) = tree.path(&["spec", "selector"]) else {
                continue;
            };
            let selector = Selector::of_labels(&tree, selector);
            let label = |name: &str| {
                let value = labels.and_then(|l| pod.field_str(l, name));
                value.map(std::borrow::Cow::into_owned)
            };
            if selector.matches_labels(label) {
                found.push(budget.name().to_owned());
            }
        }
        Ok(found)
    }

    /// Takes one disruption from the budget, or rejects the eviction.
    async fn spend(&self, name: &str, pod: &Tree, dry_run: bool) -> Result<()> {
        let budget = self.about(BUDGETS, "status", name)?;
        let at = pod.path(&["metadata", "name"]).and_then(|at| pod.str(at));
        let evicted = at.unwrap_or_default().into_owned();
        let (now, ready) = (self.server.time(), is_ready(pod));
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
                    "poddisruptionbudgets",
                    name,
                    why,
                ));
            }
            let status = tree.object_at(tree.root(), "status");
            let disrupted = tree.object_at(status, "disruptedPods");
            if tree.len(disrupted) > MAX_DISRUPTED_PODS {
                let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
                return Err(Status::forbidden(
                    "policy",
                    "poddisruptionbudgets",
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
            tree.set(disrupted, &evicted, &now);
            if allowed == 1 {
                let values = [
                    ("status", "False"),
                    ("reason", "InsufficientPods"),
                    ("message", ""),
                    ("lastTransitionTime", now.as_str()),
                ];
                set_condition(tree, "DisruptionAllowed", &values);
                let all = tree.array_at(status, "conditions");
                let last = tree.items(all).last();
                if let Some(condition) = last {
                    tree.set(condition, "observedGeneration", Value::Int(generation));
                }
            }
            Ok(())
        };
        if dry_run {
            let found = self
                .server
                .read(&budget.stored, budget.namespace(), name)
                .await?;
            return found.map_or(Ok(()), |o| change(&mut o.tree()));
        }
        budget.modify(&change).await.map(drop)
    }
}

/// Returns whether budgets apply to a pod: it is neither pending nor ending.
fn counts(pod: &Tree) -> bool {
    let phase = pod.path(&["status", "phase"]).and_then(|at| pod.str(at));
    let mut copy = pod.clone();
    let at = metadata(&mut copy);
    !matches!(phase.as_deref(), Some("Succeeded" | "Failed" | "Pending"))
        && text(&copy, at, "deletionTimestamp").is_empty()
}

fn is_ready(pod: &Tree) -> bool {
    let all = pod.path(&["status", "conditions"]);
    let mut all = all.into_iter().flat_map(|all| pod.items(all));
    all.any(|c| {
        pod.field_str(c, "type").as_deref() == Some("Ready")
            && pod.field_str(c, "status").as_deref() == Some("True")
    })
}
