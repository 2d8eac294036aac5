//! The preview of a drain, and the drain itself.

mod preview;

use super::{actions::set_cordon, object::Object};
use crate::{
    api::{Api, Fields},
    discovery::object_page,
    error::{Error, Result},
    stream::Output,
    view,
};
use luthier_sched_kube::{DrainOutcome, DrainedPod};
use maud::{Markup, html};
use serde_json::json;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The losses that a user must accept: the form's field, its label, and the pods that need it.
const CONSENTS: [(&str, &str, fn(&DrainedPod) -> bool); 2] = [
    ("force", "Delete pods without a controller", |pod| {
        pod.is_bare
    }),
    ("data", "Delete emptyDir data", |pod| pod.loses_data),
];

enum Progress {
    /// The eviction was not accepted yet, for this reason.
    Waiting(String),
    Terminating,
    Gone,
    Failed(String),
}

pub(super) async fn tab(node: &Object<'_>) -> Result<Markup> {
    let plan = preview::plan(node.cx, node.name).await?;
    let can_drain = node.permits("patch", "").await;
    Ok(html! {
        div id="progress" {
            p.notice.bad[plan.is_blocked()] {
                b {
                    @if plan.is_blocked() { "This drain would not complete: " } @else {
                        "Preview: "
                    }
                }
                (plan.summary()) "."
            }
            @if plan.pods.is_empty() { (view::empty("The node has no pods.")) }
            @else { (outcomes(&plan.pods)) }
            @if !plan.preempted.is_empty() {
                (view::section("Preempted on other nodes", Ok(outcomes(&plan.preempted))))
            }
        }
        @if can_drain {
            form.toolbar id="drain" method="post" {
                (node.cx.csrf_field())
                @for (name, label, needs) in CONSENTS {
                    @if plan.pods.iter().any(needs) {
                        label { input type="checkbox" name=(name) required; (label) }
                    }
                }
                button.primary.danger { "Cordon and drain" }
            }
            p.muted { "Leaving this page stops a drain. The node stays cordoned." }
        }
    })
}

fn outcomes(pods: &[DrainedPod]) -> Markup {
    let rows = pods.iter().map(|pod| {
        let (tone, label) = match pod.outcome {
            DrainOutcome::Moves(_) => ("good", "Moves"),
            DrainOutcome::Returns(_) => ("warn", "Returns"),
            DrainOutcome::Waits(_) => ("warn", "Waits"),
            DrainOutcome::Ends => ("bad", "Lost"),
            DrainOutcome::Blocked(_) => ("bad", "Blocks"),
            DrainOutcome::Stays(_) => ("idle", "Stays"),
            _ => ("idle", "Removed"),
        };
        row(pod, tone, label, &pod.description())
    });
    view::table(
        &["Pod", "Result", "Details"],
        html! { @for row in rows { (row) } },
    )
}

fn row(pod: &DrainedPod, tone: &str, label: &str, details: &str) -> Markup {
    html! {
        tr {
            td {
                a href=(object_page("pods", &pod.namespace, &pod.name)) {
                    (pod.namespace) "/" (pod.name)
                }
            }
            td { (view::badge(tone, label)) }
            td.prose { (details) }
        }
    }
}

/// Cordons the node and evicts its pods, retrying those that a disruption budget protects.
pub(super) async fn run(node: &Object<'_>, output: &Output) -> Result<String> {
    let api = &node.cx.api;
    pods_to_evict(node).await?;
    set_cordon(node, true).await?;
    // More pods may have arrived before the cordon.
    let mut pods = pods_to_evict(node).await?;
    let deadline = api.env.now() + DRAIN_TIMEOUT;
    loop {
        for (pod, progress) in &mut pods {
            let _scope = node.cx.memory.scope();
            advance(api, pod, progress).await;
        }
        output.html(&report(&pods)).await;
        let left = pods
            .iter()
            .filter(|(_, p)| !matches!(p, Progress::Gone))
            .count();
        let failed = pods
            .iter()
            .filter(|(_, p)| matches!(p, Progress::Failed(_)))
            .count();
        if left == 0 {
            return Ok(format!("{} is drained.", node.name));
        }
        if left == failed || api.env.now() >= deadline {
            return Err(Error::new(
                409,
                format!("The drain stopped. Pods left: {left}."),
            ));
        }
        api.env.sleep(RETRY_INTERVAL).await;
    }
}

/// Fails if a pod needs a consent that the form does not give.
async fn pods_to_evict(node: &Object<'_>) -> Result<Vec<(DrainedPod, Progress)>> {
    let mut pods = preview::plan(node.cx, node.name).await?.pods;
    for (name, label, needs) in CONSENTS {
        if let Some(pod) = pods
            .iter()
            .find(|pod| needs(pod) && !node.cx.params.has(name))
        {
            let pod = format!("{}/{}", pod.namespace, pod.name);
            return Err(Error::new(
                409,
                format!("{pod} needs “{label}”: reload the preview."),
            ));
        }
    }
    pods.retain(|pod| !matches!(pod.outcome, DrainOutcome::Stays(_)));
    Ok(pods
        .into_iter()
        .map(|pod| (pod, Progress::Waiting(String::new())))
        .collect())
}

async fn advance(api: &Api, pod: &DrainedPod, progress: &mut Progress) {
    if matches!(progress, Progress::Gone | Progress::Failed(_)) {
        return;
    }
    let path = format!("/api/v1/namespaces/{}/pods/{}", pod.namespace, pod.name);
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": { "namespace": pod.namespace, "name": pod.name },
        "deleteOptions": { "preconditions": { "uid": pod.uid } },
    });
    let next = match api.get(&path).await {
        Ok(found) if found.text("/metadata/uid") != pod.uid => Ok(Progress::Gone),
        Ok(_) if matches!(progress, Progress::Terminating) => return,
        Ok(_) => api
            .post(&(path + "/eviction"), &eviction)
            .await
            .map(|_| Progress::Terminating),
        Err(error) => Err(error),
    };
    *progress = next.unwrap_or_else(|error| match error.code {
        404 => Progress::Gone,
        409 | 429 | 502..=504 => Progress::Waiting(error.message),
        _ => Progress::Failed(error.message),
    });
}

fn report(pods: &[(DrainedPod, Progress)]) -> Markup {
    let rows = pods.iter().map(|(pod, progress)| match progress {
        Progress::Waiting(why) => row(pod, "warn", "Retrying", why),
        Progress::Terminating => row(pod, "warn", "Terminating", ""),
        Progress::Gone => row(pod, "good", "Evicted", ""),
        Progress::Failed(why) => row(pod, "bad", "Failed", why),
    });
    view::table(
        &["Pod", "Progress", "Details"],
        html! { @for row in rows { (row) } },
    )
}
