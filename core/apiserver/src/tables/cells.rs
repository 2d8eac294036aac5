//! The cells of a row.

use jiff::Timestamp;
use luthier_apimachinery::quantity;

use super::age::{human, since};
use super::jsonpath::text;
use super::{Cell, Column, pod};
use crate::tree::{Kind, NodeId, Tree, quote};

mod summaries;

/// The value of a cell.
enum Value {
    Text(String),
    Number(i64),
    Bool(bool),
    /// Raw JSON.
    Json(Vec<u8>),
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// Appends one cell as JSON.
pub(super) fn write(column: &Column, object: &Tree, now: Timestamp, out: &mut Vec<u8>) {
    let row = Row { object, now };
    let value = match &column.cell {
        Cell::Path(path, other) => match (row.at(path), &*column.kind) {
            (Some(at), "integer" | "boolean" | "date") => Value::Json(object.bytes_at(at)),
            (Some(at), _) => match text(object, at) {
                empty if empty.is_empty() => (*other).into(),
                text => Value::Text(text),
            },
            (None, "integer") => Value::Number(0),
            (None, "date") => Value::Json(b"null".to_vec()),
            (None, _) => (*other).into(),
        },
        Cell::Age(path) => Value::Text(since(row.text(path).as_deref(), now)),
        Cell::Count(path) => Value::Number(row.at(path).map_or(0, |at| object.len(at) as i64)),
        Cell::Made(function, argument) => row.make(function, argument),
        Cell::Custom(path) => custom(&column.kind, &path.find(object, object.root()), row),
    };
    match value {
        Value::Text(text) => quote(&text, out),
        Value::Number(number) => out.extend_from_slice(number.to_string().as_bytes()),
        Value::Bool(value) => out.extend_from_slice(value.to_string().as_bytes()),
        Value::Json(json) => out.extend_from_slice(&json),
    }
}

/// Returns the cell of a custom resource's column. A value of another type than the column's is
/// omitted.
fn custom(kind: &str, found: &[NodeId], row: Row<'_>) -> Value {
    let null = Value::Json(b"null".to_vec());
    let Some(first) = found.first() else {
        return null;
    };
    let object = row.object;
    match (kind, object.kind(*first)) {
        ("integer", Kind::Number) => match (object.i64(*first), object.f64(*first)) {
            (Some(number), _) => Value::Number(number),
            (None, Some(number)) => Value::Number(number as i64),
            _ => null,
        },
        ("number", Kind::Number) | ("boolean", Kind::Bool) => Value::Json(object.bytes_at(*first)),
        ("date", Kind::String) => Value::Text(since(object.str(*first).as_deref(), row.now)),
        ("string", _) => Value::Text(text(object, *first)),
        _ => null,
    }
}

#[derive(Clone, Copy)]
struct Row<'a> {
    object: &'a Tree,
    now: Timestamp,
}

