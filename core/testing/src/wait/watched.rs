//! The watch of one object. It is untyped, so that a test does not compile a watcher for each kind.

use crate::{
    Result, TestCluster,
    report::{described, failure},
};
use futures::{StreamExt, stream::BoxStream};
use kube::{
    Api,
    core::{ApiResource, DynamicObject, TypeMeta},
    runtime::watcher::{self, Event},
};
use luthier_macros::compiled_once;
use serde_json::{Value, json};
use std::time::Duration;

/// The object that a wait is for.
pub(super) struct Watched {
    /// The kind and the path, for messages.
    pub(super) subject: String,
    /// The failure since the last state, if any.
    pub(super) error: Option<String>,
    types: TypeMeta,
    events: BoxStream<'static, watcher::Result<Event<DynamicObject>>>,
    pauses: Box<dyn Iterator<Item = Duration> + Send>,
    /// The outer `None` means that the API has not answered yet.
    last: Option<Option<Value>>,
}

impl Watched {
    /// Parses `path`. The first request is sent by [`next_state`](Self::next_state).
    pub(super) fn new(
        cluster: &TestCluster,
        resource: &ApiResource,
        is_namespaced: bool,
        path: &str,
    ) -> Result<Self> {
        let kind = &resource.kind;
        let (namespace, name) = path.split_once('/').unwrap_or(("default", path));
        let (expected, subject) = if is_namespaced {
            (
                "NAME or NAMESPACE/NAME",
                format!("{kind} {namespace}/{name}"),
            )
        } else {
            (
                "NAME, because the kind has cluster scope",
                format!("{kind} {name}"),
            )
        };
        let has_extra_part = if is_namespaced { name } else { path }.contains('/');
        if namespace.is_empty() || name.is_empty() || has_extra_part {
            return Err(failure(format!("{kind} {path:?}: expected {expected}")));
        }

        let api = if is_namespaced {
            Api::namespaced_with(cluster.client(), namespace, resource)
        } else {
            Api::all_with(cluster.client(), resource)
        };
        let escaped = name.replace('\\', r"\\").replace(',', r"\,");
        let selector = format!("metadata.name={}", escaped.replace('=', r"\="));
        let config = watcher::Config::default().fields(&selector);
        Ok(Self {
            subject,
            error: None,
            types: TypeMeta {
                api_version: resource.api_version.clone(),
                kind: kind.clone(),
            },
            events: watcher::watcher(api, config).boxed(),
            pauses: Box::new(cluster.pauses()),
            last: None,
        })
    }

    /// Waits for the next state, which is `None` if the object does not exist. Retries errors.
    #[compiled_once]
    pub(super) async fn next_state(&mut self, cluster: &TestCluster) -> Option<Value> {
        let mut listed = None;
        let object = loop {
            match self.events.next().await.expect("a watcher should not end") {
                Ok(Event::Init) => listed = None,
                Ok(Event::InitApply(object)) => listed = Some(object),
                Ok(Event::InitDone) => break listed,
                Ok(Event::Apply(object)) => break Some(object),
                Ok(Event::Delete(_)) => break None,
                Err(cause) => {
                    self.error = Some(described(&cause));
                    let pause = self.pauses.next().expect("the pauses should not end");
                    cluster.sleep(pause).await;
                }
            }
        };

        let state = object.map(|mut object| {
            // The items of a list may lack them.
            object.types = Some(self.types.clone());
            json!(object)
        });
        self.error = None;
        self.last.insert(state).clone()
    }

    /// Ends the watch, and describes the last state and the last error.
    pub(super) fn into_details(self) -> String {
        let mut details = match self.last {
            Some(Some(object)) => format!("last state:\n{}", yaml(object)),
            Some(None) => "it does not exist\n".to_owned(),
            None => String::new(),
        };
        details.extend(self.error.map(|error| format!("last error: {error}")));
        details
    }
}

fn yaml(mut object: Value) -> String {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("managedFields");
    }
    let text = serde_saphyr::to_string(&object).unwrap_or_else(|_| format!("{object:#}"));
    text.lines().map(|line| format!("  {line}\n")).collect()
}
