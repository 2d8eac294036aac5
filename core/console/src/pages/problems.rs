//! The problems of objects, by the rules of `luthier status`.

use super::object::Object;
use crate::{
    api::{Fields, JSON},
    context::Context,
    discovery::object_page,
    error::{Error, Result},
    state, view,
};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::{Resource, ResourceExt};
use luthier_kube::rules::diagnosis::{
    NodeProblem, Severity, Unserved, has_pool_address, is_announcer, node_problems,
};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::Value;

const INGRESSES: &str = "ingresses.networking.k8s.io";
const MAX_ROWS: usize = 8;
const MAX_MESSAGE_BYTES: usize = 1024;

/// The first problems of some objects, and the number of all.
#[derive(Default)]
pub(super) struct Problems {
    rows: Vec<Markup>,
    total: usize,
}

impl Problems {
    pub(super) fn add_node(&mut self, node: &Node) {
        for problem in node_problems(node) {
            if problem.severity > Severity::Note {
                self.add("nodes", node, badge(&problem), &problem.message);
            }
        }
    }

    fn add_unserved<K>(&mut self, kind: &str, object: &K, unserved: Option<Unserved>)
    where
        K: Resource<DynamicType = ()>,
    {
        if let Some(found) = unserved {
            let badge = view::badge(tone(Some(found.severity)), &found.reason);
            self.add(kind, object, badge, &found.message);
        }
    }

    fn add<K>(&mut self, kind: &str, object: &K, badge: Markup, message: &str)
    where
        K: Resource<DynamicType = ()>,
    {
        self.total += 1;
        if self.total > MAX_ROWS {
            return;
        }

        let page = object_page(
            kind,
            &object.namespace().unwrap_or_default(),
            &object.name_any(),
        );
        let title = format!("{} {}", K::kind(&()), luthier_kube::key_of(object));
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        self.rows.push(html! {
            tr { td { a href=(page) { (title) } } td { (badge) } td.prose { (message) } }
        });
    }
}

/// Renders the overview's sections on the problems and the notes that the user may read.
pub(super) async fn section(
    cx: &Context,
    of_nodes: Option<&Problems>,
    has_announcer: bool,
) -> Markup {
    let mut notes = Problems::default();
    let (services, ingresses) =
        futures::join!(load_balancers(cx, has_announcer), ingresses(cx, &mut notes));
    let read = [services, ingresses];
    let groups = Vec::from_iter(of_nodes.into_iter().chain(read.iter().flatten()));
    let mut errors = read.iter().filter_map(|group| group.as_ref().err());
    let error = errors.find(|error| !matches!(error.code, 403 | 404));
    html! { (listing("Problems", &groups, error)) (listing("Unconfirmed", &[&notes], None)) }
}

fn listing(title: &str, groups: &[&Problems], error: Option<&Error>) -> Markup {
    let total: usize = groups.iter().map(|group| group.total).sum();
    if total == 0 && error.is_none() {
        return html! {};
    }
    let rows = Vec::from_iter(groups.iter().flat_map(|group| &group.rows));
    let body = html! { @for row in &rows { (row) } };
    let content = html! {
        @if total > 0 { (view::table(&["Object", "Reason", "Message"], body)) }
        @if total > rows.len() { p.muted { (total - rows.len()) " more are not shown." } }
        @if let Some(error) = error { (view::failure(error)) }
    };
    view::section(title, Ok(content))
}

/// Renders the notices for the top of an object's page.
pub(super) async fn notices(object: &Object<'_>) -> Markup {
    let of_node = match &*object.kind.id {
        "nodes" => node_problems(&decode_node(&object.value)),
        _ => Vec::new(),
    };
    let unserved = when_due(object.cx, unserved(object).await);
    html! {
        (fault(object))
        @for problem in &of_node {
            p class={ "notice " (tone(Some(problem.severity))) } {
                b { (problem.name) ": " } (problem.message)
            }
        }
        @if let Some(unserved) = &unserved {
            p class={ "notice " (tone(Some(unserved.severity))) } {
                b { (unserved.reason) ": " } (unserved.message)
            }
        }
    }
}

