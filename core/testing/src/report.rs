//! The text of failures: errors that print well from a test, and the cluster's last events.

pub(super) use luthier_assembly::kit::described;

use super::{Error, TestCluster};
use k8s_openapi::api::core::v1::Event;
use luthier_macros::compiled_once;
use luthier_store::StoreExt;
use std::fmt;

/// The number of events in the message of a timeout.
const MAX_TIMEOUT_EVENTS: usize = 10;
/// An event that claims to recur later than this after its creation was dated by the system clock,
/// which does not follow virtual time.
const MAX_EVENT_SECONDS: i64 = 24 * 3600;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A message whose `Debug` is its text, because that is how the test harness prints an error.
struct Message(String);

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Message {}

pub(super) fn failure(message: impl Into<String>) -> Error {
    Box::new(Message(message.into()))
}

impl TestCluster {
    /// Returns the error of a wait for `what` that reached the timeout.
    #[compiled_once]
    pub(super) async fn timed_out(&self, what: &str, details: &str) -> Error {
        if let Some(interceptor) = self.faults().traffic().interceptor() {
            interceptor.note_timeout(what);
        }
        let mut text = format!("timed out after {:?} waiting for {what}", self.timeout());
        if !details.is_empty() {
            text.push_str(&format!("\n{}", details.trim_end()));
        }
        let events = self.recent_events(MAX_TIMEOUT_EVENTS).await;
        if !events.is_empty() {
            text.push_str(&format!("\nlast events:\n  {}", events.join("\n  ")));
        }
        #[cfg(feature = "nodes")]
        for pattern in self.shared().scripts.unmatched() {
            text.push_str(&format!("\nno image has matched the pattern {pattern:?}"));
        }
        #[cfg(feature = "containers")]
        if let Some(node) = &self.shared().plan.real_node {
            text.push_str(&node.last_words());
        }
        failure(text)
    }

    /// Returns the last Events and injected faults, oldest first, each with the seconds since the
    /// cluster's start. It reads the store, so it needs no master.
    pub(crate) async fn recent_events(&self, max: usize) -> Vec<String> {
        let shared = self.shared();
        let journal = shared.state().journal.clone().into_iter();
        let mut lines = Vec::from_iter(journal.map(|(at, text)| (at.0 / NANOS_PER_SECOND, text)));
        let listed = self.store().list("/registry/core/events/").await;
        let mut stored = listed.map(|(_, all)| all).unwrap_or_default();
        stored.sort_by_key(|kv| kv.modified);
        let newest = &stored[stored.len().saturating_sub(max)..];
        let events = newest.iter().map(|kv| serde_json::from_slice(&kv.value));
        lines.extend(events.flatten().map(event_line));
        lines.sort_by_key(|(second, _)| *second);
        let start = shared.started_at.0 / NANOS_PER_SECOND;
        let last = lines.drain(lines.len().saturating_sub(max)..);
        last.map(|(second, text)| format!("{:>4}s {text}", second.saturating_sub(start)))
            .collect()
    }
}

/// Returns the Unix time of an event's last occurrence, and its text.
fn event_line(event: Event) -> (u64, String) {
    let created = event.metadata.creation_timestamp;
    let created = created.map_or(0, |t| t.0.as_second());
    let times = [
        event.series.and_then(|s| s.last_observed_time).map(|t| t.0),
        event.last_timestamp.map(|t| t.0),
    ];
    let mut seconds = times.into_iter().flatten().map(|t| t.as_second());
    let second = seconds.find(|second| (0..MAX_EVENT_SECONDS).contains(&(second - created)));
    let object = event.involved_object;
    let namespace = object.namespace.filter(|namespace| !namespace.is_empty());
    let text = format!(
        "{} {} {} {}{}: {}",
        event.type_.unwrap_or_default(),
        event.reason.unwrap_or_default(),
        object.kind.unwrap_or_default(),
        namespace.map(|name| name + "/").unwrap_or_default(),
        object.name.unwrap_or_default(),
        event.message.unwrap_or_default(),
    );
    (second.unwrap_or(created).max(0) as u64, text)
}
