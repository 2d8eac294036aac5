//! The verb `delete`: immediate, after a grace period, or when the last finalizer is removed.
//!
//! Sources: `k8s.io/apiserver/pkg/registry/generic/registry/store.go` and
//! `k8s.io/apiserver/pkg/registry/rest/delete.go`.

use super::{
    Call, Reply,
    admission::mutate_and_admit,
    metadata::{has_finalizers, is_terminating, metadata, number, set_revision},
};
use crate::{
    extend::{Deletion, Outcome},
    request::{DeleteOptions, Operation, Policy},
    storage::{Claims, Committed, Object},
};
use bytes::Bytes;
use futures::future::join_all;
use luthier_object::{
    limits::Attempts,
    status::{Details, Result, Status},
    tree::Tree,
};
use std::{sync::Arc, time::Duration};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The objects of a collection that are deleted at once, and their size.
const MAX_BATCH_OBJECTS: usize = 32;
const MAX_BATCH_BYTES: usize = 256 << 10;

/// The effect of a deletion on an object. With neither part, the object is already terminating.
#[derive(Default)]
struct Step {
    /// The object marked as terminating. It is stored first, so that watchers see the mark.
    mark: Option<Tree>,
    removes: bool,
}

impl Step {
    fn has_effect(&self) -> bool {
        self.mark.is_some() || self.removes
    }
}

/// The outcome of a delete request.
pub(crate) struct Deleted {
    /// The object's last state.
    object: Tree,
    is_gone: bool,
}

impl Call {
    pub(super) async fn delete(&self, body: Bytes) -> Result<Reply> {
        let options = self.delete_options(&body)?;
        let Deleted { object, is_gone } = self.delete_one(self.name(), &options).await?;
        if !is_gone || self.kind.behaviour.returns_deleted {
            let code = if !is_gone && options.orphan == Some(false) {
                202
            } else {
                200
            };
            return Ok(Reply::Outcome(Outcome::Object(code, object)));
        }
        let mut status = Status::new(200, "", "");
        let details: &mut Details = status.details.get_or_insert_default();
        (details.name, details.uid) = (self.name().to_owned(), uid_of(&object));
        (details.group, details.kind) = (self.kind.group.to_string(), self.kind.plural.to_string());
        Ok(Reply::Outcome(Outcome::Success(status)))
    }

