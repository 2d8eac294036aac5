//! The verb `list`: at the latest revision, at an exact one, or paginated.
//!
//! For later pages, the cache keeps the state of the first page while the resource's log reaches
//! back to it. After that, and on another server, a page of a resource that has changed comes from
//! the store, or from the log if the store has compacted that revision.
//!
//! A name, a namespace, a pod's node and a label that must equal one value are found by an index.
//! Other selectors test each object, without parsing it.
//!
//! Sources: `k8s.io/apiserver/pkg/storage/continue.go` and
//! `k8s.io/apimachinery/pkg/apis/meta/internalversion/validation/validation.go`.

mod options;
mod token;

use super::{Call, List, Reply, reply::total_bytes};
use crate::{
    offload,
    request::Selector,
    storage::{Collection, Object, Scope, cache::stored_field, key_of},
};
use luthier_object::status::{Result, Status};
pub(super) use options::ListOptions;
use std::sync::Arc;
use token::ContinueToken;

/// The maximum number of candidates that a page reads at once.
const MAX_KEYS_PER_READ: usize = 10_000;

/// The number of a selector's labels among which the rarest is searched in the index.
const MAX_SEARCHED_LABELS: usize = 8;

/// The factor by which matching an object against a selector is faster than parsing it.
const SELECTION_SPEEDUP: usize = 256;

/// A continue token of an earlier revision expires after this time, kube-apiserver's compaction
/// interval, also where the store keeps its history for longer.
const TOKEN_TTL_SECONDS: u64 = 300;

/// The state that a list reads.
struct Source {
    revision: u64,
    /// `None` if only the store has that revision.
    cached: Option<Collection>,
}

/// The revision at which a continue token resumes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pages {
    /// That of the first page.
    Consistent,
    /// The latest. A deletion in pages thus keeps no snapshot of what it deletes, and never expires.
    Latest,
}

/// The objects of a page.
struct Selection {
    objects: Vec<Arc<Object>>,
    /// Whether objects follow. As in Kubernetes, none of them may match the selector.
    has_more: bool,
    /// Their number, if it is known. It is reported only without a selector.
    remaining: Option<u64>,
}

impl Call {
    pub(crate) async fn list(&self) -> Result<Reply> {
        self.page(Pages::Consistent).await.map(Reply::List)
    }

    /// Returns the reply to the deletion of a collection, together with its objects.
    pub(crate) async fn collect(&self) -> Result<(Reply, Vec<Arc<Object>>)> {
        let list = self.page(Pages::Latest).await?;
        let objects = list.objects.clone();
        Ok((Reply::List(list), objects))
    }

    /// Parses the options of a list or watch, with the field names that the cache takes.
    pub(super) fn list_options(&self, is_watch: bool) -> Result<ListOptions> {
        let mut options =
            ListOptions::read(&self.request.query, is_watch, self.cx.rejects_watch_lists)?;
        let selector = &mut options.selector;
        if self.is_redacted() {
            let labels = self.request.query.some("labelSelector");
            *selector = Selector::parse(labels.unwrap_or(""), "")?;
        }
        selector.rename_fields(|name| {
            stored_field(&self.resource.collection, &self.kind, name).map_err(Status::bad_request)
        })?;
        if !self.name().is_empty() && selector.only("metadata.name") != Some(self.name()) {
            if selector.fields().next().is_some() {
                let why = "fieldSelector metadata.name doesn't match requested name";
                return Err(Status::bad_request(why));
            }
            selector.require("metadata.name", self.name());
        }
        Ok(options)
    }

    pub(super) fn scope(&self, selector: &Selector) -> Scope {
        let namespace = self.kind.namespaced.then(|| self.namespace());
        Scope::of(&self.resource.collection, namespace, selector)
    }

    /// Converts candidates as far as a selector needs. The selectable fields of a custom kind are
    /// those of the requested version.
    pub(super) async fn make_selectable(
        &self,
        selector: &Selector,
        objects: &mut [Arc<Object>],
    ) -> Result<()> {
        if self.selects_converted(selector) {
            self.convert_all(objects).await?;
        }
        Ok(())
    }