/// Renders the reason why an object is failing or degraded, and the message of its status.
fn fault(object: &Object<'_>) -> Markup {
    let rule = state::rule_of(&object.kind.collection(""));
    let judged = rule.and_then(|rule| rule(&object.value, object.cx.now()));
    let (state, fault) = judged.unwrap_or_default();

    let message = object.value.text("/status/message");
    let is_repeated = fault.as_ref().is_some_and(|fault| fault.message == message);
    html! {
        @if let Some(fault) = &fault {
            p class={ "notice " (state.tone()) } {
                b { (fault.reason) @if !fault.message.is_empty() { ": " } } (fault.message)
            }
        }
        @if !message.is_empty() && !is_repeated { p.notice.warn { (message) } }
    }
}

/// Renders a Node's readiness, which is green only without a warning.
pub(super) fn readiness(problems: &[NodeProblem]) -> Markup {
    match problems.iter().map(|problem| problem.severity).max() {
        Some(Severity::Failure) => view::status("NotReady"),
        Some(Severity::Warning) => view::badge("warn", "Ready"),
        Some(Severity::Note) | None => view::status("Ready"),
    }
}

/// Renders a badge for each problem that [`readiness`] does not name.
pub(super) fn badges(problems: &[NodeProblem]) -> Markup {
    let others = problems
        .iter()
        .filter(|one| one.severity < Severity::Failure);
    let others = Vec::from_iter(others.take(MAX_ROWS).map(badge));
    html! { @if !others.is_empty() { div.badges { @for one in &others { (one) " " } } } }
}

/// Returns the CSS class for the severity of a finding.
pub(super) fn tone(severity: Option<Severity>) -> &'static str {
    match severity {
        None => "good",
        Some(Severity::Note) => "idle",
        Some(Severity::Warning) => "warn",
        Some(Severity::Failure) => "bad",
    }
}

/// A Node that cannot be decoded counts as one without a status.
pub(super) fn decode_node(node: &Value) -> Node {
    Node::deserialize(node).unwrap_or_default()
}

fn badge(problem: &NodeProblem) -> Markup {
    view::badge(tone(Some(problem.severity)), &problem.name)
}

/// A user who may not list classes or Nodes gets no notice, and has the object's event.
async fn unserved(object: &Object<'_>) -> Option<Unserved> {
    match &*object.kind.id {
        INGRESSES => {
            let ingress = Ingress::deserialize(&object.value).ok()?;
            let classes = classes(object.cx).await.ok()?;
            Unserved::of_ingress(&ingress, &Vec::from_iter(&classes))
        }
        "services" => {
            let service = Service::deserialize(&object.value).ok()?;
            let mut has_announcer = false;
            if has_pool_address(&service) {
                let visit = |node: Node| has_announcer |= is_announcer(&node);
                object.cx.api.for_each("/api/v1/nodes", visit).await.ok()?;
            }
            Unserved::of_service(&service, has_announcer)
        }
        _ => None,
    }
}

async fn load_balancers(cx: &Context, has_announcer: bool) -> Result<Problems> {
    let mut problems = Problems::default();
    let visit = |service: Service| {
        let unserved = when_due(cx, Unserved::of_service(&service, has_announcer));
        problems.add_unserved("services", &service, unserved);
    };
    let path = "/api/v1/services?fieldSelector=spec.type%3DLoadBalancer";
    cx.api.for_each(path, visit).await?;
    Ok(problems)
}

async fn ingresses(cx: &Context, notes: &mut Problems) -> Result<Problems> {
    let classes = classes(cx).await?;
    let classes = Vec::from_iter(&classes);

    let mut problems = Problems::default();
    let visit = |ingress: Ingress| {
        let unserved = when_due(cx, Unserved::of_ingress(&ingress, &classes));
        let list = match unserved.as_ref().map(|found| found.severity) {
            Some(Severity::Note) => &mut *notes,
            _ => &mut problems,
        };
        list.add_unserved(INGRESSES, &ingress, unserved);
    };
    let path = "/apis/networking.k8s.io/v1/ingresses";
    cx.api.for_each(path, visit).await?;
    Ok(problems)
}

async fn classes(cx: &Context) -> Result<Vec<IngressClass>> {
    let path = "/apis/networking.k8s.io/v1/ingressclasses";
    let list = cx.api.read(path, JSON).await?;
    Ok(cx
        .api
        .decode::<k8s_openapi::List<IngressClass>>(&list)?
        .items)
}

fn when_due(cx: &Context, unserved: Option<Unserved>) -> Option<Unserved> {
    unserved.filter(|unserved| unserved.due <= cx.now())
}
