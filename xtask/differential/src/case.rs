//! A sequence of requests about one object.

use crate::{
    json::{edit, unescape},
    servers::{JSON, Request},
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use std::fmt;

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Case {
    /// The object that is created first.
    pub(crate) object: Value,
    pub(crate) is_dry_run: bool,
    pub(crate) steps: Vec<Step>,
    /// The sender of the requests, if that is not the administrator.
    #[serde(default)]
    pub(crate) actor: Option<Actor>,
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Actor {
    pub(crate) user: String,
    /// Whether the user also creates the object. Many may only change one.
    pub(crate) creates: bool,
}

/// The relative path of the collection, with a selector for the object.
pub(crate) const COLLECTION: &str = "/..";

#[derive(Clone, Deserialize, Serialize)]
pub(crate) enum Step {
    /// A change of the current object, through the subresource at this suffix of its path.
    Write(Verb, String, Edit),
    /// A request whose path is relative to the object's.
    Send(Request),
}

/// A new value at a JSON pointer, or its removal.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Edit {
    pub(crate) pointer: String,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "present"
    )]
    pub(crate) value: Option<Value>,
}

/// Reads `null` as a value, and not as a removal.
fn present<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(source).map(Some)
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Verb {
    Update,
    JsonPatch,
    MergePatch,
    StrategicPatch,
    /// An apply of only the changed part, without force.
    ApplyPart,
    /// A forced apply of the whole object, by the same manager.
    ApplyAll,
}

impl Edit {
    pub(crate) fn applied(&self, object: &Value) -> Value {
        let mut changed = object.clone();
        edit(&mut changed, &self.pointer, self.value.clone());
        changed
    }
}

impl Step {
    /// Returns the verb and the subresource.
    pub(crate) fn title(&self) -> String {
        match self {
            Self::Write(verb, suffix, _) => format!("{verb:?}{suffix}"),
            Self::Send(request) => format!("{}{}", request.method, request.path),
        }
    }

    /// Returns the request, given the current object. Its path is relative to the object's.
    pub(crate) fn request(&self, current: &Value) -> Request {
        let (verb, suffix, change) = match self {
            Self::Write(verb, suffix, change) => (verb, suffix, change),
            Self::Send(request) => return request.clone(),
        };
        let Edit { pointer, value } = change;
        let mut desired = change.applied(current);
        let keys = Vec::from_iter(pointer.split('/').skip(1).map(unescape));
        let apply = "application/apply-patch+yaml";
        let (media, query, body) = match verb {
            Verb::Update => (JSON, "", desired),
            Verb::JsonPatch => {
                let operation = match (value, current.pointer(pointer)) {
                    (None, _) => json!({"op": "remove", "path": pointer}),
                    (_, None) => json!({"op": "add", "path": pointer, "value": value}),
                    _ => json!({"op": "replace", "path": pointer, "value": value}),
                };
                ("application/json-patch+json", "", json!([operation]))
            }
            Verb::MergePatch => (
                "application/merge-patch+json",
                "?fieldManager=patcher",
                part(&desired, &keys, false),
            ),
            Verb::StrategicPatch => {
                let is_item = keys.last().is_some_and(|key| key.parse::<usize>().is_ok());
                if is_item && value.is_none() {
                    desired = current.clone();
                    edit(
                        &mut desired,
                        &format!("{pointer}/$patch"),
                        Some("delete".into()),
                    );
                }
                (
                    "application/strategic-merge-patch+json",
                    "",
                    part(&desired, &keys, true),
                )
            }
            Verb::ApplyPart => {
                let mut body = part(&desired, &keys, true);
                body["apiVersion"] = current["apiVersion"].clone();
                body["kind"] = current["kind"].clone();
                body["metadata"]["name"] = current["metadata"]["name"].clone();
                (apply, "?fieldManager=applier", body)
            }
            Verb::ApplyAll => {
                for field in [
                    "managedFields",
                    "resourceVersion",
                    "creationTimestamp",
                    "deletionTimestamp",
                ] {
                    edit(&mut desired, &format!("/metadata/{field}"), None);
                }
                (apply, "?fieldManager=applier&force=true", desired)
            }
        };
        let method = if media == JSON { "PUT" } else { "PATCH" };
        Request {
            method: method.into(),
            path: format!("{suffix}{query}"),
            media: media.into(),
            body,
            user: None,
        }
    }
}

/// Returns only the branch at `keys`, down to the first list. Of that list it keeps all items, or
/// with `is_keyed` the one on the branch.
fn part(value: &Value, keys: &[String], is_keyed: bool) -> Value {
    match (value, keys) {
        (Value::Object(_), [key, rest @ ..]) => json!({key: part(&value[key], rest, is_keyed)}),
        (Value::Array(list), [key, ..]) if is_keyed => list
            .get(key.parse().unwrap_or(0))
            .cloned()
            .into_iter()
            .collect(),
        _ => value.clone(),
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Actor { user, creates }) = &self.actor {
            let start = if *creates { "from" } else { "after" };
            writeln!(f, "  As {user} {start} the create")?;
        }
        let mode = if self.is_dry_run { " (dry run)" } else { "" };
        write!(f, "  Create{mode} {}", self.object)?;
        for step in &self.steps {
            write!(f, "\n  {} ", step.title())?;
            match step {
                Step::Write(
                    ..,
                    Edit {
                        pointer,
                        value: Some(value),
                    },
                ) => write!(f, "{pointer} = {value}")?,
                Step::Write(
                    ..,
                    Edit {
                        pointer,
                        value: None,
                    },
                ) => write!(f, "without {pointer}")?,
                Step::Send(request) if request.body.is_null() => write!(f, "{}", request.media)?,
                Step::Send(request) => write!(f, "{}", request.body)?,
            }
        }
        Ok(())
    }
}