    pub(super) fn selects_converted(&self, selector: &Selector) -> bool {
        self.kind.custom && selector.fields().any(|name| !name.starts_with("metadata."))
    }

    /// Returns labels that every selected object has as it is stored, for a search of the index.
    pub(super) fn required_labels<'a>(&self, selector: &'a Selector) -> Vec<(&'a str, &'a str)> {
        // A conversion webhook may change labels.
        if self.selects_converted(selector) {
            return Vec::new();
        }
        // The requirements of fields come last.
        let mut requirements = selector.requirements();
        requirements.truncate(requirements.len() - selector.fields().count());
        let equal = requirements.into_iter().filter_map(|one| match one {
            (name, "In", [value]) => Some((name, value.as_str())),
            _ => None,
        });
        equal.take(MAX_SEARCHED_LABELS).collect()
    }

    pub(super) fn selects(&self, selector: &Selector, object: &Object) -> bool {
        // The index of a node has objects of all namespaces.
        selector.is_empty()
            || selector.matches(object)
                && (self.namespace().is_empty() || object.namespace() == self.namespace())
    }

    async fn page(&self, pages: Pages) -> Result<List> {
        let options = self.list_options(false)?;
        let source = self.source(&options).await?;
        if self.cx.storage.has_skipped(source.revision) {
            return Err(self.too_old(&options));
        }
        let Selection {
            objects,
            has_more,
            remaining,
        } = match self.select(&source, &options).await {
            Err(status) if status.code == 410 => self.select_from_log(&source, &options).await?,
            selection => selection?,
        };
        let next = objects.last().filter(|_| has_more).map(|last| {
            let remaining = remaining.or_else(|| self.count_after(&source, last));
            let last = if self.namespace().is_empty() {
                last.key()
            } else {
                last.name()
            };
            let mut token = ContinueToken {
                revision: None,
                start: format!("{last}\0"),
                issued: None,
                remaining,
            };
            if pages == Pages::Latest {
                return token.write();
            }

            let mut issued = self.unix_seconds();
            if let Some(all) = &source.cached {
                issued = self.cx.storage.cache.keep(
                    &self.resource.collection,
                    source.revision,
                    all,
                    issued,
                );
            }
            let first_issued = options.next.as_ref().and_then(|token| token.issued);
            token.issued = first_issued.or(Some(issued));
            token.revision = Some(source.revision);
            token.write()
        });
        Ok(List {
            objects,
            revision: source.revision,
            next,
            remaining: remaining.filter(|_| has_more && options.selector.is_empty()),
        })
    }

    /// Counts the objects that follow `last`, unless they are many. A filtered page then has the
    /// token of an unfiltered one that ends at the same object, as in Kubernetes.
    fn count_after(&self, source: &Source, last: &Object) -> Option<u64> {
        let start = format!("{}\0", last.key());
        let following = source.cached.as_ref()?.after(self.namespace(), &start);
        let count = following.take(MAX_KEYS_PER_READ).count();
        (count < MAX_KEYS_PER_READ).then_some(count as u64)
    }

    async fn source(&self, options: &ListOptions) -> Result<Source> {
        let storage = &self.cx.storage;
        let resource = &self.resource.collection;
        let (least, is_exact) = match &options.next {
            Some(token) => (token.revision, true),
            None => (options.version, options.exact),
        };
        let view = match least {
            Some(revision) => storage
                .reached(revision)
                .await
                .map_err(|status| status.with_retry_after((!is_exact).into()))?,
            None => storage.fresh().await?,
        };
        let Some(revision) = least.filter(|_| is_exact) else {
            return Ok(Source {
                revision: view.revision(),
                cached: Some(view.collection(resource).clone()),
            });
        };
        let issued = options.next.as_ref().and_then(|token| token.issued);
        let age = issued.map_or(0, |issued| self.unix_seconds().saturating_sub(issued));
        if age > TOKEN_TTL_SECONDS && view.revision() > revision {
            return Err(self.too_old(options));
        }
        Ok(Source {
            revision,
            cached: storage.cache.collection_at(resource, revision),
        })
    }

    /// Selects at a revision that the store has compacted. The log may reach back further.
    async fn select_from_log(&self, source: &Source, options: &ListOptions) -> Result<Selection> {
        offload::long_stage().await;
        let cache = &self.cx.storage.cache;
        let undone = cache.undo_to(&self.resource.collection, self.namespace(), source.revision);
        let source = Source {
            revision: source.revision,
            cached: Some(undone.ok_or_else(|| self.too_old(options))?),
        };
        self.select(&source, options).await
    }

    async fn select(&self, source: &Source, options: &ListOptions) -> Result<Selection> {
        let selector = &options.selector;
        let namespace = self.namespace();
        let scope = self.scope(selector);
        let labels = self.required_labels(selector);
        let mut start = key_of(
            namespace,
            options.next.as_ref().map_or("", |token| &token.start),
        );
        let mut total = source
            .cached
            .as_ref()
            .filter(|_| selector.is_empty())
            .map(
                |all| match options.next.as_ref().map(|token| token.remaining) {
                    None => all.count(namespace),
                    Some(Some(remaining)) => remaining as usize,
                    Some(None) => all.after(namespace, &start).count(),
                },
            );
        let mut batch = (options.limit > 0).then(|| options.limit.min(MAX_KEYS_PER_READ) + 1);
        let mut objects: Vec<Arc<Object>> = Vec::new();
        let mut passed = 0;
        loop {
            let mut candidates = match &source.cached {
                Some(all) => Vec::from_iter(
                    all.candidates(&scope, &labels, &start)
                        .take(batch.unwrap_or(usize::MAX))
                        .cloned(),
                ),
                None => {
                    let past = self.cx.storage.read_past(
                        &self.resource.collection,
                        namespace,
                        &start,
                        source.revision,
                        batch.unwrap_or(0),
                    );
                    let (found, following) = past.await?.ok_or_else(|| self.too_old(options))?;
                    if selector.is_empty() {
                        total = total.or(Some(found.len() + following));
                    }
                    found
                }
            };
            let last = candidates
                .last()
                .filter(|_| batch == Some(candidates.len()));
            let next = last.map(|last| format!("{}\0", last.key()));
            self.make_selectable(selector, &mut candidates).await?;
            if !selector.is_empty() {
                offload::stage_of(total_bytes(&candidates) / SELECTION_SPEEDUP).await;
            }
            for object in candidates {
                if options.limit > 0 && objects.len() == options.limit {
                    let has_more = !matches!(scope, Scope::Object(_));
                    return Ok(Selection {
                        objects,
                        has_more,
                        remaining: total.map(|total| total.saturating_sub(passed) as u64),
                    });
                }
                passed += 1;
                objects.extend(self.selects(selector, &object).then_some(object));
            }
            match next {
                Some(next) => start = next,
                None => {
                    // The index of labels has left out the objects that do not match.
                    let last = objects.last().filter(|_| objects.len() == options.limit);
                    let has_more = last.zip(source.cached.as_ref()).is_some_and(|(last, all)| {
                        let after = format!("{}\0", last.key());
                        all.scan(&scope, &after).next().is_some()
                    });
                    return Ok(Selection {
                        objects,
                        has_more,
                        remaining: None,
                    });
                }
            }
            batch = batch.map(|batch| MAX_KEYS_PER_READ.min(2 * batch));
        }
    }

    fn unix_seconds(&self) -> u64 {
        self.cx.env.wall().0 / 1_000_000_000
    }

    fn too_old(&self, options: &ListOptions) -> Status {
        let Some(token) = &options.next else {
            let version = options.version.unwrap_or(0);
            return Status::new(
                410,
                "Expired",
                format!("The resourceVersion for the provided list is too old: {version}"),
            );
        };
        let message = "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.";
        let again = ContinueToken {
            revision: None,
            start: token.start.clone(),
            issued: None,
            remaining: None,
        };
        Status::new(410, "Expired", message).with_continue(again.write())
    }
}
