//! The containers of a pod, and the reasons why it has no node.

use super::{object::Object, overview::in_time};
use crate::{
    api::{Fields, JSON},
    discovery::object_page,
    error::Result,
    request::url,
    usage::{self, METRICS, Usage},
    view,
};
use k8s_openapi::api::core::v1::ContainerStatus;
use luthier_kube::rules::diagnosis::container_fault;
use luthier_sched_kube::PodExplanation;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::Value;

const MAX_EXPLAINED_NODES: usize = 500;

/// Returns the spec and the status of each container.
fn all(pod: &Value) -> Vec<(&Value, &Value)> {
    let mut all = Vec::new();
    for class in ["container", "initContainer", "ephemeralContainer"] {
        let statuses = pod.items(&format!("/status/{class}Statuses"));
        for spec in pod.items(&format!("/spec/{class}s")) {
            let status = statuses
                .iter()
                .find(|status| status["name"] == spec["name"]);
            all.push((spec, status.unwrap_or(&Value::Null)));
        }
    }
    all
}

/// Returns the requested container, or the one that kubectl would choose.
pub(super) fn chosen_container<'a>(pod: &'a Object<'_>) -> &'a str {
    let template = pod.pod_template().unwrap_or(&Value::Null);
    let names = [
        pod.cx.params.get("container"),
        template.text("/metadata/annotations/kubectl.kubernetes.io~1default-container"),
        template.text("/spec/containers/0/name"),
    ];
    names
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or_default()
}

pub(super) fn container_select(pod: &Object<'_>) -> Markup {
    html! {
        label { "Container" select name="container" {
            @for (spec, _) in all(pod.pod_template().unwrap_or(&Value::Null)) {
                option selected[spec["name"] == chosen_container(pod)] { (spec.text("/name")) }
            }
        } }
    }
}

pub(super) async fn containers(pod: &Object<'_>) -> Markup {
    let path = format!("{METRICS}/namespaces/{}/pods/{}", pod.namespace, pod.name);
    let metrics = in_time(pod.cx, pod.cx.api.get(&path)).await;
    let measured = metrics.as_ref().map_or(&[][..], |m| m.items("/containers"));
    let rows = html! {
        @for (spec, status) in all(&pod.value) {
            @let name = spec.text("/name");
            tr {
                td {
                    a href=(url(&pod.page("logs"), &[("container", name)])) title="Logs" { (name) }
                }
                td { (spec.text("/image")) }
                td.prose { (state(status)) }
                td { (status["restartCount"].as_i64().unwrap_or(0)) }
                @if let Some(container) = measured.iter().find(|c| c["name"] == name) {
                    @let used = Usage::of(&container["usage"]);
                    td { (usage::cores(used.cpu)) } td { (usage::bytes(used.memory)) }
                } @else {
                    td.muted colspan="2" title=[metrics.as_ref().err()] { "no data" }
                }
            }
        }
    };
    view::table(
        &["Name", "Image", "State", "Restarts", "CPU", "Memory"],
        rows,
    )
}

fn state(status: &Value) -> Markup {
    let current = status["state"]
        .as_object()
        .and_then(|state| state.iter().next());
    let last = &status["lastState"]["terminated"];
    let decoded = ContainerStatus::deserialize(status);
    let has_fault = decoded.is_ok_and(|status| container_fault(&status).is_some());
    html! {
        @match current {
            None => { (view::status("Not started")) }
            Some((name, _)) if name == "running" => {
                @if status["ready"] == true { (view::status("Running")) }
                @else { (view::badge("warn", "Running")) " not ready" }
            }
            Some((_, state)) => {
                @let reason = state.text("/reason");
                @if has_fault { (view::badge("bad", reason)) } @else { (view::status(reason)) }
                " " (state.text("/message"))
                @if let Some(code) = state["exitCode"].as_i64() { " exit code " (code) }
            }
        }
        @if let Some(code) = last["exitCode"].as_i64() {
            div.muted { "Last run: " (last.text("/reason")) ", exit code " (code) }
        }
    }
}

/// Explains why a pod is unscheduled. Without the details, shows the scheduler's last message.
pub(super) async fn explanation(pod: &Object<'_>) -> Markup {
    let content = by_node(pod).await.unwrap_or_else(|error| {
        let conditions = pod.value.items("/status/conditions").iter();
        html! {
            @for condition in conditions.filter(|c| c["type"] == "PodScheduled") {
                p.notice.warn { (condition.text("/message")) }
            }
            p.muted { "The reasons for each node are not available: " (error.message) }
        }
    });
    view::section("Why is this pod pending?", Ok(content))
}

async fn by_node(pod: &Object<'_>) -> Result<Markup> {
    let kind = pod
        .cx
        .kinds()
        .await?
        .by_id("podexplanations.scheduling.luthier.dev")?;
    let path = kind.api_path(pod.namespace, pod.name);
    let found: PodExplanation = pod.cx.api.decode(&pod.cx.api.read(&path, JSON).await?)?;
    let rows = html! {
        @for node in found.nodes.iter().take(MAX_EXPLAINED_NODES) {
            tr {
                td { a href=(object_page("nodes", "", &node.name)) { (node.name) } }
                td {
                    @if let Some(plugin) = &node.plugin { (view::badge("bad", plugin)) }
                    @else { (view::badge("good", "Fits")) }
                }
                td.prose { (node.reasons.join(", ")) }
                td.prose {
                    (node.remedies.join(" and "))
                    @if !node.remedies.is_empty() && !node.victims.is_empty() { "; or " }
                    @if !node.victims.is_empty() { "preempting " (node.victims.join(", ")) }
                }
            }
        }
    };
    Ok(html! {
        p.notice.warn {
            "The pod " (found.summary) "."
            @if !found.gates.is_empty() {
                " It waits for the scheduling gates " (found.gates.join(", ")) "."
            }
            @if found.scheduler_name != found.profile {
                " It waits for the scheduler " (found.scheduler_name)
                ", which this server does not run."
            }
        }
        @if !found.nodes.is_empty() {
            (view::table(&["Node", "Verdict", "Reason", "What would help"], rows))
        }
        @if found.nodes.len() > MAX_EXPLAINED_NODES {
            p { code { "luthier explain pod" } " lists the remaining nodes." }
        }
    })
}
