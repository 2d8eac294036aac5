//! Waiting until the cluster stops changing.

use super::{
    Result, TestCluster,
    crash_points::{Masks, remove},
    report::failure,
    shared::Shared,
    transport::STOPPED,
};
use futures::StreamExt;
use luthier_env::{lock, select};
use luthier_macros::compiled_once;
use luthier_store::{Event, KeyRange, WatchRequest};
use serde_json::Value;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt::Write,
    sync::{Arc, Mutex},
    time::Duration,
};

/// Longer than the 50 to 55 seconds that the cluster needs to notice a dead node.
const VIRTUAL_QUIET_TIME: Duration = Duration::from_secs(60);
const REAL_QUIET_TIME: Duration = Duration::from_secs(1);
/// A loop without a pause would need minutes of real time to reach a virtual timeout. So a wait
/// also fails when one object has changed this often, plus [`CHANGES_PER_OTHER_OBJECT`].
const MAX_CHANGES_OF_ONE_OBJECT: usize = 500;
/// The status of an owner changes with each of its dependents.
const CHANGES_PER_OTHER_OBJECT: usize = 5;
/// The number of objects, and of distinct requests, that one wait keeps track of.
const MAX_TALLY_ENTRIES: usize = 50_000;
/// A process may change ignored fields of one object this often, and twice more for each second.
/// Beyond that, it does not poll but reacts to its own writes.
const IGNORED_CHANGES_BURST: u64 = 20;
const MAX_REPORTED_LINES: usize = 5;
const REGISTRY: &str = "/registry/";

/// The activity during one wait.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Changes by object.
    objects: BTreeMap<String, usize>,
    /// Successful write requests by actor, method and path.
    requests: BTreeMap<String, usize>,
}

/// The changes that one wait passes over, such as those of the time of the last poll.
struct Noise {
    ignored_fields: Vec<(String, String)>,
    ignores_times: bool,
    counts: BTreeMap<bytes::Bytes, u64>,
}

impl TestCluster {
    /// Waits until no object has changed for 60 seconds of virtual time, or for one second of real
    /// time. See [`settle_for`](Self::settle_for).
    ///
    /// # Errors
    /// Fails with the busiest objects and writers if the cluster keeps changing.
    pub async fn settle(&self) -> Result {
        self.settle_for(if self.env().is_simulated() {
            self.pace().shorten(VIRTUAL_QUIET_TIME)
        } else {
            REAL_QUIET_TIME
        })
        .await
    }

    /// Waits until no object has changed for `quiet`.
    ///
    /// Leases, Events and the heartbeats of nodes do not count. Neither does a write that leaves
    /// its object as it was; [`assert_no_writes`](Self::assert_no_writes) finds those. Work that is
    /// due after a longer pause, such as an eviction, may still be to come.
    ///
    /// Up to two changes a second of [ignored fields](crate::Builder::with_ignored_field) do not
    /// count either. In a [search](crate::Builder::explore), the same holds for timestamps.
    ///
    /// # Errors
    /// Fails with the busiest objects and writers if objects still change after the
    /// [timeout](Self::with_timeout), or as soon as one of them changes endlessly.
    #[compiled_once]
    pub async fn settle_for(&self, quiet: Duration) -> Result {
        let interceptor = self.faults().traffic().interceptor();
        if let Some(interceptor) = &interceptor {
            interceptor.finish_detours().await;
        }
        let result = self.until_quiet(quiet).await;
        if let Some(interceptor) = interceptor.filter(|_| result.is_err()) {
            interceptor.note_timeout("the cluster to settle");
        }
        result
    }

    /// Waits as `settle_for` does, but not for the actions of a search, which use this.
    #[compiled_once]
    pub(crate) async fn until_quiet(&self, quiet: Duration) -> Result {
        let mut noise = Noise::new(self);
        let (shared, env) = (self.shared(), self.env());
        let tally = Arc::new(Mutex::new(Tally::default()));
        shared.add_tally(&tally);
        let request = WatchRequest::new(KeyRange::prefix(REGISTRY)).with_prev();
        let mut changes = self.store().watch(request).await?;
        let (start, mut changed_at) = (env.now(), env.now());
        loop {
            let batch = select! {
                () = shared.stopped.cancelled() => return Err(failure(STOPPED)),
                batch = changes.next() => batch.ok_or("the store ended its watch")??,
                () = env.sleep_until(changed_at + quiet) => return Ok(()),
            };
            let mut is_endless = false;
            for event in &batch.events {
                let object = changed_object(event);
                let Some(object) = object.filter(|_| !noise.absorbs(event, env.now() - start))
                else {
                    continue;
                };
                changed_at = env.now();
                is_endless |= lock(&tally).count_change(object);
            }
            let elapsed = changed_at - start;
            if is_endless || elapsed > self.timeout() {
                let busiest = lock(&tally).report();
                return Err(failure(format!(
                    "the cluster did not settle: it still changed after {elapsed:.1?}\n{busiest}"
                )));
            }
        }
    }
}

