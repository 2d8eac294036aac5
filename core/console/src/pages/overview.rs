//! The first page: nodes with their usage and pods, servers, and warnings.

use super::{
    Page, list,
    problems::{self, Problems},
};
use crate::{
    api::{Fields, JSON},
    budget::estimate,
    context::Context,
    discovery::{list_page, object_page},
    error::{Error, Result},
    request::url,
    state::{STATES, State},
    table::Cursor,
    usage, view,
};
use luthier_kube::rules::diagnosis::{is_announcer, node_problems};
use maud::{Markup, html};
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

const PAGE_NODES: usize = 24;
const CHUNK_NODES: usize = 100;
/// The number of pods that are drawn for each state on a node.
const MAX_DRAWN_PODS: usize = 120;
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
const MEMBERS: &str = "/api/v1/namespaces/kube-system/configmaps?labelSelector=luthier.dev/master";

/// The pods of each node, and under `""` those without one.
type Placement = BTreeMap<String, Pods>;

#[derive(Default)]
struct Pods {
    counts: BTreeMap<&'static str, usize>,
    drawn: Vec<Markup>,
}

#[derive(Default)]
struct Nodes {
    shown: Vec<Value>,
    ready: usize,
    total: usize,
    problems: Problems,
    has_announcer: bool,
}

pub(super) async fn page(cx: &Context) -> Result<Page> {
    cx.kinds().await?;
    let nodes = read_nodes(cx).await;
    let shown = nodes.as_ref().map_or(&[][..], |nodes| &nodes.shown[..]);
    let total = nodes.as_ref().map_or(0, |nodes| nodes.total);
    let known = nodes.as_ref().ok();
    let has_announcer = known.is_none_or(|nodes| nodes.has_announcer);
    let of_nodes = known.map(|nodes| &nodes.problems);
    let (found, usage, pods, servers, warnings) = futures::join!(
        problems::section(cx, of_nodes, has_announcer),
        in_time(cx, cx.shared.history.read(&cx.api, &cx.session)),
        placement(cx, shown),
        servers(cx),
        list::events(cx, "", "type=Warning"),
    );
    let pods_on = |node: &str| pods.as_ref().ok().and_then(|all| all.get(node));
    let cards = html! {
        @if total == 0 { (view::empty("No node has joined this cluster.")) }
        @else if let Err(error) = &usage {
            p.notice { "CPU and memory are not available: " (error.message) }
        }
        div.nodes {
            @for node in shown {
                @let name = node.text("/metadata/name");
                @let own = node_problems(&problems::decode_node(node));
                article.card data-key=(name) {
                    h3 {
                        a href=(object_page("nodes", "", name)) { (name) }
                        @if node["spec"]["unschedulable"] == true {
                            (view::badge("warn", "Cordoned"))
                        }
                        (problems::readiness(&own))
                    }
                    (problems::badges(&own))
                    (usage::gauges(node, usage.as_ref().ok().and_then(|all| all.get(name))))
                    @if pods.is_ok() { (squares(name, pods_on(name).unwrap_or(&Pods::default()))) }
                }
            }
            @if let Some(pods) = pods_on("") {
                article.card.unscheduled {
                    h3 { "Without a node" }
                    p.muted { "Open a pod to see why it is pending, and what would help." }
                    (squares("", pods))
                }
            }
        }
        @if shown.len() < total { (list::pager(cx, PAGE_NODES, total)) }
    };
    let content = html! {
        h1 { "Overview" }
        div.tiles {
            @if let Ok(nodes) = &nodes {
                a.card href=(list_page("nodes")) {
                    b { (nodes.ready) " / " (total) }
                    "nodes ready"
                }
            }
            @if let Ok(pods) = &pods {
                @for (tone, label) in STATES {
                    @let count =
                        pods.values().filter_map(|pods| pods.counts.get(tone)).sum::<usize>();
                    a.card href=(url(&list_page("pods"), &[("state", label)])) {
                        b { (count) } span class={ "pod " (tone) } {}
                        @if count == 1 { "pod " } @else { "pods " } (label)
                    }
                }
            }
        }
        @if let Err(Error { code: 403, .. }) = &pods {
            form.toolbar action=(list_page("pods")) {
                "Your permissions do not cover the whole cluster."
                input name="namespace" placeholder="Namespace" aria-label="Namespace" required;
                button.primary { "Open a namespace" }
            }
        } @else if let Err(error) = &pods { (view::failure(error)) }
        (found)
        (view::section("Nodes", nodes.as_ref().map(|_| cards).map_err(Error::clone)))
        (view::section("Servers", servers))
        (view::section("Recent warnings", warnings))
    };
    Ok(Page::new("Overview", content).live())
}

