//! The finalizer, label and annotation of another controller. The processes must leave them in
//! place, and the scenario never sees them.

use super::{Interceptor, Verdict, admin::decode};
use crate::{
    Error, Result,
    explore::{
        Disturbance,
        objects::{Target, is_terminating, items, uid_of, version_of},
        step::Mark,
        symptom::Symptom,
        timing::{FOREIGN_CLEANUP_TIME, MAX_BUSY_TIME, POLL_INTERVAL},
    },
    requests::Call,
};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::OptionFuture, stream};
use http::header;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::Client;
use luthier_env::{MonotonicTime, select};
use luthier_store::{EventKind, KeyRange, Revision, WatchRequest};
use serde_json::{Value, json};
use std::sync::Arc;

/// The finalizer, and the key of the label and of the annotation.
const MARK: &str = "luthier.test/another-controller";

impl Interceptor {
    pub(super) async fn add_guarded_mark(
        self: &Arc<Self>,
        index: usize,
        mark: Mark,
        target: Target,
    ) -> Result {
        let marked = self.add_mark(mark, &target).await?;
        self.hit(index, target.subject());
        self.guard(mark, target, &marked)
    }

    pub(super) async fn add_mark(&self, mark: Mark, target: &Target) -> Result<Value> {
        self.announce(format!("add {mark} to {}", target.subject()));
        if mark == Mark::Finalizer {
            return self.set_finalizer(target, true).await;
        }
        let entry = json!({ MARK: "true" });
        let patch = json!({ "metadata": { "labels": entry, "annotations": entry } });
        Ok(self.patch(target, &patch).await?)
    }

    async fn set_finalizer(&self, target: &Target, is_present: bool) -> Result<Value> {
        loop {
            let object = self.stored(target).await?.ok_or("the object is gone")?;
            let metadata = json!({
                "resourceVersion": object["metadata"]["resourceVersion"],
                "finalizers": finalizers(&object, is_present),
            });
            match self.patch(target, &json!({ "metadata": metadata })).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                other => return Ok(other?),
            }
        }
    }

    /// Starts to act as the controller that has put `mark` on an object.
    pub(super) fn guard(self: &Arc<Self>, mark: Mark, target: Target, marked: &Value) -> Result {
        let version = version_of(marked).ok_or("the response has no resource version")?;
        let this = self.clone();
        let task = async move { this.void_on_error(this.follow(mark, &target, version).await) };
        self.env.spawn("another controller", task).detach();
        Ok(())
    }

    async fn follow(&self, mark: Mark, target: &Target, version: u64) -> Result {
        let request = WatchRequest::new(KeyRange::one(target.key())).with_after(Revision(version));
        let mut changes = self.cluster()?.store().watch(request).await?;
        let hold = self.pace.shorten(FOREIGN_CLEANUP_TIME);
        let mut deleted_at: Option<MonotonicTime> = None;
        loop {
            let due = OptionFuture::from(deleted_at.map(|time| self.env.sleep_until(time + hold)));
            let batch = select! {
                batch = changes.next() => batch.ok_or("the store ended its watch")??,
                Some(()) = due => break,
            };
            for event in &batch.events {
                let object = match (event.kind, mark) {
                    (EventKind::Delete, Mark::Fields) => return Ok(()),
                    (EventKind::Delete, Mark::Finalizer) => Value::Null,
                    (EventKind::Put, _) => decode(&event.kv)?,
                };
                if !has_mark(&object, mark) {
                    return self.blame(mark, target, event.kv.modified.0).await;
                }
                if mark == Mark::Finalizer && is_terminating(&object) {
                    deleted_at.get_or_insert(self.env.now());
                    // It has outlasted the updates, and the scenario may expect the child to be gone.
                    if target.0.verb == "update"
                        && self.object(&target.subject())?.manifest.is_none()
                    {
                        self.end(Verdict::Passed);
                    }
                }
            }
        }

        if deleted_at.is_some_and(|since| self.has_renewed_finalizer(target, since)) {
            let subject = target.subject();
            let message = format!(
                "after its clean-up, the operator tries to add its finalizer to {subject} again. It \
                 should leave an object alone that is being deleted and waits for other finalizers"
            );
            let object = self.object(&subject)?;
            let name = [
                Disturbance::ForeignFinalizer.family(),
                object.kind(),
                "finalizer renewed",
            ];
            self.end(Verdict::Bug(Symptom::new(&name, message)));
            return Ok(());
        }
        self.announce(format!("remove its finalizer from {}", target.subject()));
        self.set_finalizer(target, false).await.map(drop)
    }

    /// Returns whether a process was refused a new finalizer, after a write that has shown it the
    /// deletion. Without that write, its cache may only have been behind.
    fn has_renewed_finalizer(&self, target: &Target, since: MonotonicTime) -> bool {
        let state = self.traffic.lock();
        let requests = state.trace.iter().flat_map(|trace| &trace.requests);
        let mut writes = requests.filter(|request| {
            request.is_write
                && request.time >= since.0
                && request.info.subresource.is_empty()
                && Target::of(&request.info).key() == target.key()
        });
        writes.any(|write| write.is_success())
            && writes.any(|write| write.invalid_field == "metadata.finalizers")
    }

    /// Reports that the write `version` has erased `mark`, unless it was one of the scenario.
    async fn blame(&self, mark: Mark, target: &Target, version: u64) -> Result {
        let subject = target.subject();
        let phase = self.state().phase;
        // The scenario's write is recorded when its response arrives.
        self.sleep(POLL_INTERVAL).await;
        let object = self.object(&subject)?;
        let mut writes = object.scenario_writes.clone();
        writes.retain(|write| write.phase <= phase);
        let is_forced =
            matches!(writes[..], [.., before, last] if before.is_deletion && !last.is_deletion);
        if is_forced || writes.iter().any(|write| write.version == Some(version)) {
            return Ok(());
        }

        let (word, what) = match mark {
            Mark::Finalizer => ("finalizer", "finalizer"),
            Mark::Fields => ("fields", "label or annotation"),
        };
        let message = format!(
            "the operator erased the {what} of another controller from {subject}. A write that \
             replaces a whole list or object must keep such entries, and name the resourceVersion"
        );
        let name = [
            Disturbance::ForeignFields.family(),
            object.kind(),
            word,
            "erased",
        ];
        self.end(Verdict::Bug(Symptom::new(&name, message)));
        Ok(())
    }

    /// Delays the response to a deletion that only the foreign finalizer keeps from being complete.
    pub(super) async fn outwait_foreign_finalizer(&self, call: &Call) -> Result {
        if call.info.verb != "delete" || !self.uses(Disturbance::ForeignFinalizer) {
            return Ok(());
        }
        let target = Target::of(&call.info);
        let held = self.stored(&target).await?.unwrap_or_default();
        if is_terminating(&held) && held["metadata"]["finalizers"] == json!([MARK]) {
            let is_gone = |all: &[Value]| all.iter().all(|other| uid_of(other) != uid_of(&held));
            self.until_stored(&target, MAX_BUSY_TIME, is_gone).await?;
        }
        Ok(())
    }
}

