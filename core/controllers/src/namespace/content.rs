//! The deletion of a namespace's objects, in pages and in steps of bounded time.
//!
//! Source: `pkg/controller/namespace/deletion/namespaced_resources_deleter.go`.

use super::{PODS, throttle::Throttle};
use crate::{discovery::ServedKind, live::concurrently};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams},
    core::Request,
};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::{ApiError, Objects, TrimmedPod};
use serde::Deserialize;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

pub(super) const PAGE_OBJECTS: u32 = 500;
/// The time limit for one page. It ends before the reconcile's, so that a kind whose server hangs
/// is reported, and the other kinds are deleted.
const PAGE_TIMEOUT: Duration = Duration::from_secs(24);
/// The number of pods that one pass deletes by name.
const MAX_MISSED_PODS: usize = 64;
/// The `Accept` header for a list of metadata. An aggregated API may have only the whole objects.
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// The content of a namespace, during one step.
pub(super) struct Content<'a> {
    pub(super) env: &'a Env,
    pub(super) client: &'a Client,
    pub(super) namespace: &'a str,
    pub(super) progress: &'a Progress,
    /// The throttle that must admit each page of pods, if any.
    pub(super) throttle: Option<&'a Throttle>,
    /// The end of the step. Each kind gets one page even after it.
    pub(super) until: MonotonicTime,
}

/// The error of a step whose time ran out, or that was throttled. The next step continues it.
pub(super) struct Unfinished;

/// The state of each kind in a pass, by its name. It outlasts a reconcile that times out.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<BTreeMap<String, Sweep>>);

/// The state of the deletion of one kind's objects.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Sweep {
    /// The next page is that of this continue token, or the first.
    At(Option<String>),
    /// The response listed no object.
    Empty,
    /// Every object was deleted, though some may remain.
    Deleted,
    Failed(String),
}

/// The remaining objects of one kind.
#[derive(Default)]
pub(super) struct Remaining {
    pub(super) count: usize,
    pub(super) finalizers: BTreeMap<String, usize>,
    /// The cause, if they could not be deleted or listed.
    pub(super) failure: Option<String>,
}

/// The part of a list that is decoded. The response to a deletion may also be a Status.
#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: ListMeta,
    kind: Option<String>,
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
struct Item {
    metadata: ItemMeta,
}

#[derive(Deserialize)]
struct ItemMeta {
    name: String,
    finalizers: Option<Vec<String>>,
}

impl Progress {
    /// Prepares the next pass. If the kind `except` has been deleted, it is not deleted again.
    pub(super) fn restart(&self, except: Option<&str>) {
        lock(&self.0).retain(|name, sweep| Some(&**name) == except && *sweep == Sweep::Deleted);
    }

    /// Returns whether a page of pods is next, and `throttle` would not admit it.
    pub(super) fn waits_for(&self, throttle: &Throttle, now: MonotonicTime) -> bool {
        match lock(&self.0).get(PODS) {
            None => !throttle.is_open(now, false),
            Some(Sweep::At(token)) => !throttle.is_open(now, token.is_some()),
            Some(_) => false,
        }
    }

    fn get(&self, kind: &ServedKind) -> Sweep {
        let sweep = lock(&self.0).get(&kind.name()).cloned();
        sweep.unwrap_or(Sweep::At(None))
    }

    fn set(&self, kind: &ServedKind, sweep: Sweep) {
        lock(&self.0).insert(kind.name(), sweep);
    }
}

