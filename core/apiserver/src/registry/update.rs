//! The verbs `update` and `patch`.
//!
//! Sources: `k8s.io/apiserver/pkg/endpoints/handlers/update.go` and
//! `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.

use super::{
    Call, Reply, check_patch, decode,
    metadata::{metadata, set_revision, text},
    patch,
    pipeline::{Plan, Written},
    repairable::Fault,
};
use crate::{
    offload,
    request::{check_patch_options, check_write_options},
    storage::{Claims, Committed, Encoded, Object},
};
use bytes::Bytes;
use http::header;
use luthier_object::{
    kinds::Kind,
    limits::Attempts,
    status::{Result, Status},
    tree::Tree,
};

/// A change to an object. It is applied again whenever a concurrent write wins the
/// compare-and-swap. A closure that edits the object is one.
pub(crate) trait Change: Send + Sync {
    /// Returns the desired object. `old` is `None` if the object is missing and may be created.
    fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree>;

    /// Returns the object for mutating admission, if that can repair what `apply` has rejected.
    fn repairable(&self, _: &Call, _old: Option<&Tree>, _: &Status) -> Option<(Tree, Fault)> {
        None
    }

    /// Returns whether a missing object is created.
    fn creates(&self) -> bool {
        false
    }
}

impl<F: Fn(&mut Tree) -> Result<()> + Send + Sync> Change for F {
    fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let mut new = old.ok_or_else(|| call.not_found(call.name()))?.clone();
        self(&mut new)?;
        Ok(new)
    }
}

/// The change of a PUT: a whole replacement object.
pub(crate) struct Given {
    new: Tree,
    creates: bool,
}

impl Given {
    pub(crate) fn new(new: Tree, creates: bool) -> Self {
        Self { new, creates }
    }
}

impl Change for Given {
    fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        call.match_uid(&self.new, old)?;
        Ok(self.new.clone())
    }

    fn creates(&self) -> bool {
        self.creates
    }
}

struct Patch {
    body: Bytes,
    creates: bool,
}

impl Patch {
    /// Sets the defaults of a patched object, and checks that it is the one in the request's path.
    fn complete(call: &Call, old: Option<&Tree>, mut new: Tree) -> Result<Tree> {
        call.resource.default_changes(old, &mut new);
        if old.is_none() {
            let at = metadata(&mut new);
            let uid = text(&new, at, "uid");
            if !uid.is_empty() {
                let why = format!(
                    "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
                );
                return Err(call.conflict(call.name(), why));
            }
        }
        call.match_namespace(&mut new)?;
        call.match_name(&mut new)?;
        Ok(new)
    }
}

impl Change for Patch {
    fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let new = patch(&call.cx, &call.request, &call.kind, old, &self.body)?;
        Self::complete(call, old, new)
    }

    fn repairable(
        &self,
        call: &Call,
        old: Option<&Tree>,
        rejection: &Status,
    ) -> Option<(Tree, Fault)> {
        if call.kind.custom {
            let (new, fault) = Fault::null(call, old, &self.body, rejection)?;
            return Some((Self::complete(call, old, new).ok()?, fault));
        }
        Fault::overflow(call, &call.kind, &self.body, rejection, |body| {
            Self { body, ..*self }.apply(call, old)
        })
    }

    fn creates(&self) -> bool {
        self.creates
    }
}

impl Call {
    pub(super) async fn put(&self, body: Bytes) -> Result<Reply> {
        check_write_options(&self.request.query, "UpdateOptions")?;
        let mut new = decode(&self.request, &self.kind, body)?;
        self.resource.set_defaults(&mut new);
        self.match_namespace(&mut new)?;
        self.match_name(&mut new)?;
        let creates = self.kind.behaviour.create_on_update && self.subresource().is_empty();
        let written = self.write(&Given::new(new, creates)).await;
        written.map(Written::into_reply)
    }

    pub(super) async fn patch(&self, body: Bytes) -> Result<Reply> {
        self.check_patch_request(&self.kind)?;
        let creates = self.request.is_apply() && self.subresource().is_empty();
        let unconverted = if self.patches_only_metadata(&body) {
            Box::pin(self.without_conversion(self.name())).await?
        } else {
            None
        };
        let call = unconverted.as_ref().unwrap_or(self);
        let written = call.write(&Patch { body, creates }).await;
        written.map(Written::into_reply)
    }

    pub(super) fn check_patch_request(&self, kind: &Kind) -> Result<()> {
        check_patch(
            kind,
            self.request.header(header::CONTENT_TYPE).unwrap_or(""),
        )?;
        check_patch_options(&self.request.query, self.request.is_apply())
    }

    /// Updates the object in the request's path through all stages, and returns it as stored.
    pub(crate) async fn update(&self, change: &dyn Change) -> Result<Tree> {
        self.write(change).await.map(Written::into_tree)
    }