/// Returns the finalizers of `object`, with or without the foreign one.
pub(super) fn finalizers(object: &Value, is_present: bool) -> Value {
    let others = items(&object["metadata"]["finalizers"]).filter(|name| *name != MARK);
    others
        .cloned()
        .chain(is_present.then(|| MARK.into()))
        .collect()
}

pub(super) fn has_mark(object: &Value, mark: Mark) -> bool {
    let metadata = &object["metadata"];
    match mark {
        Mark::Finalizer => items(&metadata["finalizers"]).any(|name| name == MARK),
        Mark::Fields => metadata["labels"][MARK].is_string() && has_annotation(object),
    }
}

pub(super) fn has_annotation(object: &Value) -> bool {
    object["metadata"]["annotations"][MARK].is_string()
}

/// Returns a client for `call` whose responses lack the marks.
pub(super) fn hide_marks(client: Client, call: &Call) -> Client {
    if call.is_stream() {
        return client;
    }
    let is_watch = call.is_watch();
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move {
            let mut response = client.send(request).await?;
            response.headers_mut().remove(header::CONTENT_LENGTH);
            Ok::<_, Error>(response.map(|body| {
                // Each chunk of a watch consists of whole events.
                let chunks = if is_watch {
                    body.into_data_stream().boxed()
                } else {
                    stream::once(body.collect_bytes()).boxed()
                };
                StreamBody::new(chunks.map_ok(|chunk| Frame::data(without_marks(chunk))))
            }))
        }
    });
    Client::new(service, "")
}

fn without_marks(chunk: Bytes) -> Bytes {
    if !std::str::from_utf8(&chunk).is_ok_and(|text| text.contains(MARK)) {
        return chunk;
    }
    let mut lines = String::new();
    for document in serde_json::Deserializer::from_slice(&chunk).into_iter() {
        let Ok(mut document) = document else {
            return chunk.clone();
        };
        strip(&mut document);
        lines.push_str(&format!("{document}\n"));
    }
    lines.into()
}

/// Removes the marks at any depth, and returns whether `value` held nothing else.
fn strip(value: &mut Value) -> bool {
    match value {
        Value::Array(items) if *items == [MARK] => return true,
        Value::Object(fields) if fields.keys().eq([MARK]) => return true,
        Value::Array(items) => items.retain_mut(|item| item != MARK && !strip(item)),
        Value::Object(fields) => fields.retain(|key, field| key != MARK && !strip(field)),
        _ => {}
    }
    false
}