/// Counts all nodes, and keeps those of the page.
async fn read_nodes(cx: &Context) -> Result<Nodes> {
    const PATH: &str = "/api/v1/nodes";
    let first = list::offset(cx, PAGE_NODES);
    let mut nodes = Nodes::default();
    let mut token = String::new();
    let mut limit = CHUNK_NODES;
    loop {
        let (chunk, _charge) = cx
            .api
            .chunk::<Value>(PATH, JSON, &token, &mut limit)
            .await?;
        for node in chunk.items("/items") {
            if nodes.total >= first && nodes.shown.len() < PAGE_NODES {
                cx.memory
                    .add(estimate::decoded(node.to_string().as_bytes()))?;
                nodes.shown.push(node.clone());
            }
            nodes.total += 1;

            let node = problems::decode_node(node);
            nodes.ready += usize::from(State::of_node(&node) != State::Failing);
            nodes.problems.add_node(&node);
            nodes.has_announcer |= is_announcer(&node);
        }

        token = chunk.text("/metadata/continue").to_owned();
        if token.is_empty() {
            cx.depend_on(PATH, chunk.text("/metadata/resourceVersion"));
            return Ok(nodes);
        }
    }
}

/// Keeps an unreachable node from delaying a page by its metrics.
pub(super) async fn in_time<T>(
    cx: &Context,
    metrics: impl Future<Output = Result<T>>,
) -> Result<T> {
    let metrics = cx.api.env.timeout(METRICS_TIMEOUT, metrics).await;
    metrics.map_err(|_| Error::new(504, "the metrics API is slow to respond"))?
}

async fn placement(cx: &Context, shown: &[Value]) -> Result<Placement> {
    let shown = Vec::from_iter(shown.iter().map(|node| node.text("/metadata/name")));
    let mut placement = Placement::new();
    let mut cursor = Cursor::new("/api/v1/pods");
    while let Some(rows) = cursor.next(cx).await? {
        for row in rows {
            let [node, status, ready] =
                ["Node", "Status", "Ready"].map(|c| row.named(&cursor.columns, c));
            let node = node.trim_start_matches("<none>");
            let tone = row.state.tone();
            let pods = placement.entry(node.into()).or_default();
            let count = pods.counts.entry(tone).or_default();
            *count += 1;
            if *count <= MAX_DRAWN_PODS && (node.is_empty() || shown.contains(&node)) {
                let pod = row.metadata();
                // The keyboard reaches these pods through the link beside them.
                pods.drawn.push(html! {
                    a class={ "pod " (tone) } tabindex="-1"
                        href=(object_page("pods", &pod.namespace, &pod.name))
                        title={ (pod.namespace) "/" (pod.name) ": " (status) " " (ready) } {}
                });
            }
        }
    }
    cursor.watch(cx);
    Ok(placement)
}

fn squares(node: &str, pods: &Pods) -> Markup {
    let count: usize = pods.counts.values().sum();
    let list = url(
        &list_page("pods"),
        &[("fields", &format!("spec.nodeName={node}"))],
    );
    html! {
        div.pods {
            @for pod in &pods.drawn { (pod) }
            a.count href=(list) { (count) @if count == 1 { " pod" } @else { " pods" } }
        }
    }
}

pub(super) async fn servers(cx: &Context) -> Result<Markup> {
    let members = cx.list(MEMBERS).await?;
    if members.items("/items").is_empty() {
        return api_servers(cx).await;
    }
    let rows = html! {
        @for member in members.items("/items") {
            @let data = &member["data"];
            @let name = data["name"].as_str().filter(|name| !name.is_empty());
            tr {
                td { (name.unwrap_or(member.text("/metadata/name"))) }
                td { (data.text("/address")) }
                td {
                    @if data["leads"] == "true" { (view::badge("good", "Leader")) }
                    @else if data["votes"] == "true" { (view::badge("idle", "Follower")) }
                    @else { (view::badge("warn", "Learner")) }
                    @if data["active"] == "false" { " " (view::badge("bad", "Unreachable")) }
                }
                td { (data["lag"].as_str().unwrap_or("unknown")) }
            }
        }
    };
    Ok(view::table(
        &["Name", "Peer address", "Raft role", "Lag in log entries"],
        rows,
    ))
}

async fn api_servers(cx: &Context) -> Result<Markup> {
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let slices = cx
        .list(&url(path, &[("fieldSelector", "metadata.name=kubernetes")]))
        .await?;
    Ok(html! {
        p.card {
            @for endpoint in slices.items("/items/0/endpoints") {
                (view::badge("good", endpoint.text("/addresses/0"))) " "
            }
            span.muted { "No Raft peers: the cluster has one server, or an external store." }
        }
    })
}
