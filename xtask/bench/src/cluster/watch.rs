//! A list and watch that outlasts broken connections and expired versions.

use super::{
    client::{Client, Request, is_transient},
    latencies::Verb,
    object::{List, Object},
    observed::Change,
};
use crate::Outcome;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use luthier::core::error_chain;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::Value;
use std::{collections::BTreeSet, io::BufRead, marker::PhantomData, mem};

const MANAGED_FIELDS: &str = r#""managedFields":["#;

/// A type into which a watch decodes its objects.
pub(super) trait Watched: DeserializeOwned + Default {
    fn uid(&self) -> &str;
    /// Returns the resource version, which the object need not keep.
    fn take_version(&mut self) -> String;
}

impl Watched for Object {
    fn uid(&self) -> &str {
        &self.metadata.uid
    }

    fn take_version(&mut self) -> String {
        mem::take(&mut self.metadata.resource_version)
    }
}

impl Watched for Value {
    fn uid(&self) -> &str {
        self["metadata"]["uid"].as_str().unwrap_or_default()
    }

    fn take_version(&mut self) -> String {
        let version = self["metadata"]["resourceVersion"].as_str();
        version.unwrap_or_default().to_owned()
    }
}

#[derive(Deserialize)]
struct Event<T> {
    #[serde(rename = "type")]
    kind: EventKind,
    object: T,
}

#[derive(Deserialize, PartialEq)]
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
    let mut position = Position::new(handle);
    let mut failures = 0;
    loop {
        let Some(version) = &position.version else {
            // Version 0 lets the server respond from its cache, as for an informer.
            let list = format!("{path}?resourceVersion=0&{query}");
            let list = client
                .call(Request::new(Verb::List, resource, list))
                .await?;
            position.replace(list.decode()?);
            continue;
        };

        let options = format!("watch=1&allowWatchBookmarks=true&resourceVersion={version}");
        let request = Request::new(Verb::List, resource, format!("{path}?{options}&{query}"));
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
    line: Vec<u8>,
}

impl<T: Watched, F: FnMut(Change<T>)> Position<T, F> {
    fn new(handle: F) -> Self {
        Self {
            handle,
            object_type: PhantomData,
            version: None,
            uids: BTreeSet::new(),
            line: Vec::new(),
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
        self.line.clear();
        while self.version.is_some()
            && let Some(Ok(frame)) = body.frame().await
        {
            if let Some(data) = frame.data_ref() {
                self.feed(data)?;
            }
        }
        Ok(())
    }

    fn feed(&mut self, mut data: &[u8]) -> Outcome {
        while !data.is_empty() {
            let start = data;
            let length = data.skip_until(b'\n')?;
            let part = &start[..length];
            if !part.ends_with(b"\n") {
                self.line.extend_from_slice(part);
            } else if self.line.is_empty() {
                self.handle_event(part)?;
            } else {
                let mut line = mem::take(&mut self.line);
                line.extend_from_slice(part);
                self.handle_event(&line)?;
            }
        }
        Ok(())
    }

    fn handle_event(&mut self, line: &[u8]) -> Outcome {
        let Event { kind, mut object } = decode::<T>(str::from_utf8(line)?)?;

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
        Ok(())
    }

    fn apply(&mut self, object: T) {
        if !self.uids.contains(object.uid()) {
            self.uids.insert(object.uid().to_owned());
        }
        (self.handle)(Change::Applied(Box::new(object)));
    }
}

fn decode<T: Watched>(line: &str) -> Outcome<Event<T>> {
    let shortened = without_managed_fields(line);
    if let Some(event) = shortened.and_then(|text| serde_json::from_str(&text).ok()) {
        return Ok(event);
    }

    match serde_json::from_str(line) {
        Ok(event) => Ok(event),
        // The object of an error is a Status, whose field `status` has another type.
        Err(why) => match serde_json::from_str::<Event<IgnoredAny>>(line)?.kind {
            EventKind::Error => Ok(Event {
                kind: EventKind::Error,
                object: T::default(),
            }),
            _ => Err(why.into()),
        },
    }
}

/// Empties `managedFields`, which are half of an object and the slowest part to skip. They contain
/// no list. If one of their keys has a bracket, the result is not valid JSON.
fn without_managed_fields(text: &str) -> Option<String> {
    let start = text.find(MANAGED_FIELDS)? + MANAGED_FIELDS.len();
    let end = start + text[start..].find(']')?;
    Some([&text[..start], &text[end..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_after_managed_fields_are_decoded_even_if_a_key_has_a_bracket() {
        for key in ["f:spec", "f:a]b", "f:a]"] {
            let fields = format!(r#""managedFields":[{{"fieldsV1":{{"{key}":{{}}}}}}]"#);
            let object = format!(r#"{{"metadata":{{"name":"a",{fields},"uid":"b"}}}}"#);
            let event =
                decode::<Object>(&format!(r#"{{"type":"ADDED","object":{object}}}"#)).unwrap();
            assert_eq!(event.object.metadata.name, "a");
            assert_eq!(event.object.metadata.uid, "b");
        }
    }

    #[test]
    fn list_after_an_expired_watch_reports_the_objects_deleted_meanwhile() {
        let events = concat!(
            r#"{"type":"ADDED","object":{"metadata":{"uid":"a","resourceVersion":"1"}}}"#,
            "\n",
            r#"{"type":"ADDED","object":{"metadata":{"uid":"b","resourceVersion":"2"}}}"#,
            "\n",
            r#"{"type":"ERROR","object":{"metadata":{},"status":"Failure","code":410}}"#,
            "\n",
        );
        let list = r#"{"metadata":{"resourceVersion":"9"},"items":[{"metadata":{"uid":"b"}}]}"#;

        for frame_bytes in [1, 50, events.len()] {
            let mut seen = Vec::new();
            let mut position = Position::new(|change: Change| match change {
                Change::Applied(object) => seen.push(format!("+{}", object.metadata.uid)),
                Change::Deleted { uid } => seen.push(format!("-{uid}")),
            });
            for frame in events.as_bytes().chunks(frame_bytes) {
                position.feed(frame).unwrap();
            }
            assert_eq!(position.version, None);

            position.replace(serde_json::from_str(list).unwrap());
            assert_eq!(position.version.as_deref(), Some("9"));
            assert_eq!(seen, ["+a", "+b", "+b", "-a"]);
        }
    }
}
