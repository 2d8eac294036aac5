//! The watch of one object. It is untyped, so that a test does not compile a watcher for each kind.

use crate::{
    Result, TestCluster,
    report::{described, failure},
};
use futures::{StreamExt, stream::BoxStream};
use kube::{
    Api, Resource,
    core::{ApiResource, DynamicObject, DynamicResourceScope, ObjectMeta, TypeMeta},
    runtime::watcher::{self, Event},
};
use luthier_macros::compiled_once;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{borrow::Cow, time::Duration};

/// The object that a wait is for.
pub(super) struct Watched {
    /// The kind and the path, for messages.
    pub(super) subject: String,
    /// The failure since the last state, if any.
    pub(super) error: Option<String>,
    types: TypeMeta,
    events: BoxStream<'static, watcher::Result<Event<Untyped>>>,
    pauses: Box<dyn Iterator<Item = Duration> + Send>,
    /// The outer `None` means that the API has not answered yet.
    last: Option<Option<Value>>,
}

impl Watched {
    /// Parses `path`. `url_path` returns the kind's collection in a namespace. The first request is
    /// sent by [`next_state`](Self::next_state).
    pub(super) fn new(
        cluster: &TestCluster,
        resource: &ApiResource,
        is_namespaced: bool,
        url_path: &dyn Fn(Option<&str>) -> String,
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

        let collection = Collection {
            resource: resource.clone(),
            url_path: url_path(is_namespaced.then_some(namespace)),
        };
        let api = Api::all_with(cluster.client(), &collection);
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

        let state = object.map(|Untyped(mut object)| {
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

/// An object at a given URL. Unlike a `DynamicObject`, it follows a type that has its own
/// [`Resource::url_path`].
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
struct Untyped(DynamicObject);

struct Collection {
    resource: ApiResource,
    url_path: String,
}

impl Resource for Untyped {
    type DynamicType = Collection;
    type Scope = DynamicResourceScope;

    fn kind(of: &Collection) -> Cow<'_, str> {
        Cow::from(&of.resource.kind)
    }

    fn group(of: &Collection) -> Cow<'_, str> {
        Cow::from(&of.resource.group)
    }

    fn version(of: &Collection) -> Cow<'_, str> {
        Cow::from(&of.resource.version)
    }

    fn plural(of: &Collection) -> Cow<'_, str> {
        Cow::from(&of.resource.plural)
    }

    fn url_path(of: &Collection, _: Option<&str>) -> String {
        of.url_path.clone()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0.metadata
    }
}

fn yaml(mut object: Value) -> String {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("managedFields");
    }
    let text = serde_saphyr::to_string(&object).unwrap_or_else(|_| format!("{object:#}"));
    text.lines().map(|line| format!("  {line}\n")).collect()
}
