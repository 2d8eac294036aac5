//! A list and watch that outlasts broken connections and expired versions.

use super::{
    client::{Client, JSON, Request, is_transient},
    latencies::Verb,
    object::{List, Object},
    observed::Change,
    protobuf,
};
use crate::Outcome;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use luthier::core::error_chain;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::{collections::BTreeSet, marker::PhantomData, mem};

/// A type into which a watch decodes its objects, and the encoding that it asks for.
pub(super) trait Watched: DeserializeOwned {
    const MEDIA_TYPE: &str;

    /// Splits the first event from a stream. Returns `None` if the event is incomplete.
    fn split_event(stream: &[u8]) -> Option<(&[u8], &[u8])>;
    fn decode_event(event: &[u8]) -> Outcome<Event<Self>>;
    fn uid(&self) -> &str;
    /// Returns the resource version, which the object need not keep.
    fn take_version(&mut self) -> String;
}

/// Kubernetes' own components watch in protobuf, so JSON would make kube-apiserver encode each event
/// a second time.
impl Watched for Object {
    const MEDIA_TYPE: &str = protobuf::MEDIA_TYPE;

    fn split_event(stream: &[u8]) -> Option<(&[u8], &[u8])> {
        protobuf::split_event(stream)
    }

    fn decode_event(event: &[u8]) -> Outcome<Event<Self>> {
        let (kind, object) = protobuf::event_parts(event)?;
        let kind = serde_json::from_value(kind.into())?;
        let object = match kind {
            // The object of an error is a Status, whose field `status` has another type.
            EventKind::Error => Self::default(),
            _ => protobuf::decode(object)?,
        };
        Ok(Event { kind, object })
    }

    fn uid(&self) -> &str {
        &self.metadata.uid
    }

    fn take_version(&mut self) -> String {
        mem::take(&mut self.metadata.resource_version)
    }
}

impl Watched for Value {
    const MEDIA_TYPE: &str = JSON;

    fn split_event(stream: &[u8]) -> Option<(&[u8], &[u8])> {
        let end = stream.iter().position(|byte| *byte == b'\n')?;
        Some(stream.split_at(end + 1))
    }

    fn decode_event(event: &[u8]) -> Outcome<Event<Self>> {
        Ok(serde_json::from_slice(event)?)
    }

    fn uid(&self) -> &str {
        self["metadata"]["uid"].as_str().unwrap_or_default()
    }

    fn take_version(&mut self) -> String {
        let version = self["metadata"]["resourceVersion"].as_str();
        version.unwrap_or_default().to_owned()
    }
}

#[derive(Deserialize)]
pub(super) struct Event<T> {
    #[serde(rename = "type")]
    kind: EventKind,
    object: T,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum EventKind {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

/// Passes each change of a collection to `handle`, without end. `query` is empty or a selector.
pub(super) async fn follow<T: Watched>(
    client: &Client,
    resource: &'static str,
    path: &str,
    query: &str,
    handle: impl FnMut(Change<T>),
) -> Outcome {
    let get = |path| Request::new(Verb::List, resource, path).accepting(T::MEDIA_TYPE);
    let mut position = Position::new(handle);
    let mut failures = 0;
    loop {
        let Some(version) = &position.version else {
            // Version 0 lets the server respond from its cache, as for an informer.
            let list = get(format!("{path}?resourceVersion=0&{query}"));
            position.replace(client.call(list).await?.decode()?);
            continue;
        };

        let options = format!("watch=1&allowWatchBookmarks=true&resourceVersion={version}");
        let request = get(format!("{path}?{options}&{query}"));
        let cause = match client.open(&request).await {
            Ok(response) if response.status().is_success() => {
                failures = 0;
                position.read(response.into_body()).await?;
                "ended".to_owned()
            }
            Ok(response) if response.status() == StatusCode::GONE => {
                position.version = None;
                "expired".to_owned()
            }
            Ok(response) if is_transient(response.status()) => response.status().to_string(),
            Ok(response) => return Err(format!("watch {path}: {}", response.status()).into()),
            Err(why) => error_chain(&*why),
        };
        client
            .back_off(&mut failures, format!("watch {path}: {cause}"))
            .await;
    }
}

/// The progress of a watch.
struct Position<T, F> {
    handle: F,
    object_type: PhantomData<fn(T)>,
    /// The version from which to resume, or `None` if a list is needed.
    version: Option<String>,
    /// The objects that exist, so that a new list shows which were deleted meanwhile.
    uids: BTreeSet<String>,
    /// The start of an event whose end has not arrived.
    partial: Vec<u8>,
}

impl<T: Watched, F: FnMut(Change<T>)> Position<T, F> {
    fn new(handle: F) -> Self {
        Self {
            handle,
            object_type: PhantomData,
            version: None,
            uids: BTreeSet::new(),
            partial: Vec::new(),
        }
    }

