//! The stages of every create and update, in order.
//!
//! 1. [`Call::mutate`]: the field mask, managedFields, mutating admission.
//! 2. [`Call::plan`]: the fields that the server owns, validation, the limits of size, validating
//!    admission.
//! 3. [`Call::commit`]: one transaction of the store.
//!
//! The verbs differ only in how they obtain the desired object, and in what they repeat when the
//! transaction fails. Each stage that follows a wait begins with a call of [`offload`].
//!
//! Sources: `k8s.io/apiserver/pkg/registry/rest/create.go` and
//! `k8s.io/apiserver/pkg/registry/rest/update.go`.

use super::{
    Call, Reply, admission,
    metadata::{
        deduplicate_owners, has_finalizers, inherit, is_terminating, is_unchanged, metadata,
        number, set_revision, text, wipe,
    },
    own_fields,
};
use crate::{
    extend::{Outcome, Review, Subresource},
    key_order::sort_content,
    offload,
    request::Operation,
    storage::{Claims, Commit, Committed, Encoded, Object, fill_required_times, key_of},
};
use http::HeaderName;
use luthier_object::{
    limits::{self, MAX_NAME_BYTES},
    schema,
    status::{FieldError, Result, Status},
    tree::Tree,
};
use std::sync::Arc;

/// The header that fences a leader's write to its term: `NAMESPACE/LEASE;HOLDER;TRANSITIONS`.
static LEADER: HeaderName = HeaderName::from_static("luthier-leader");

/// The effect that an accepted write has on the store.
pub(super) enum Plan {
    Put(Encoded, Claims),
    /// The object is terminating, and its last finalizer was removed.
    Remove(Claims),
    /// Nothing changed.
    Keep,
}

/// The result of a create or an update.
pub(super) struct Written {
    pub(super) code: u16,
    /// The object in the requested version, with the resourceVersion from before the write.
    pub(super) tree: Tree,
    /// `None` after a dry run or a removal.
    pub(super) stored: Option<Arc<Object>>,
}

impl Written {
    pub(super) fn into_reply(self) -> Reply {
        match self.stored {
            Some(stored) => Reply::Stored(self.code, stored),
            None => Reply::Outcome(Outcome::Object(self.code, self.tree)),
        }
    }

    pub(super) fn into_tree(mut self) -> Tree {
        if let Some(stored) = self.stored {
            set_revision(&mut self.tree, stored.revision());
        }
        self.tree
    }
}

impl Call {
    /// Runs the stages up to mutating admission on a decoded and defaulted object.
    pub(super) async fn mutate(&self, new: &mut Tree, old: Option<&Tree>) -> Result<()> {
        self.take_ownership(new, old)?;
        self.admit_mutations(new, old).await
    }

    /// Applies the field mask, and updates managedFields.
    pub(super) fn take_ownership(&self, new: &mut Tree, old: Option<&Tree>) -> Result<()> {
        let name = name_of(old.unwrap_or(new));
        let review = self.review_of(&name, old);
        match old {
            Some(_) => self
                .cx
                .admission
                .iter()
                .try_for_each(|plugin| plugin.check_unmasked(&review, new))?,
            None => wipe(new),
        }
        // A patch comes to own the duplicates that it adds.
        let is_patch = self.request.info.verb == "patch";
        if !is_patch {
            deduplicate_owners(&self.request, new);
        }
        let part = self.resource.subresource(self.subresource());
        if matches!(part, Some(Subresource::Part(mask, _)) if mask.owns_dropped) {
            own_fields(&self.cx, &review, new);
            self.mask(new, old);
        } else {
            self.mask(new, old);
            own_fields(&self.cx, &review, new);
        }
        if is_patch {
            deduplicate_owners(&self.request, new);
        }
        Ok(())
    }

    /// Runs mutating admission, which cannot change what the request cannot.
    pub(super) async fn admit_mutations(&self, new: &mut Tree, old: Option<&Tree>) -> Result<()> {
        let name = name_of(old.unwrap_or(new));
        let review = self.review_of(&name, old);
        admission::mutate(&self.cx, &review, Some(new)).await?;
        offload::stage().await;
        deduplicate_owners(&self.request, new);
        self.match_namespace(new)?;
        self.mask(new, old);
        Ok(())
    }

    /// Completes, validates and admits an object that has its name. `old` is the current object, as
    /// it is stored and in the requested version.
    pub(super) async fn plan(&self, new: &mut Tree, old: Option<(&Object, &Tree)>) -> Result<Plan> {
        let (stored, old) = old.unzip();
        let name = name_of(old.unwrap_or(new));
        let review = self.review_of(&name, old);
        offload::stage().await;
        let mut claims = self.prepare(&review, new)?;
        let verdict = offload::attempt(|| self.validate(&review, new)).await;
        offload::check_cel_budget().and(verdict)?;
        fill_required_times(&self.resource.collection, new);

        // Encoding comes before validating admission, which charges quotas.
        let plan = match stored.zip(old) {
            Some((_, old)) if self.is_finalized(new, old)? => {
                claims = Claims::default();
                self.strategy()?.release(&self.cx, old, &mut claims);
                Plan::Remove(claims)
            }
            Some((stored, old)) if is_unchanged(new, old) => {
                new.clone_from(old);
                // Clients write an object back unchanged to migrate it to the storage version.
                if self.is_migrated(stored) {
                    Plan::Keep
                } else {
                    self.plan_put(&name, new, Some(stored), claims).await?
                }
            }
            _ => self.plan_put(&name, new, stored, claims).await?,
        };
        admission::admit(&self.cx, &review, Some(new)).await?;
        Ok(plan)
    }