impl Shared {
    fn add_tally(&self, tally: &Arc<Mutex<Tally>>) {
        let tallies = &mut self.state().tallies;
        tallies.retain(|tally| tally.strong_count() > 0);
        tallies.push(Arc::downgrade(tally));
    }

    /// Counts a successful request, given as method and path, for the waits in progress.
    pub(super) fn count_write(&self, actor: &str, request: &str) {
        let mut segments = request.rsplit('/').take(2);
        if segments.any(|segment| matches!(segment, "leases" | "events")) {
            return;
        }
        for tally in self.state().tallies.iter().filter_map(|t| t.upgrade()) {
            let requests = &mut lock(&tally).requests;
            if requests.len() < MAX_TALLY_ENTRIES {
                *requests.entry(format!("{actor}: {request}")).or_default() += 1;
            }
        }
    }
}

impl Noise {
    fn new(cluster: &TestCluster) -> Self {
        let state = cluster.faults().traffic().lock();
        Self {
            ignored_fields: state.ignored_fields.clone(),
            ignores_times: state.trace.is_some(),
            counts: BTreeMap::new(),
        }
    }

    fn absorbs(&mut self, event: &Event, elapsed: Duration) -> bool {
        if self.ignored_fields.is_empty() && !self.ignores_times {
            return false;
        }
        let before = event.prev.as_ref().and_then(|kv| self.essence(&kv.value));
        if before.is_none() || before != self.essence(&event.kv.value) {
            return false;
        }
        let count = self.counts.entry(event.kv.key.clone()).or_default();
        *count += 1;
        *count <= IGNORED_CHANGES_BURST + 2 * elapsed.as_secs()
    }

    /// Returns the text of a stored object without what does not count.
    fn essence(&self, stored: &[u8]) -> Option<String> {
        let mut object: Value = serde_json::from_slice(stored).ok()?;
        for (kind, pointer) in &self.ignored_fields {
            if object["kind"] != *kind {
                continue;
            }
            if pointer.is_empty() {
                return Some(String::new());
            }
            remove(&mut object, pointer);
        }
        for field in ["generation", "managedFields", "resourceVersion"] {
            object.get_mut("metadata")?.as_object_mut()?.remove(field);
        }

        let text = object.to_string();
        Some(if self.ignores_times {
            Masks::new(&[], &[]).apply(&text)
        } else {
            text
        })
    }
}

impl Tally {
    /// Returns whether the changes look endless.
    fn count_change(&mut self, object: String) -> bool {
        let objects = self.objects.len();
        let count = self.objects.entry(object).or_default();
        *count += 1;
        *count > MAX_CHANGES_OF_ONE_OBJECT + CHANGES_PER_OTHER_OBJECT * objects
            || objects >= MAX_TALLY_ENTRIES
    }

    fn report(&self) -> String {
        let mut text = String::new();
        let sections = [
            ("most changed objects", &self.objects),
            ("busiest writers besides the masters", &self.requests),
        ];
        for (title, counts) in sections.into_iter().filter(|(_, c)| !c.is_empty()) {
            let mut counts = Vec::from_iter(counts);
            counts.sort_by_key(|(_, count)| Reverse(**count));
            let _ = writeln!(text, "{title}:");
            for (what, count) in counts.into_iter().take(MAX_REPORTED_LINES) {
                let _ = writeln!(text, "{count:>7}  {what}");
            }
        }
        text.trim_end().to_owned()
    }
}

/// Returns the resource and name of the object that changed, unless the change does not count.
fn changed_object(event: &Event) -> Option<String> {
    let key = std::str::from_utf8(&event.kv.key).ok()?;
    let (group, rest) = key.strip_prefix(REGISTRY)?.split_once('/')?;
    let (plural, name) = rest.split_once('/')?;
    let is_heartbeat = || {
        let before = event.prev.as_ref().and_then(|kv| node_state(&kv.value));
        before.is_some() && before == node_state(&event.kv.value)
    };
    match (group, plural) {
        ("core", "events") | ("coordination.k8s.io", "leases") => None,
        ("core", "nodes") if is_heartbeat() => None,
        ("core", _) => Some(format!("{plural} {name}")),
        _ => Some(format!("{plural}.{group} {name}")),
    }
}

/// Returns a stored Node without the fields that a heartbeat changes.
fn node_state(stored: &[u8]) -> Option<Value> {
    let mut node: Value = serde_json::from_slice(stored).ok()?;
    let metadata = node.get_mut("metadata")?.as_object_mut()?;
    metadata.remove("managedFields");
    metadata.remove("resourceVersion");
    for condition in node.pointer_mut("/status/conditions")?.as_array_mut()? {
        condition.as_object_mut()?.remove("lastHeartbeatTime");
    }
    Some(node)
}