impl Content<'_> {
    /// Deletes the objects of `kinds`, and returns what remains of each.
    pub(super) async fn delete(&self, kinds: &[ServedKind]) -> Result<Vec<Remaining>, Unfinished> {
        let sweeps = Vec::from_iter(kinds.iter().map(|kind| self.sweep(kind)));
        for swept in concurrently(sweeps).await {
            swept?;
        }
        let counts = Vec::from_iter(kinds.iter().map(|kind| self.remaining(kind)));
        Ok(concurrently(counts).await)
    }

    /// Deletes the pods, and returns those that remain. The cache is trusted only while it shows
    /// some, because that merely delays the rest.
    pub(super) async fn delete_pods(
        &self,
        kind: &ServedKind,
        cache: &Objects<TrimmedPod>,
    ) -> Result<Remaining, Unfinished> {
        let was_deleted = self.progress.get(kind) == Sweep::Deleted;
        self.sweep(kind).await?;
        let pods = cache.by_index("namespace", self.namespace);
        if pods.is_empty() || self.progress.get(kind) != Sweep::Deleted {
            return Ok(self.remaining(kind).await);
        }

        let mut left = Remaining::default();
        pods.iter().for_each(|pod| left.add(pod.finalizers()));
        // Right after the sweep, the cache does not show its effect yet.
        if !was_deleted {
            return Ok(left);
        }

        // Admission treats the deletion of a collection differently, so that verb is used here too.
        let missed = pods.iter().filter(|pod| needs_deletion(pod));
        let deletions = missed.take(MAX_MISSED_PODS).map(|pod| {
            let name = format!("metadata.name={}", pod.name_any());
            self.delete_collection(kind, ListParams::default().fields(&name))
        });
        let deletions = Vec::from_iter(deletions);
        let results = concurrently(deletions).await;
        left.failure = results.into_iter().find_map(|r| failure(&r.err()?));
        Ok(left)
    }

    /// Deletes a kind's objects, from the page at which the last step ended.
    async fn sweep(&self, kind: &ServedKind) -> Result<(), Unfinished> {
        let mut is_first = true;
        while let Sweep::At(token) = self.progress.get(kind) {
            if !is_first && self.env.now() >= self.until {
                return Err(Unfinished);
            }
            is_first = false;

            let is_continued = token.is_some();
            let throttle = self.throttle.filter(|_| kind.name() == PODS);
            let permit = throttle.map(|t| t.admit(self.env.now(), is_continued).ok_or(Unfinished));
            let _permit = permit.transpose()?;

            let next = match self.in_time(self.delete_page(kind, token)).await {
                Ok(page) => match page.next() {
                    Some(token) => Sweep::At(Some(token)),
                    None if !is_continued && page.is_empty_list() => Sweep::Empty,
                    None => Sweep::Deleted,
                },
                Err(e) => match renewed_token(&e) {
                    Some(token) => Sweep::At(Some(token)),
                    None => failure(&e).map_or(Sweep::Empty, Sweep::Failed),
                },
            };
            self.progress.set(kind, next);
        }
        Ok(())
    }

    async fn delete_page(&self, kind: &ServedKind, token: Option<String>) -> kube::Result<Page> {
        let params = page_params(token);
        let page = if kind.supports(&["deletecollection"]) {
            match self.delete_collection(kind, params.clone()).await {
                Ok(page) if page.is_list() => page,
                // A Status has no continue token, so the rest must go in one request.
                Ok(_) => self.delete_collection(kind, ListParams::default()).await?,
                // An aggregated API may advertise the verb without serving it.
                Err(e) if is_unserved(&e) => self.delete_each(kind, params).await?,
                Err(e) => return Err(e),
            }
        } else {
            self.delete_each(kind, params).await?
        };
        if !page.is_empty_list() {
            tracing::debug!(
                resource = kind.resource.plural,
                reason = "the namespace is terminating",
                "deleting all"
            );
        }
        Ok(page)
    }

    async fn delete_collection(&self, kind: &ServedKind, params: ListParams) -> kube::Result<Page> {
        let requests = Request::new(kind.path(self.namespace));
        let request = requests.delete_collection(&DeleteParams::background(), &params);
        let mut request = request.map_err(kube::Error::BuildRequest)?;
        let accept = METADATA_LIST.parse().expect("the header is ASCII");
        request.headers_mut().insert("accept", accept);
        self.client.request(request).await
    }

    async fn delete_each(&self, kind: &ServedKind, params: ListParams) -> kube::Result<Page> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), self.namespace, &kind.resource);
        let page = self.list(kind, &params).await?;
        let options = DeleteParams::background();
        for item in page.items.iter().flatten() {
            match api.delete(&item.metadata.name, &options).await {
                Err(e) if !e.is_not_found() => return Err(e),
                _ => {}
            }
        }
        Ok(page)
    }

    /// Returns what is left after a kind's sweep.
    async fn remaining(&self, kind: &ServedKind) -> Remaining {
        let mut left = Remaining::default();
        left.failure = match self.progress.get(kind) {
            Sweep::Failed(cause) => Some(cause),
            // An aggregated API may respond to a deletion with an empty list, whatever it has.
            Sweep::At(_) | Sweep::Empty | Sweep::Deleted => {
                let counted = self.count(kind, &mut left).await;
                counted.err().as_ref().and_then(failure)
            }
        };
        left
    }

    async fn count(&self, kind: &ServedKind, left: &mut Remaining) -> kube::Result<()> {
        let mut token = None;
        loop {
            let page = self.in_time(self.list(kind, &page_params(token))).await?;
            for item in page.items.iter().flatten() {
                left.add(item.metadata.finalizers.as_deref().unwrap_or_default());
            }
            token = page.next();
            if token.is_none() {
                return Ok(());
            }
        }
    }

    async fn list(&self, kind: &ServedKind, params: &ListParams) -> kube::Result<Page> {
        let request = Request::new(kind.path(self.namespace)).list_metadata(params);
        let request = request.map_err(kube::Error::BuildRequest)?;
        self.client.request(request).await
    }

    async fn in_time(&self, page: impl Future<Output = kube::Result<Page>>) -> kube::Result<Page> {
        let timed_out = |_| {
            let cause = format!("no response within {PAGE_TIMEOUT:?}");
            Err(kube::Error::Service(cause.into()))
        };
        let response = self.env.timeout(PAGE_TIMEOUT, page).await;
        response.unwrap_or_else(timed_out)
    }
}