    fn replace(&mut self, list: List<T>) {
        let mut missing = mem::take(&mut self.uids);
        for object in list.items.unwrap_or_default() {
            missing.remove(object.uid());
            self.apply(object);
        }
        for uid in missing {
            (self.handle)(Change::Deleted { uid });
        }
        self.version = Some(list.metadata.resource_version);
    }

    /// Handles events until the response ends or breaks off.
    async fn read(&mut self, mut body: Incoming) -> Outcome {
        self.partial.clear();
        while self.version.is_some()
            && let Some(Ok(frame)) = body.frame().await
        {
            if let Some(data) = frame.data_ref() {
                self.feed(data)?;
            }
        }
        Ok(())
    }

    fn feed(&mut self, data: &[u8]) -> Outcome {
        let mut stream = mem::take(&mut self.partial);
        stream.extend_from_slice(data);

        let mut rest = &stream[..];
        while let Some((event, after)) = T::split_event(rest) {
            self.handle_event(T::decode_event(event)?);
            rest = after;
        }
        self.partial = rest.to_vec();
        Ok(())
    }

    fn handle_event(&mut self, Event { kind, mut object }: Event<T>) {
        self.version = Some(object.take_version());
        match kind {
            EventKind::Added | EventKind::Modified => self.apply(object),
            EventKind::Deleted => {
                let uid = object.uid().to_owned();
                self.uids.remove(&uid);
                (self.handle)(Change::Deleted { uid });
            }
            EventKind::Bookmark => {}
            EventKind::Error => self.version = None,
        }
    }

    fn apply(&mut self, object: T) {
        if !self.uids.contains(object.uid()) {
            self.uids.insert(object.uid().to_owned());
        }
        (self.handle)(Change::Applied(Box::new(object)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_object::wire::protobuf::event;
    use serde_json::json;

    #[test]
    fn list_after_an_expired_watch_reports_the_objects_deleted_meanwhile() {
        let pod =
            |uid| json!({ "kind": "Pod", "metadata": { "uid": uid, "resourceVersion": "1" } });
        let expired = json!({ "kind": "Status", "status": "Failure", "code": 410 });
        let mut events = Vec::new();
        for (kind, object) in [("ADDED", pod("a")), ("ADDED", pod("b")), ("ERROR", expired)] {
            let object = protobuf::encode(object.to_string().into()).unwrap();
            event(kind, &object, &mut events);
        }
        let list = r#"{"metadata":{"resourceVersion":"9"},"items":[{"metadata":{"uid":"b"}}]}"#;

        for frame_bytes in [1, 50, events.len()] {
            let mut seen = Vec::new();
            let mut position = Position::new(|change: Change| match change {
                Change::Applied(object) => seen.push(format!("+{}", object.metadata.uid)),
                Change::Deleted { uid } => seen.push(format!("-{uid}")),
            });
            for frame in events.chunks(frame_bytes) {
                position.feed(frame).unwrap();
            }
            assert_eq!(position.version, None);

            position.replace(serde_json::from_str(list).unwrap());
            assert_eq!(position.version.as_deref(), Some("9"));
            assert_eq!(seen, ["+a", "+b", "+b", "-a"]);
        }
    }
}