    async fn write(&self, change: &dyn Change) -> Result<Written> {
        let name = self.name();
        let mut old = self.cached(name);
        let mut is_newest = false;
        let mut attempts = Attempts::default();
        loop {
            attempts.count()?;
            let revision = old.as_deref().map_or(0, Object::revision);
            let planned = self.plan_change(change, old.as_deref()).await;
            if !is_newest && matches!(planned, Err(_) | Ok((_, Plan::Keep))) {
                // No transaction follows that would notice a stale cache.
                (old, is_newest) = (self.newest(name).await?, true);
                if old.as_deref().map_or(0, Object::revision) != revision {
                    continue;
                }
            }
            let (tree, plan) = planned?;
            let code = if old.is_some() { 200 } else { 201 };
            let (encoded, claims) = match plan {
                Plan::Keep => {
                    return Ok(Written {
                        code,
                        tree,
                        stored: old,
                    });
                }
                _ if self.request.dry_run() => {
                    return Ok(Written {
                        code,
                        tree: self.as_read_back(tree).await?,
                        stored: None,
                    });
                }
                Plan::Put(encoded, claims) => (Some(encoded), claims),
                Plan::Remove(claims) => (None, claims),
            };
            match self.commit(name, revision, encoded, &claims).await? {
                Committed::Done(_, stored) => return Ok(Written { code, tree, stored }),
                Committed::Otherwise(found) => (old, is_newest) = (found, true),
                Committed::Taken => {}
            }
        }
    }

    async fn plan_change(
        &self,
        change: &dyn Change,
        stored: Option<&Object>,
    ) -> Result<(Tree, Plan)> {
        let old = match stored {
            Some(stored) => Some(self.tree(stored).await?),
            None if change.creates() => None,
            None => {
                if self.kind.behaviour.create_on_update {
                    // For these kinds, a UID that matches no object is a conflict in a subresource too.
                    change.apply(self, None)?;
                }
                return Err(self.not_found(self.name()));
            }
        };
        let (mut new, fault) = offload::attempt(|| self.desired(change, old.as_ref())).await?;
        self.mutate(&mut new, old.as_ref()).await?;
        if stored.is_none() {
            // Kubernetes too checks this right only after mutating admission: `withAuthorization`
            // in `k8s.io/apiserver/pkg/endpoints/handlers/update.go`.
            self.require_verb("create").await?;
        }
        if let Some(fault) = fault {
            offload::attempt(|| fault.check(self, &new, old.as_ref())).await?;
        }

        if let Some(stored) = stored {
            self.match_revision(&mut new, stored.revision())?;
        } else {
            self.match_namespace(&mut new)?;
            self.match_name(&mut new)?;
            let at = metadata(&mut new);
            new.remove(at, "resourceVersion");
        }
        let plan = self.plan(&mut new, stored.zip(old.as_ref())).await?;
        Ok((new, plan))
    }

    fn desired(&self, change: &dyn Change, old: Option<&Tree>) -> Result<(Tree, Option<Fault>)> {
        match change.apply(self, old) {
            Ok(new) => Ok((new, None)),
            Err(rejection) => {
                let (new, fault) = change.repairable(self, old, &rejection).ok_or(rejection)?;
                Ok((new, Some(fault)))
            }
        }
    }

    /// Fails with 409 if `new` has a UID that is not the old object's.
    pub(super) fn match_uid(&self, new: &Tree, old: Option<&Tree>) -> Result<()> {
        let wanted = new.text(new.root(), &["metadata", "uid"]);
        let uid = old
            .map(|old| old.text(old.root(), &["metadata", "uid"]))
            .unwrap_or_default();
        if wanted.is_empty() || wanted == uid {
            return Ok(());
        }
        let why = format!(
            "StorageError: invalid object, Code: 4, Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}"
        );
        Err(self.conflict(self.name(), why))
    }

    /// Changes the object in the request's path as the effect of an admitted action: without
    /// admission, validation or field ownership.
    pub(crate) async fn modify(
        &self,
        change: &(dyn Fn(&mut Tree) -> Result<()> + Send + Sync),
    ) -> Result<Tree> {
        let name = self.name();
        let mut found = self.cached(name);
        let mut is_newest = false;
        let mut attempts = Attempts::default();
        loop {
            attempts.count()?;
            let revision = found.as_deref().map_or(0, Object::revision);
            let modified = self.modified(found.as_deref(), change).await;
            if !is_newest && !matches!(modified, Ok((_, Some(_)))) {
                // No transaction follows that would notice a stale cache.
                (found, is_newest) = (self.newest(name).await?, true);
                if found.as_deref().map_or(0, Object::revision) != revision {
                    continue;
                }
            }
            let (mut tree, encoded) = modified?;
            if encoded.is_none() {
                return Ok(tree);
            }
            match self
                .commit(name, revision, encoded, &Claims::default())
                .await?
            {
                Committed::Done(revision, _) => {
                    set_revision(&mut tree, revision);
                    return Ok(tree);
                }
                Committed::Otherwise(newer) => (found, is_newest) = (newer, true),
                Committed::Taken => {}
            }
        }
    }

    /// Returns the changed object, and its encoding if it is to be stored.
    async fn modified(
        &self,
        stored: Option<&Object>,
        change: &(dyn Fn(&mut Tree) -> Result<()> + Send + Sync),
    ) -> Result<(Tree, Option<Encoded>)> {
        let stored = stored.ok_or_else(|| self.not_found(self.name()))?;
        let old = self.tree(stored).await?;
        let mut tree = old.clone();
        change(&mut tree)?;
        self.resource.normalize_changes(Some(&old), &mut tree)?;
        if self.request.dry_run() || tree.equal(tree.root(), &old, old.root()) {
            return Ok((tree, None));
        }
        let encoded = self.encode(self.name(), &tree).await?;
        Ok((tree, Some(encoded)))
    }
}