impl Remaining {
    fn add(&mut self, finalizers: &[String]) {
        self.count += 1;
        for finalizer in finalizers {
            *self.finalizers.entry(finalizer.clone()).or_default() += 1;
        }
    }
}

impl Page {
    fn next(&self) -> Option<String> {
        self.metadata.continue_.clone().filter(|t| !t.is_empty())
    }

    fn is_list(&self) -> bool {
        self.kind.as_ref().is_some_and(|kind| kind != "Status")
    }

    fn is_empty_list(&self) -> bool {
        self.is_list() && self.items.as_ref().is_none_or(Vec::is_empty)
    }
}

fn page_params(token: Option<String>) -> ListParams {
    let mut params = ListParams::default().limit(PAGE_OBJECTS);
    params.continue_token = token;
    params
}

/// Returns the continue token with which a server replaces one that has expired. Starting again
/// instead, a slow sweep might never get past the objects that remain.
fn renewed_token(error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else {
        return None;
    };
    let token = status.metadata.as_ref()?.continue_.clone()?;
    (status.code == 410 && !token.is_empty()).then_some(token)
}

/// Returns the text of an error, unless it means that the kind is no longer served.
fn failure(error: &kube::Error) -> Option<String> {
    (!is_unserved(error)).then(|| error.to_string())
}

fn is_unserved(error: &kube::Error) -> bool {
    matches!(error.status(), Some(404 | 405))
}

/// Returns whether a pod was created after the sweep, or its deletion was left half done.
fn needs_deletion(pod: &TrimmedPod) -> bool {
    let is_overdue = pod.metadata.deletion_grace_period_seconds == Some(0);
    pod.metadata.deletion_timestamp.is_none() || is_overdue && pod.finalizers().is_empty()
}