impl Row<'_> {
    fn at(self, path: &[&str]) -> Option<NodeId> {
        self.object
            .path(path)
            .filter(|at| !self.object.is_null(*at))
    }

    /// Returns the scalar at a path, if it is not empty.
    fn text(self, path: &[&str]) -> Option<String> {
        self.at(path)
            .map(|at| text(self.object, at))
            .filter(|text| !text.is_empty())
    }

    fn or(self, path: &[&str], other: &str) -> String {
        self.text(path).unwrap_or_else(|| other.to_owned())
    }

    fn number(self, path: &[&str]) -> i64 {
        self.at(path)
            .and_then(|at| self.object.i64(at))
            .unwrap_or(0)
    }

    fn items(self, path: &[&str]) -> Vec<NodeId> {
        self.at(path)
            .map(|at| self.object.items(at).collect())
            .unwrap_or_default()
    }

    /// Returns the scalar field of an item.
    fn of(self, item: NodeId, path: &[&str]) -> Option<String> {
        let at = self.object.path_from(item, path)?;
        Some(text(self.object, at)).filter(|text| !text.is_empty())
    }

    fn each(self, path: &[&str], field: &[&str]) -> Vec<String> {
        self.items(path)
            .into_iter()
            .filter_map(|item| self.of(item, field))
            .collect()
    }

    fn make(self, function: &str, argument: &str) -> Value {
        let path: Vec<&str> = argument.split('.').collect();
        let path = &path[..];
        let below = |field| [path, &[field]].concat();
        Value::Text(match function {
            "number" => return Value::Number(self.number(path)),
            "yes" => match self.text(path).as_deref() {
                Some("true") => "True".into(),
                Some(_) => "False".into(),
                None => "<unset>".into(),
            },
            "bool" => return Value::Bool(self.text(path).as_deref() == Some("true")),
            "given" => match self.at(path).and_then(|at| self.object.i64(at)) {
                Some(number) => return Value::Number(number),
                None => "<none>".into(),
            },
            "joined" => or_none(
                self.items(path)
                    .into_iter()
                    .map(|at| text(self.object, at))
                    .collect::<Vec<_>>()
                    .join(","),
            ),
            "containers" => self.each(&below("containers"), &["name"]).join(","),
            "container-usage" => {
                let each = self.each(&["containers"], &["usage", argument]);
                let each = each.iter().filter_map(|text| quantity::parse(text));
                let sum = each.reduce(|a, b| a.with_nano(a.nano().saturating_add(b.nano())));
                sum.map(|sum| sum.to_string()).unwrap_or_default()
            }
            "images" => self.each(&below("containers"), &["image"]).join(","),
            "labels" => or_none(self.labels(path).join(",")),
            "selector" => self.selector(path),
            "pod-ready" => pod::summary(self.object, self.now).ready,
            "pod-status" => pod::summary(self.object, self.now).status,
            "pod-restarts" => pod::summary(self.object, self.now).restarts,
            "pod-gates" => pod::gates(self.object),
            "ready" => format!(
                "{}/{}",
                self.number(&["status", "readyReplicas"]),
                self.number(&["spec", "replicas"])
            ),
            "controller" => self.controller(),
            "job-status" => self.job_status().into(),
            "completions" => self.completions(),
            "job-duration" => self.job_duration(),
            "last-schedule" => match self.text(&["status", "lastScheduleTime"]) {
                Some(time) => since(Some(&time), self.now),
                None => "<none>".into(),
            },
            "external-ip" => self.external_ip(),
            "service-ports" => or_none(self.service_ports().join(",")),
            "hosts" => self.hosts(),
            "balancer" => self.balancer().join(","),
            "ingress-ports" => if self.items(&["spec", "tls"]).is_empty() {
                "80"
            } else {
                "80, 443"
            }
            .into(),
            "default-name" => self.default_name(),
            "class-parameters" => self.class_parameters(),
            "parent" => self.parent(),
            "endpoints" => self.endpoints(),
            "slice-ports" => {
                let ports = self.items(&["ports"]).into_iter();
                let port = |at| {
                    self.of(at, &["port"])
                        .or_else(|| self.of(at, &["name"]))
                        .unwrap_or_else(|| "*".into())
                };
                with_more(ports.map(port).collect(), "<unset>")
            }
            "slice-addresses" => {
                let endpoints = self.items(&["endpoints"]).into_iter();
                let addresses = endpoints.filter_map(|at| self.object.get(at, "addresses"));
                let each = addresses
                    .flat_map(|at| self.object.items(at))
                    .map(|at| text(self.object, at));
                with_more(each.collect(), "<unset>")
            }
            "node-status" => self.node_status(),
            "node-roles" => self.node_roles(),
            "node-internal" => self.node_address("InternalIP"),
            "node-external" => self.node_address("ExternalIP"),
            "kernel" => {
                let kernel = self.or(&["status", "nodeInfo", "kernelVersion"], "<unknown>");
                match self.text(&["status", "nodeInfo", "architecture"]) {
                    Some(architecture) => format!("{kernel} ({architecture})"),
                    None => kernel,
                }
            }
            "event-last" | "event-first" | "event-object" | "event-source" | "event-message"
            | "event-count" => {
                return self.event(function);
            }
            "config-data" => {
                let count = |field| self.at(&[field]).map_or(0, |at| self.object.len(at) as i64);
                return Value::Number(count("data") + count("binaryData"));
            }
            "quota-requests" => self.quota(false),
            "quota-limits" => self.quota(true),
            "component" => self.component(argument),
            "modes" => self.modes(path),
            "phase" if self.at(&["metadata", "deletionTimestamp"]).is_some() => {
                "Terminating".into()
            }
            "phase" => self.or(&["status", "phase"], ""),
            "claim" => match self.at(&["spec", "claimRef"]) {
                Some(claim) => {
                    let of = |field| self.of(claim, &[field]).unwrap_or_default();
                    format!("{}/{}", of("namespace"), of("name"))
                }
                None => String::new(),
            },
            "storage-class" => {
                let old = self.text(&[
                    "metadata",
                    "annotations",
                    "volume.beta.kubernetes.io/storage-class",
                ]);
                old.unwrap_or_else(|| self.or(&["spec", "storageClassName"], ""))
            }
            "claim-capacity" | "claim-modes" if self.text(&["spec", "volumeName"]).is_none() => {
                String::new()
            }
            "claim-capacity" => self.or(&["status", "capacity", "storage"], "0"),
            "claim-modes" => self.modes(&["status", "accessModes"]),
            "scale-target" => {
                let target = |field| self.or(&["spec", "scaleTargetRef", field], "");
                format!("{}/{}", target("kind"), target("name"))
            }
            "metrics" => self.metrics(),
            "role" => format!(
                "{}/{}",
                self.or(&["roleRef", "kind"], ""),
                self.or(&["roleRef", "name"], "")
            ),
            "subjects" => self.subjects(argument),
            "requested-duration" => match self.number(&["spec", "expirationSeconds"]) {
                0 => "<none>".into(),
                seconds => human(seconds),
            },
            "request-status" => self.request_status(),
            "audiences" => match self.at(&["spec", "tokenRequests"]) {
                Some(_) => self
                    .each(&["spec", "tokenRequests"], &["audience"])
                    .join(","),
                None => "<unset>".into(),
            },
            "param-kind" => match self.at(&["spec", "paramKind"]) {
                Some(kind) => {
                    let of = |field| self.of(kind, &[field]).unwrap_or_default();
                    format!("{}/{}", of("apiVersion"), of("kind"))
                }
                None => "<unset>".into(),
            },
            "param-ref" => match self.text(&["spec", "paramRef", "name"]) {
                Some(name) => format!(
                    "{}/{name}",
                    self.or(&["spec", "paramRef", "namespace"], "*")
                ),
                None => "<unset>".into(),
            },
            "dangling" => self
                .condition("Dangling", "status")
                .unwrap_or_else(|| "?".into()),
            "claim-state" => self.claim_state(),
            "api-service" => match self.at(&["spec", "service"]) {
                Some(service) => {
                    let of = |field| self.of(service, &[field]).unwrap_or_default();
                    format!("{}/{}", of("namespace"), of("name"))
                }
                None => "Local".into(),
            },
            "api-available" => match (
                self.condition("Available", "status"),
                self.condition("Available", "reason"),
            ) {
                (Some(status), _) if status == "True" => status,
                (Some(status), Some(reason)) => format!("{status} ({reason})"),
                (Some(status), None) => status,
                (None, _) => "Unknown".into(),
            },
            other => unreachable!("the table of columns names ${other}"),
        })
    }

    /// Returns a field of the condition of this type.
    fn condition(self, kind: &str, field: &str) -> Option<String> {
        let conditions = self.items(&["status", "conditions"]);
        let found = conditions
            .into_iter()
            .find(|at| self.of(*at, &["type"]).as_deref() == Some(kind))?;
        self.of(found, &[field])
    }

    fn labels(self, path: &[&str]) -> Vec<String> {
        let Some(labels) = self.at(path) else {
            return Vec::new();
        };
        let fields = self.object.fields(labels);
        let mut all: Vec<_> = fields
            .map(|(name, at)| format!("{name}={}", text(self.object, at)))
            .collect();
        all.sort();
        all
    }

    fn selector(self, path: &[&str]) -> String {
        let field = |name| [path, &[name]].concat();
        let mut all = self.labels(&field("matchLabels"));
        for rule in self.items(&field("matchExpressions")) {
            let key = self.of(rule, &["key"]).unwrap_or_default();
            let mut values: Vec<_> = self
                .object
                .get(rule, "values")
                .into_iter()
                .flat_map(|at| self.object.items(at))
                .collect();
            values.sort_by_key(|at| text(self.object, *at));
            let values: Vec<_> = values.into_iter().map(|at| text(self.object, at)).collect();
            let values = values.join(",");
            all.push(match self.of(rule, &["operator"]).as_deref() {
                Some("In") => format!("{key} in ({values})"),
                Some("NotIn") => format!("{key} notin ({values})"),
                Some("Exists") => key,
                _ => format!("!{key}"),
            });
        }
        all.sort_by(|a, b| a.trim_start_matches('!').cmp(b.trim_start_matches('!')));
        or_none(all.join(","))
    }
}

fn or_none(text: String) -> String {
    if text.is_empty() {
        "<none>".to_owned()
    } else {
        text
    }
}

/// Lists the first three items and the number of the rest.
fn with_more(mut all: Vec<String>, nothing: &str) -> String {
    const MAX_LISTED_ITEMS: usize = 3;
    match all.len() {
        0 => nothing.to_owned(),
        1..=MAX_LISTED_ITEMS => all.join(","),
        count => {
            all.truncate(MAX_LISTED_ITEMS);
            format!("{} + {} more...", all.join(","), count - MAX_LISTED_ITEMS)
        }
    }
}