    /// Stores `new`, or removes the object for `None`, if its revision is `expected`. 0 requires
    /// that it does not exist.
    pub(super) async fn commit(
        &self,
        name: &str,
        expected: u64,
        new: Option<Encoded>,
        claims: &Claims,
    ) -> Result<Committed> {
        let commit = Commit {
            resource: &self.resource.collection,
            key: &key_of(self.namespace(), name),
            expected,
            new,
            claims,
            fence: self.request.header(&LEADER),
            ttl: self.resource.ttl,
        };
        self.cx.storage.commit(commit).await
    }

    /// Encodes an object of the requested version for the store. No limits apply, so that every
    /// stored object can be marked for deletion.
    pub(super) async fn encode(&self, name: &str, tree: &Tree) -> Result<Encoded> {
        let resource = &self.resource;
        let key = key_of(self.namespace(), name);
        let encoded = if resource.is_storage_version() {
            Encoded::new(&resource.collection, &key, tree)
        } else {
            let mut stored = [tree.clone()];
            resource
                .convert(&self.cx, &resource.stored, &mut stored)
                .await?;
            if resource.stored.custom {
                schema::fill(
                    &resource.stored.schema,
                    resource.stored.root,
                    &mut stored[0],
                );
                sort_content(&mut stored[0]);
            }
            Encoded::new(&resource.collection, &key, &stored[0])
        };
        encoded.ok_or_else(|| Status::internal("the object has no metadata"))
    }

    /// Returns the object of a dry run without what a custom kind's storage version would lose.
    pub(super) async fn as_read_back(&self, mut tree: Tree) -> Result<Tree> {
        let resource = &self.resource;
        let trees = std::slice::from_mut(&mut tree);
        if self.kind.custom && !resource.is_storage_version() {
            resource.convert(&self.cx, &resource.stored, trees).await?;
            resource.convert_stored(&self.cx, trees).await?;
        }
        Ok(tree)
    }

    pub(super) fn review_of<'a>(&'a self, name: &'a str, old: Option<&'a Tree>) -> Review<'a> {
        self.review(
            old.map_or(Operation::Create, |_| Operation::Update),
            name,
            old,
        )
    }

    /// Undoes the changes that this request cannot make.
    pub(super) fn mask(&self, new: &mut Tree, old: Option<&Tree>) {
        match (old, self.resource.subresource(self.subresource())) {
            (Some(old), Some(Subresource::Part(mask, _))) => mask.apply(new, old),
            (Some(old), _) => self.resource.mask.apply(new, old),
            (None, _) if self.resource.clears_status => {
                new.remove(new.root(), "status");
            }
            (None, _) => {}
        }
    }

    /// Sets the fields that the server owns, and returns the object's allocations.
    fn prepare(&self, review: &Review<'_>, new: &mut Tree) -> Result<Claims> {
        let at = metadata(new);
        if let Some(old) = review.old {
            inherit(new, old);
        } else {
            wipe(new);
            new.set(at, "uid", &self.cx.uid());
            new.set(at, "creationTimestamp", &self.cx.time());
            if self.kind.behaviour.generation {
                new.set(at, "generation", 1);
            }
        }
        let mut claims = Claims::default();
        self.resource
            .strategy(review.subresource)?
            .prepare(&self.cx, review, new, &mut claims)?;
        self.resource.normalize_changes(review.old, new)?;
        if let Some(old) = review.old
            && review.subresource != "status"
            && self.strategy()?.is_new_generation(&self.kind, new, old)
        {
            let at = metadata(new);
            new.set(
                at,
                "generation",
                number(old, "generation").saturating_add(1),
            );
        }
        Ok(claims)
    }

    fn validate(&self, review: &Review<'_>, new: &Tree) -> Result<()> {
        super::scale::check_replicas(self, new)?;
        let mut errors = self.new_faults(review, new);
        let mut name = review.name;
        if errors.is_empty() && review.old.is_none() && name.len() > MAX_NAME_BYTES {
            errors.push(FieldError::too_long("metadata.name", MAX_NAME_BYTES));
            name = "";
        }
        if !errors.is_empty() {
            return Err(Status::invalid(
                &self.resource.stored.group,
                &self.kind.kind,
                name,
                errors,
            ));
        }
        Ok(())
    }

    async fn plan_put(
        &self,
        name: &str,
        new: &Tree,
        old: Option<&Object>,
        claims: Claims,
    ) -> Result<Plan> {
        let (encoded, old) = (
            self.encode(name, new).await?,
            old.map(|old| &old.stored()[..]),
        );
        if old == Some(encoded.text()) {
            return Ok(Plan::Keep);
        }
        if self.resource.is_storage_version() {
            limits::check_encoded(new, encoded.text(), old)?;
        } else {
            limits::check_stored(encoded.text(), old)?;
        }
        Ok(Plan::Put(encoded, claims))
    }

    /// Returns whether a terminating object has nothing left to wait for.
    fn is_finalized(&self, new: &Tree, old: &Tree) -> Result<bool> {
        Ok(is_terminating(old)
            && !has_finalizers(new)
            && number(old, "deletionGracePeriodSeconds") == 0
            && !self.strategy()?.is_held(new))
    }
}

fn name_of(object: &Tree) -> String {
    let metadata = object.path(&["metadata"]);
    metadata.map_or_else(String::new, |at| text(object, at, "name"))
}