    /// Deletes the objects that the selectors match, and returns their list from before the
    /// deletion.
    pub(super) async fn delete_collection(&self, body: Bytes) -> Result<Reply> {
        let options = self.delete_options(&body)?;
        let (reply, objects) = self.collect().await?;
        let mut converts = true;
        let mut rest = &objects[..];
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_len(rest, objects.len() - rest.len()));
            rest = later;
            let deletions = batch
                .iter()
                .map(|o| self.remove_member(o, &options, converts));
            // All run to their end, so that a failure leaves no other object half deleted.
            for still_converts in join_all(Vec::from_iter(deletions)).await {
                converts &= still_converts?;
            }
        }
        // The list would have to wait for the converter again.
        Ok(if converts {
            reply
        } else {
            Reply::Outcome(Outcome::Success(Status::new(200, "", "")))
        })
    }

    /// Deletes one object of a collection, and returns whether the converter still works.
    async fn remove_member(
        &self,
        object: &Object,
        options: &DeleteOptions,
        mut converts: bool,
    ) -> Result<bool> {
        let mut info = self.request.info.clone();
        object.name().clone_into(&mut info.name);
        if self.kind.namespaced {
            object.namespace().clone_into(&mut info.namespace);
        }
        let call = Self::new(
            self.cx.clone(),
            self.request.retarget(info),
            self.resource.clone(),
        );
        let removal = call.remove_in_any_version(object.name(), options, true, &mut converts);
        match removal.await {
            Err(e) if e.code != 404 => Err(e),
            _ => Ok(converts),
        }
    }

    fn delete_options(&self, body: &Bytes) -> Result<DeleteOptions> {
        let options = DeleteOptions::of(&self.request, body)?;
        if let (None, None, Some(warning)) = (
            options.policy,
            options.orphan,
            self.resource.propagation_warning,
        ) {
            self.request.warn(warning);
        }
        Ok(options)
    }

    /// Admits and performs the deletion of one object.
    pub(crate) async fn delete_one(&self, name: &str, options: &DeleteOptions) -> Result<Deleted> {
        self.remove_in_any_version(name, options, true, &mut true)
            .await
    }

    /// Performs a deletion without admission, as the effect of an admitted request.
    pub(crate) async fn delete_admitted(
        &self,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted> {
        self.remove_in_any_version(name, options, false, &mut true)
            .await
    }

    /// Deletes in the requested version, or else in the stored one. `converts` turns false when the
    /// converter fails, so that one request waits for it only once.
    async fn remove_in_any_version(
        &self,
        name: &str,
        options: &DeleteOptions,
        admits: bool,
        converts: &mut bool,
    ) -> Result<Deleted> {
        if *converts {
            let result = self.remove(name, options, admits, converts).await;
            if *converts {
                return result;
            }
        }
        let stored = self.newest(name).await?;
        let other = stored.and_then(|object| self.in_version_of(&object));
        other
            .as_ref()
            .unwrap_or(self)
            .remove(name, options, admits, converts)
            .await
    }

    async fn remove(
        &self,
        name: &str,
        options: &DeleteOptions,
        admits: bool,
        converts: &mut bool,
    ) -> Result<Deleted> {
        // Once the converter has failed, the version of this call is that of the newest object.
        let mut found = self.cached(name).filter(|_| *converts);
        let mut may_be_stale = found.is_some();
        if !may_be_stale {
            found = self.newest(name).await?;
        }
        let mut attempts = Attempts::default();
        // The object as this request marked it. Another client may see the mark and remove it
        // first.
        let mut marked: Option<Tree> = None;
        loop {
            attempts.count()?;
            let is_gone = |ours: &mut Tree| found.as_ref().is_none_or(|o| *o.uid() != uid_of(ours));
            if let Some(object) = marked.take_if(is_gone) {
                return Ok(Deleted {
                    object,
                    is_gone: true,
                });
            }
            let stored = found.as_ref().ok_or_else(|| self.not_found(name))?;
            let object = self.tree(stored).await.inspect_err(|_| *converts = false);
            let (mut object, mut revision) = (object?, stored.revision());
            let step = async {
                if marked.is_none() {
                    self.check_preconditions(name, &object, options)?;
                }
                if admits {
                    self.admit_deletion(name, &object, options).await?;
                }
                self.step(&object, options)
            };
            let step = step.await;
            let commits = !options.dry_run && step.as_ref().is_ok_and(Step::has_effect);
            if !commits && may_be_stale {
                // No transaction follows that would notice a stale cache.
                (found, may_be_stale) = (self.newest(name).await?, false);
                if found.as_deref().map(Object::revision) != Some(revision) {
                    continue;
                }
            }
            let Step { mark, removes } = step?;
            if options.dry_run {
                return Ok(Deleted {
                    object: mark.unwrap_or(object),
                    is_gone: removes,
                });
            }
            let mut claims = Claims::default();
            if let Some(mark) = mark {
                let encoded = self
                    .encode(name, &mark)
                    .await
                    .inspect_err(|_| *converts = false)?;
                match self.commit(name, revision, Some(encoded), &claims).await? {
                    Committed::Done(now, _) => (object, revision) = (mark, now),
                    Committed::Otherwise(newer) => {
                        (found, may_be_stale) = (newer, false);
                        continue;
                    }
                    Committed::Taken => continue,
                }
                set_revision(&mut object, revision);
                marked = removes.then(|| object.clone());
            }
            if removes {
                self.strategy()?.release(&self.cx, &object, &mut claims);
                match self.commit(name, revision, None, &claims).await? {
                    Committed::Done(now, _) => set_revision(&mut object, now),
                    Committed::Otherwise(newer) => {
                        (found, may_be_stale) = (newer, false);
                        continue;
                    }
                    Committed::Taken => continue,
                }
            }
            return Ok(Deleted {
                object,
                is_gone: removes,
            });
        }
    }

    pub(crate) async fn admit_deletion(
        &self,
        name: &str,
        old: &Tree,
        options: &DeleteOptions,
    ) -> Result<()> {
        let options = self.options_for_admission(old, options.clone())?;
        let mut review = self.review(Operation::Delete, name, Some(old));
        review.delete_options = Some(&options);
        mutate_and_admit(&self.cx, &review, None).await
    }

    /// Completes the options as Kubernetes does before admission (`BeforeDelete` in
    /// k8s.io/apiserver/pkg/registry/rest). Policies against forced deletion read the grace period.
    fn options_for_admission(
        &self,
        old: &Tree,
        mut options: DeleteOptions,
    ) -> Result<DeleteOptions> {
        // For a collection it completes only a copy. So such a policy does not hold up the deletion
        // of a namespace with a pending pod, whose period is 0.
        if self.request.info.verb == "deletecollection" {
            return Ok(options);
        }

        options.grace = options.grace.map(valid_grace);
        let granted = number(old, "deletionGracePeriodSeconds");
        match self.strategy()?.deletion(old, &options) {
            Deletion::Graceful(grace) if !is_terminating(old) => {
                options.grace = Some(valid_grace(grace));
            }
            Deletion::Graceful(_) if granted > 0 => options.grace = options.grace.or(Some(granted)),
            Deletion::Marked(_) => options.uid = Some(uid_of(old)),
            _ => {}
        }
        Ok(options)
    }

    pub(crate) fn check_preconditions(
        &self,
        name: &str,
        old: &Tree,
        options: &DeleteOptions,
    ) -> Result<()> {
        let preconditions = [
            (&options.uid, "uid", "UID", "deleted and then recreated"),
            (
                &options.version,
                "resourceVersion",
                "ResourceVersion",
                "modified",
            ),
        ];
        for (wanted, field, what, cause) in preconditions {
            let is = old.text(old.root(), &["metadata", field]);
            let Some(wanted) = wanted.as_ref().filter(|wanted| **wanted != is) else {
                continue;
            };
            return Err(match self.strategy()?.deletion(old, options) {
                Deletion::Marked(_) => self.conflict(name, format!("Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {is}")),
                _ => {
                    let why = format!(
                        "the {what} in the precondition ({wanted}) does not match the {what} in record ({is}). The object might have been {cause}"
                    );
                    Status::conflict(&self.resource.stored.group, &self.kind.kind, name, why)
                }
            });
        }
        Ok(())
    }

    /// Decides what a deletion does to an object as it is now.
    fn step(&self, old: &Tree, options: &DeleteOptions) -> Result<Step> {
        let strategy = self.strategy()?;
        let mut new = old.clone();
        let at = metadata(&mut new);
        let is_first = !is_terminating(old);
        let granted = number(old, "deletionGracePeriodSeconds");
        let deletion = strategy.deletion(old, options);
        match deletion {
            // The deletion of a CustomResourceDefinition only marks it.
            Deletion::Marked(_) if self.resource.propagation.is_none() => {}
            // For a namespace, Kubernetes reads `orphanDependents: false` as a foreground deletion.
            Deletion::Marked(_) if is_first => {
                self.set_finalizers(&mut new, options, Policy::Foreground);
            }
            _ => self.set_finalizers(&mut new, options, Policy::Background),
        }
        let is_free = !has_finalizers(&new) && !strategy.is_held(old);
        let (grace, end) = match deletion {
            Deletion::Marked(mark) if is_first => {
                let now = self.cx.time();
                new.set(at, "deletionTimestamp", &now);
                mark(&mut new, &now);
                return Ok(Step {
                    mark: Some(new),
                    removes: false,
                });
            }
            Deletion::Marked(_) if strategy.is_held(old) => return Ok(Step::default()),
            Deletion::Graceful(grace) if is_first => {
                let grace = valid_grace(grace);
                (
                    grace,
                    self.cx.time_in(Duration::from_secs(grace.unsigned_abs())),
                )
            }
            // A later request can only shorten the time that is left.
            Deletion::Graceful(_) if granted > 0 => match options.grace.map(valid_grace) {
                Some(grace) if grace < granted => self.shorten(old, granted, grace),
                _ => return Ok(Step::default()),
            },
            _ if is_free => {
                return Ok(Step {
                    mark: None,
                    removes: true,
                });
            }
            _ if is_first => (0, self.cx.time()),
            _ => (
                0,
                old.text(old.root(), &["metadata", "deletionTimestamp"])
                    .into_owned(),
            ),
        };
        new.set(at, "deletionTimestamp", &end);
        new.set(at, "deletionGracePeriodSeconds", grace);
        let generation = number(old, "generation");
        if is_first && generation > 0 {
            new.set(at, "generation", generation.saturating_add(1));
        }
        let is_changed = !new.equal(new.root(), old, old.root());
        Ok(Step {
            mark: is_changed.then_some(new),
            removes: grace == 0 && is_free,
        })
    }

    /// Returns the grace period and its end, once the period is cut from `granted` to `grace`.
    fn shorten(&self, old: &Tree, granted: i64, grace: i64) -> (i64, String) {
        let end = old.text(old.root(), &["metadata", "deletionTimestamp"]);
        let end = end.parse::<jiff::Timestamp>().ok().and_then(|end| {
            jiff::Timestamp::from_second(end.as_second().saturating_sub(granted - grace)).ok()
        });
        let now = self.cx.time();
        match end.map(|end| end.to_string()).filter(|end| *end >= now) {
            Some(end) => (grace, end),
            None => (grace.min(1), now),
        }
    }

    /// Sets the garbage collector's finalizers according to the propagation policy.
    /// `cascade` is the policy that `orphanDependents: false` stands for.
    fn set_finalizers(&self, new: &mut Tree, options: &DeleteOptions, cascade: Policy) {
        let at = metadata(new);
        let has = |name: &str| {
            let all = new.get(at, "finalizers");
            all.is_some_and(|all| new.items(all).any(|f| new.str(f).as_deref() == Some(name)))
        };
        let present = [ORPHAN, FOREGROUND].map(has);
        let requested = |default| match (options.orphan, options.policy, present) {
            (Some(true), ..) | (None, None, [true, _]) => Policy::Orphan,
            (Some(false), ..) => cascade,
            (None, Some(policy), _) => policy,
            (None, None, [false, true]) => Policy::Foreground,
            (None, None, [false, false]) => default,
        };
        // The garbage collector would never remove its finalizers from a kind that it ignores.
        let policy = self
            .resource
            .propagation
            .map_or(Policy::Background, requested);
        if present == [policy == Policy::Orphan, policy == Policy::Foreground] {
            return;
        }
        let all = new.array_at(at, "finalizers");
        new.retain(all, |tree, f| {
            !matches!(tree.str(f).as_deref(), Some(ORPHAN | FOREGROUND))
        });
        if policy != Policy::Background {
            new.push(
                all,
                if policy == Policy::Orphan {
                    ORPHAN
                } else {
                    FOREGROUND
                },
            );
        } else if new.is_empty(all) {
            new.remove(at, "finalizers");
        }
    }
}

/// Returns how many of the next objects of a collection are deleted at once, after `done` others.
/// A batch shares the store's commits. The first objects go one by one, so that a request which
/// admission denies stops at once, as in Kubernetes.
fn batch_len(next: &[Arc<Object>], done: usize) -> usize {
    if done < MAX_BATCH_OBJECTS {
        return 1;
    }
    let mut bytes = 0;
    let fitting = next.iter().take(MAX_BATCH_OBJECTS).take_while(|object| {
        bytes += object.stored().len();
        bytes <= MAX_BATCH_BYTES
    });
    fitting.count().max(1)
}

/// Kubernetes reads a negative grace period as one second.
fn valid_grace(seconds: i64) -> i64 {
    if seconds < 0 { 1 } else { seconds }
}

fn uid_of(object: &Tree) -> String {
    object
        .text(object.root(), &["metadata", "uid"])
        .into_owned()
}
