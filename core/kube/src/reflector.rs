//! The list-and-watch loop that fills an informer's cache.
//!
//! The loop is compiled once for all kinds: it passes objects to a [`Writer`] as JSON text.
//!
//! Source: `k8s.io/client-go/tools/cache/reflector.go`.

use crate::{ApiError, ObjectKey, collection::Collection, sink::Writer};
use futures::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIResourceList, ListMeta};
use kube::{
    Client, Error,
    core::{Status, watch::Bookmark},
};
use luthier_core::error_chain;
use luthier_env::{Backoff, Cancel, Check, Env, Task};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::{
    borrow::Cow,
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// API servers send a bookmark every 60 s, and end other requests after 60 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
/// Timeout for the response headers of a watch, and for each chunk of its initial events.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The `timeoutSeconds` of the watch that follows an idle one. Bookmarks are optional, so the
/// server is asked to end it before `IDLE_TIMEOUT`.
const PROBE_TIMEOUT_SECONDS: u32 = 60;
/// A watch that ends sooner counts as failed; one that lasts longer counts as recovered.
const MIN_WATCH_DURATION: Duration = Duration::from_secs(1);
const MAX_EVENT_BYTES: usize = 64 << 20;
/// The number of initial events after which other tasks get a turn. A server in the same process
/// need never make the watch wait, and a subscriber that cannot run keeps its objects decoded.
const SLICE_OBJECTS: usize = 1000;

pub(crate) struct Reflector {
    pub(crate) env: Env,
    pub(crate) client: Client,
    pub(crate) collection: Collection,
    pub(crate) cache: Writer,
    /// Whether a resource that is not served counts as empty.
    pub(crate) optional: Arc<AtomicBool>,
    pub(crate) forbidden: Cancel,
    pub(crate) name: String,
    pub(crate) check: Check,
}

#[derive(Default)]
struct Progress {
    /// The version from which the next watch resumes. If `None`, all objects are reread.
    version: Option<String>,
    /// Number of failures since the last working watch.
    failures: u32,
    /// Whether initial events failed, so that the next read is a list.
    must_list: bool,
    /// Whether the last watch reached the idle timeout.
    was_silent: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: EventType,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

enum Read {
    Line,
    End,
    Silence,
}

impl Reflector {
    pub(crate) fn spawn(self) -> Task<()> {
        let env = self.env.clone();
        env.spawn(format!("watch {}", self.name), self.run())
    }

    async fn run(mut self) {
        let mut rng = self.env.rng(&self.name);
        let mut progress = Progress::default();
        loop {
            let error = if progress.must_list {
                // A list does not reset the back-off: the watch after it may be what keeps failing.
                match self.list().await {
                    Ok(version) => {
                        (progress.version, progress.must_list) = (Some(version), false);
                        continue;
                    }
                    Err(error) => error,
                }
            } else {
                match self.watch(&mut progress).await {
                    Ok(()) => continue,
                    Err(error) if progress.version.is_none() => {
                        tracing::debug!(watch = self.name, %error, "no initial events; listing");
                        progress.must_list = true;
                        continue;
                    }
                    Err(error) => error,
                }
            };
            // The server may have been restored from a backup, and a watch from a version that it
            // has lost would silently skip changes.
            if error.status() != Some(429) {
                (progress.version, progress.was_silent) = (None, false);
            }
            progress.failures = progress.failures.saturating_add(1);
            if error.status() == Some(410) && progress.failures == 1 {
                continue; // compaction is routine
            }
            if self.optional.load(Relaxed) && self.is_unserved().await {
                self.cache.complete(&BTreeSet::new(), 0);
                self.check.passed();
            } else {
                self.check.failed(describe(&error));
            }
            if error.status() == Some(403) {
                self.forbidden.cancel();
            }
            let longest = BACKOFF.nth(progress.failures);
            let wait = longest.mul_f64(0.5 + rng.unit() / 2.0);
            self.env.sleep(wait).await;
        }
    }

    /// Returns whether the resource is not served. Uses discovery, because a request for an unknown
    /// resource may get 403 rather than 404.
    async fn is_unserved(&self) -> bool {
        let (group, plural) = self.collection.path.rsplit_once('/').unwrap_or_default();
        let Ok(request) = http::Request::get(group).body(vec![]) else {
            return false;
        };
        let served = self.client.request::<APIResourceList>(request);
        match with_timeout(&self.env, RESPONSE_TIMEOUT, served).await {
            Ok(served) => served.resources.iter().all(|r| r.name != plural),
            Err(e) => e.is_not_found(),
        }
    }

    /// Runs one watch. After `Ok`, the next one resumes at once.
    async fn watch(&mut self, progress: &mut Progress) -> Result<(), Error> {
        let mut initial_keys = progress.version.is_none().then(BTreeSet::new);
        let timeout = progress.was_silent.then_some(PROBE_TIMEOUT_SECONDS);
        let request = self
            .collection
            .watch(progress.version.as_deref(), timeout)?;
        let response = self.client.request_stream(request);
        let mut body = pin!(with_timeout(&self.env, RESPONSE_TIMEOUT, response).await?);
        let started_at = self.env.now();
        let mut line = Vec::new();
        loop {
            let is_recovering = progress.failures > 0 && !progress.was_silent;
            let limit = match initial_keys {
                Some(_) => RESPONSE_TIMEOUT,
                None if is_recovering => MIN_WATCH_DURATION,
                None => IDLE_TIMEOUT,
            };
            match read_line(&self.env, &mut body, &mut line, limit).await? {
                Read::Line => {}
                Read::End => break,
                Read::Silence if initial_keys.is_some() => return Err(idle_error(limit)),
                Read::Silence if is_recovering => {
                    self.recovered(progress);
                    continue;
                }
                Read::Silence if progress.was_silent => return Err(idle_error(limit)),
                Read::Silence => {
                    progress.was_silent = true;
                    return Ok(());
                }
            }
            let was_initial = initial_keys.is_some();
            let version = self.apply(&text_of(&line), &mut initial_keys)?;
            line = Vec::new(); // do not retain the capacity of one large event
            let received = initial_keys.as_ref().map_or(0, BTreeSet::len);
            if received > 0 && received.is_multiple_of(SLICE_OBJECTS) {
                tokio::task::yield_now().await;
            }
            if initial_keys.is_none() && version > 0 {
                progress.version = Some(version.to_string());
                self.cache.advance(version);
                if !was_initial {
                    self.recovered(progress);
                }
            }
        }
        if initial_keys.is_some() || progress.version.is_none() {
            return Err(failure("the watch ended before its initial events"));
        }
        // A server that is shutting down closes every watch at once; retrying at once would spin.
        if self.env.now() - started_at < MIN_WATCH_DURATION {
            return Err(failure("the server closed the watch immediately"));
        }
        self.recovered(progress);
        Ok(())
    }

    fn recovered(&self, progress: &mut Progress) {
        (progress.failures, progress.was_silent) = (0, false);
        self.check.passed();
    }

    /// Applies the event in `line` to the cache and returns its version, or 0. `initial_keys`
    /// collects the keys until the initial events end, and is `None` afterwards.
    fn apply(
        &mut self,
        line: &str,
        initial_keys: &mut Option<BTreeSet<ObjectKey>>,
    ) -> Result<u64, Error> {
        if let Some(version) = self.apply_usual(line, initial_keys) {
            return Ok(version);
        }
        if line.trim().is_empty() {
            return Ok(0);
        }
        let event: Event = serde_json::from_str(line).map_err(Error::SerdeError)?;
        let json = event.object.get();
        Ok(match event.r#type {
            EventType::Added | EventType::Modified => {
                let Some((key, version)) = self.cache.put(json) else {
                    return Ok(0);
                };
                if let Some(keys) = initial_keys {
                    keys.insert(key);
                }
                version
            }
            EventType::Deleted => {
                let Some((key, version)) = self.cache.remove(json) else {
                    return Ok(0);
                };
                if let Some(keys) = initial_keys {
                    keys.remove(&key);
                }
                version
            }
            EventType::Bookmark => {
                let mark = serde_json::from_str::<Bookmark>(json);
                let mark = mark.map_err(Error::SerdeError)?.metadata;
                let version = mark.resource_version.parse().unwrap_or(0);
                if mark.annotations.contains_key("k8s.io/initial-events-end")
                    && let Some(keys) = initial_keys.take()
                {
                    self.cache.complete(&keys, version);
                }
                version
            }
            EventType::Error => {
                let status = serde_json::from_str::<Box<Status>>(json);
                return Err(status.map_or_else(Error::SerdeError, Error::Api));
            }
        })
    }

    /// Applies a change that is written as API servers write it, without a scan for the end of its
    /// object. Does nothing and returns `None` for any other line.
    fn apply_usual(
        &mut self,
        line: &str,
        initial_keys: &mut Option<BTreeSet<ObjectKey>>,
    ) -> Option<u64> {
        // If a member follows the object, the text is not one value, and cannot be decoded.
        let event = line.trim_ascii_end().strip_suffix('}')?;
        if let Some(json) = event.strip_prefix(r#"{"type":"DELETED","object":"#) {
            let (key, version) = self.cache.try_remove(json)?;
            if let Some(keys) = initial_keys {
                keys.remove(&key);
            }
            return Some(version);
        }

        let modified = event.strip_prefix(r#"{"type":"MODIFIED","object":"#);
        let json = modified.or_else(|| event.strip_prefix(r#"{"type":"ADDED","object":"#))?;
        let (key, version) = self.cache.try_put(json)?;
        if let Some(keys) = initial_keys {
            keys.insert(key);
        }
        Some(version)
    }

    /// Fills the cache from a list, and returns its version.
    async fn list(&mut self) -> Result<String, Error> {
        let mut keys = BTreeSet::new();
        let mut continue_token = None;
        loop {
            let request = self.collection.list(continue_token)?;
            let client = &self.client;
            let mut bytes = Vec::new();
            let read = async {
                let mut body = pin!(client.request_stream(request).await?);
                body.read_to_end(&mut bytes)
                    .await
                    .map_err(Error::ReadEvents)
            };
            with_timeout(&self.env, IDLE_TIMEOUT, read).await?;
            let text = text_of(&bytes);
            let page: Page = serde_json::from_str(&text).map_err(Error::SerdeError)?;
            for item in page.items.into_iter().flatten() {
                keys.extend(self.cache.put(item.get()).map(|(key, _)| key));
            }
            continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if continue_token.is_none() {
                let listed = page.metadata.resource_version.unwrap_or_default();
                self.cache.complete(&keys, listed.parse().unwrap_or(0));
                return Ok(listed);
            }
        }
    }
}

/// Fails `request` if it takes longer than `limit`.
pub(crate) async fn with_timeout<T>(
    env: &Env,
    limit: Duration,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let response = env.timeout(limit, request).await;
    response.unwrap_or_else(|_| Err(idle_error(limit)))
}

/// Appends to `line` up to the next newline. `limit` bounds each wait for more bytes.
async fn read_line(
    env: &Env,
    body: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
    limit: Duration,
) -> Result<Read, Error> {
    loop {
        let Ok(chunk) = env.timeout(limit, body.fill_buf()).await else {
            return Ok(Read::Silence);
        };
        let mut chunk = chunk.map_err(Error::ReadEvents)?;
        if chunk.is_empty() {
            // The last event may lack its newline, or the stream was cut off inside it.
            let is_complete = serde_json::from_slice::<&RawValue>(line).is_ok();
            return Ok(if is_complete { Read::Line } else { Read::End });
        }
        let taken = std::io::BufRead::read_until(&mut chunk, b'\n', line);
        body.consume_unpin(taken.map_err(Error::ReadEvents)?);
        if line.ends_with(b"\n") {
            return Ok(Read::Line);
        }
        if line.len() > MAX_EVENT_BYTES {
            return Err(failure("an event is larger than 64 MiB"));
        }
    }
}

/// Replaces invalid UTF-8. The lossy conversion alone is several times slower for valid text.
fn text_of(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

fn failure(text: impl Into<String>) -> Error {
    Error::Service(text.into().into())
}

fn idle_error(limit: Duration) -> Error {
    failure(format!("the server sent nothing for {limit:?}"))
}

/// Formats an error with its sources. Avoids kube's `Display` for a `Status`, which is debug
/// output.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::Api(status) => format!("{} {}: {}", status.code, status.reason, status.message),
        Error::Service(source) => error_chain(&**source),
        other => error_chain(other),
    }
}
