//! The object that a path names, and the header of its pages.

use crate::{
    api::Fields,
    context::Context,
    discovery::{Kind, NO_NAMESPACE, list_page, object_page},
    error::Result,
    request::url,
    selector,
    table::{Query, Table},
    view,
};
use maud::{Markup, html};
use serde_json::{Value, json};

const ROLLED_OUT: [&str; 3] = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];

pub(super) struct Object<'a> {
    pub(super) cx: &'a Context,
    pub(super) kind: &'a Kind,
    /// Empty for a cluster-scoped object.
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) value: Value,
    /// The object's row. Empty if the user can get the object, but not list it.
    pub(super) table: Table,
}

/// The place of an object, which need not exist.
#[derive(Clone, Copy)]
pub(super) struct Address<'a> {
    pub(super) kind: &'a Kind,
    /// Empty for a cluster-scoped object.
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
}

impl<'a> Address<'a> {
    /// Returns the address in the request's path.
    pub(super) async fn of(cx: &'a Context) -> Result<Self> {
        let [_, kind, namespace, name, ..] = &cx.segments[..] else {
            return Err(super::not_found());
        };
        let kind = cx.kinds().await?.by_id(kind)?;
        let namespace = if namespace == NO_NAMESPACE {
            ""
        } else {
            namespace
        };
        if name.is_empty() || kind.is_namespaced == namespace.is_empty() {
            return Err(super::not_found());
        }
        Ok(Self {
            kind,
            namespace,
            name,
        })
    }

    fn list_page(&self) -> String {
        url(&list_page(&self.kind.id), &[("namespace", self.namespace)])
    }

    pub(super) fn crumbs(&self) -> Markup {
        html! {
            p.crumbs {
                a href=(self.list_page()) { (self.kind.title()) }
                @if !self.namespace.is_empty() {
                    " in "
                    a href=(object_page("namespaces", "", self.namespace)) { (self.namespace) }
                }
            }
        }
    }
}

impl<'a> Object<'a> {
    pub(super) async fn read(cx: &'a Context) -> Result<Self> {
        Self::at(cx, Address::of(cx).await?).await
    }

    pub(super) async fn at(cx: &'a Context, address: Address<'a>) -> Result<Self> {
        let Address {
            kind,
            namespace,
            name,
        } = address;
        let only = field_selector("metadata.name", name);
        let only = url(&kind.collection(namespace), &[("fieldSelector", &only)]);
        let table = Query::first(1).run(cx, &only).await.unwrap_or_default();
        let value = cx.api.get(&kind.api_path(namespace, name)).await?;
        Ok(Self {
            cx,
            kind,
            namespace,
            name,
            value,
            table,
        })
    }

    pub(super) fn uid(&self) -> &str {
        self.value.text("/metadata/uid")
    }

    pub(super) fn api_path(&self) -> String {
        self.kind.api_path(self.namespace, self.name)
    }

    /// Returns the path of a tab or an action.
    pub(super) fn page(&self, tab: &str) -> String {
        let page = self.kind.page(self.namespace, self.name);
        format!("{page}/{tab}").trim_end_matches('/').into()
    }

    pub(super) fn list_page(&self) -> String {
        self.address().list_page()
    }

    fn address(&self) -> Address<'a> {
        Address {
            kind: self.kind,
            namespace: self.namespace,
            name: self.name,
        }
    }

    pub(super) async fn permits(&self, verb: &str, subresource: &str) -> bool {
        permits(self.cx, &self.address(), verb, subresource).await
    }

    /// Returns the CSS class for the object's state, if the user can list it.
    pub(super) fn tone(&self) -> Option<&'static str> {
        let row = self.table.rows.first()?;
        Some(row.state.tone())
    }

    pub(super) fn has_rollouts(&self) -> bool {
        ROLLED_OUT.contains(&&*self.kind.id)
    }

    pub(super) fn has_logs(&self) -> bool {
        self.kind.id == "pods" || (self.pod_template().is_some() && self.pod_selector().is_some())
    }

    /// Returns a pod itself, or the template of a workload's pods.
    pub(super) fn pod_template(&self) -> Option<&Value> {
        self.value.pointer(match &*self.kind.id {
            "pods" => "",
            "podtemplates" => "/template",
            "cronjobs.batch" => "/spec/jobTemplate/spec/template",
            "replicationcontrollers" | "replicasets.apps" | "jobs.batch" => "/spec/template",
            _ if self.has_rollouts() => "/spec/template",
            _ => return None,
        })
    }

    /// Returns the label selector of a Service, a workload or a disruption budget.
    pub(super) fn pod_selector(&self) -> Option<String> {
        let value = &self.value["spec"]["selector"];
        let terms = match (&*self.kind.group, &*self.kind.plural) {
            ("", "services" | "replicationcontrollers") => selector::print_labels(value),
            ("apps" | "batch" | "policy", _) => selector::print(value),
            _ => return None,
        };
        Some(terms).filter(|terms| !terms.is_empty())
    }

    pub(super) fn header(&self, current: &str, buttons: Markup) -> Markup {
        let mut tabs = vec![
            ("", "Summary"),
            ("yaml", "YAML"),
            ("owned", "Owned objects"),
        ];
        if self.has_rollouts() {
            tabs.push(("history", "History"));
        }
        if self.has_logs() {
            tabs.push(("logs", "Logs"));
        }
        match &*self.kind.id {
            "pods" => tabs.push(("shell", "Shell")),
            "nodes" => tabs.push(("drain", "Drain")),
            _ => {}
        }
        html! {
            (self.address().crumbs())
            div.heading {
                h1 {
                    (self.name) " "
                    @for row in self.table.rows.iter().filter(|_| current.is_empty()) {
                        @let status = row.named(&self.table.columns, "Status");
                        @if !status.is_empty() {
                            (view::badge(self.tone().unwrap_or("idle"), &status))
                        }
                    }
                }
                @if matches!(current, "" | "yaml" | "owned" | "history") {
                    div.actions { (buttons) }
                }
            }
            nav.tabs aria-label="Views" {
                @for (tab, title) in tabs {
                    a href=(self.page(tab)) aria-current=[(tab == current).then_some("page")] {
                        (title)
                    }
                }
            }
        }
    }
}

/// Returns whether to offer an action. The API authorizes the action itself.
pub(super) async fn permits(
    cx: &Context,
    address: &Address<'_>,
    verb: &str,
    subresource: &str,
) -> bool {
    let kind = address.kind;
    let exists = match subresource {
        "" => kind.allows(verb),
        name => kind.has_subresource(name),
    };
    if !exists {
        return false;
    }

    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": { "resourceAttributes": {
            "verb": verb,
            "group": kind.group,
            "resource": kind.plural,
            "subresource": subresource,
            "namespace": address.namespace,
            "name": address.name,
        } },
    });
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let reviewed = cx.api.post(path, &review).await;
    reviewed.is_ok_and(|review| review["status"]["allowed"] == true)
}

pub(super) fn field_selector(field: &str, value: &str) -> String {
    let value = value
        .replace('\\', r"\\")
        .replace(',', r"\,")
        .replace('=', r"\=");
    format!("{field}={value}")
}
