//! The object that a path names, and the header of its pages.

use crate::{
    api::Fields,
    context::Context,
    discovery::{Kind, NO_NAMESPACE, list_page},
    error::Result,
    request::url,
    table::{Query, Table},
    view,
};
use maud::{Markup, html};
use serde_json::{Value, json};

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

impl<'a> Object<'a> {
    pub(super) async fn read(cx: &'a Context) -> Result<Self> {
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
        url(&list_page(&self.kind.id), &[("namespace", self.namespace)])
    }

    /// Returns whether to offer an action. The API authorizes the action itself.
    pub(super) async fn permits(&self, verb: &str, subresource: &str) -> bool {
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": { "resourceAttributes": {
                "verb": verb,
                "group": self.kind.group,
                "resource": self.kind.plural,
                "subresource": subresource,
                "namespace": self.namespace,
                "name": self.name,
            } },
        });
        let exists = match subresource {
            "" => self.kind.allows(verb),
            name => self.kind.has_subresource(name),
        };
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        exists
            && self
                .cx
                .api
                .post(path, &review)
                .await
                .is_ok_and(|r| r["status"]["allowed"] == true)
    }

    pub(super) fn header(&self, current: &str, buttons: Markup) -> Markup {
        let mut tabs = vec![
            ("", "Summary"),
            ("yaml", "YAML"),
            ("owned", "Owned objects"),
        ];
        match &*self.kind.id {
            "pods" => tabs.extend([("logs", "Logs"), ("shell", "Shell")]),
            "nodes" => tabs.push(("drain", "Drain")),
            _ => {}
        }
        html! {
            p.crumbs {
                a href=(self.list_page()) { (self.kind.title()) }
                @if !self.namespace.is_empty() { " in " (self.namespace) }
            }
            div.heading {
                h1 {
                    (self.name) " "
                    @for row in self.table.rows.iter().filter(|_| current.is_empty()) {
                        (view::status(&row.named(&self.table.columns, "Status")))
                    }
                }
                @if matches!(current, "" | "yaml" | "owned") { div.actions { (buttons) } }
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

pub(super) fn field_selector(field: &str, value: &str) -> String {
    let value = value
        .replace('\\', r"\\")
        .replace(',', r"\,")
        .replace('=', r"\=");
    format!("{field}={value}")
}
