//! The apply of a child, unless another owner controls it, or its own has gone.
//!
//! The server rejects a second controller only if another field manager has set the first. So the
//! owner is checked here, and the apply carries the version that was checked. An apply that creates
//! its object ignores that version, but fails if it has a UID.
//!
//! Source of the rule: `SetControllerReference` of controller-runtime.

use super::{Writer, owner::Owner, text};
use crate::{
    error::ALREADY_OWNED,
    location::Location,
    requests::{ABSENT_VERSION, Stored, is_conflict_of_object},
    sources::group,
    target::{Reply, Target},
    watch::{Watch, Watches},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{
    Error,
    core::{ObjectMeta, Status},
};
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Maximum number of applies for one call. The last conflict is returned.
const MAX_ATTEMPTS: u32 = 5;
/// Beyond this number, a child that is in no cache costs two more requests.
const MAX_REMEMBERED_CHILDREN: usize = 10_000;

/// The known owners of children, which usually spare the read before an apply.
#[derive(Default)]
pub(super) struct Ownership {
    watches: Watches,
    applied: Mutex<BTreeMap<Location, Observed>>,
    /// Whether `applied` has been cleared, so that any child may have been applied before.
    has_forgotten: AtomicBool,
}

/// The owners of an object at one version.
#[derive(Clone)]
struct Observed {
    uid: Option<String>,
    version: String,
    owners: Vec<OwnerReference>,
}

impl Ownership {
    pub(super) fn new(watches: Watches) -> Self {
        Self {
            watches,
            ..Self::default()
        }
    }

    /// Applies `child`, which refers to `owners`, and returns it as stored.
    #[compiled_once]
    pub(super) async fn apply(
        &self,
        writer: &Writer,
        target: &Target<'_>,
        owners: &[Owner],
        child: Value,
    ) -> Result<Reply, Error> {
        let location = target.location();
        let required = text(&child["metadata"], "resourceVersion");
        let mut observed = self.newest(&location);
        let has_existed = observed.is_some()
            || self.has_forgotten.load(Relaxed)
            || lock(&self.applied).contains_key(&location);

        // A cache may omit the references, and a refusal must not rest on an old state.
        let is_proven = |observed: &Observed| owners.iter().all(|owner| observed.names(owner));
        let is_refused = observed.iter().any(|seen| seen.rival(owners).is_some());
        if required.is_some() || is_refused || !observed.iter().all(is_proven) {
            observed = read(target).await?;
        }

        let mut attempt = 1;
        loop {
            if let Some((owner, other)) = observed.as_ref().and_then(|seen| seen.rival(owners)) {
                return Err(already_owned(&location, owner, other));
            }
            let version = required.unwrap_or(version_in(&observed));
            let mut patch = patch_for(child.clone(), version, observed.as_ref());

            // This follows the read of the child, so it sees a deletion that has orphaned it.
            for owner in owners {
                let uid = &owner.reference.uid;
                let needs_confirmation = match &observed {
                    Some(seen) => seen.owners.iter().all(|other| other.uid != *uid),
                    None => has_existed,
                };
                let is_terminating = needs_confirmation && owner.confirm(writer).await?;
                if is_terminating && observed.iter().any(|seen| !seen.names(owner)) {
                    remove_reference(&mut patch, uid); // it would get the orphan deleted
                }
            }

            let may_retry = required.is_none() && attempt < MAX_ATTEMPTS;
            let conflict = match target.apply(writer.manager(), &patch).await {
                Ok(reply) => {
                    self.remember(location, Observed::from(&reply.stored));
                    return Ok(reply);
                }
                Err(error) if is_conflict_of_object(&error) && may_retry => error,
                Err(error) => return Err(error),
            };

            let current = read(target).await?;
            if version_in(&current) == version {
                return Err(conflict); // it has another cause
            }
            observed = current;
            attempt += 1;
        }
    }

    /// Returns the caches of an object's collection if each holds it whole and in the same version,
    /// and otherwise none. A cache that is behind need not be the one that wakes the controller.
    pub(super) fn agreeing_caches(&self, location: &Location) -> Vec<Arc<Watch>> {
        let watches = self.watches.covering(location);
        let versions = BTreeSet::from_iter(watches.iter().map(|watch| {
            let metadata = watch.sink.metadata(&location.key);
            metadata.filter(|_| !watch.omits_fields)?.resource_version
        }));
        let agree = versions.len() == 1 && !versions.contains(&None);
        if agree { watches } else { vec![] }
    }

    /// Returns the newest known state of a child, or `None` if it is unknown or gone.
    fn newest(&self, location: &Location) -> Option<Observed> {
        let watches = self.watches.covering(location);
        let cached = watches
            .iter()
            .filter_map(|w| w.sink.metadata(&location.key));
        let cached = Vec::from_iter(cached.map(Observed::from));

        // A cache of the whole collection that has passed the last apply also shows a deletion.
        let is_deleted = |applied: &Observed| {
            let mut whole = watches.iter().filter(|w| !w.collection.is_filtered());
            cached.is_empty() && whole.any(|watch| watch.version() > applied.revision())
        };
        let applied = lock(&self.applied).get(location).cloned();
        let applied = applied.filter(|applied| !is_deleted(applied));
        cached
            .into_iter()
            .chain(applied)
            .max_by_key(Observed::revision)
    }

    fn remember(&self, location: Location, observed: Observed) {
        let mut applied = lock(&self.applied);
        if applied.len() == MAX_REMEMBERED_CHILDREN && !applied.contains_key(&location) {
            applied.clear(); // many may have been deleted
            self.has_forgotten.store(true, Relaxed);
        }
        applied.insert(location, observed);
    }
}

impl Observed {
    fn revision(&self) -> u64 {
        self.version.parse().unwrap_or(0)
    }

    /// Returns whether the object refers to `owner`, or to its predecessor.
    fn names(&self, owner: &Owner) -> bool {
        let mut references = self.owners.iter();
        references.any(|other| is_same_object(other, &owner.reference))
    }

    /// Returns the exclusive one of `owners` and the object's controller, if they differ.
    fn rival<'a>(
        &'a self,
        owners: &'a [Owner],
    ) -> Option<(&'a OwnerReference, &'a OwnerReference)> {
        let owner = &owners.iter().find(|owner| owner.is_exclusive)?.reference;
        let controller = self
            .owners
            .iter()
            .find(|other| other.controller == Some(true))?;
        (!is_same_object(controller, owner)).then_some((owner, controller))
    }
}

impl From<ObjectMeta> for Observed {
    fn from(metadata: ObjectMeta) -> Self {
        Self {
            uid: metadata.uid,
            version: metadata.resource_version.unwrap_or_default(),
            owners: metadata.owner_references.unwrap_or_default(),
        }
    }
}

impl From<&Stored> for Observed {
    fn from(stored: &Stored) -> Self {
        Self {
            uid: stored.uid.clone(),
            version: stored.resource_version.clone().unwrap_or_default(),
            owners: stored.owner_references.clone().unwrap_or_default(),
        }
    }
}

fn version_in(observed: &Option<Observed>) -> &str {
    observed.as_ref().map_or(ABSENT_VERSION, |o| &o.version)
}

/// Returns `child` as an apply that succeeds only on the `observed` state.
fn patch_for(mut child: Value, version: &str, observed: Option<&Observed>) -> Value {
    let metadata = &mut child["metadata"];
    metadata["resourceVersion"] = version.into();
    if let Some(uid) = observed.and_then(|observed| observed.uid.as_deref())
        && metadata["uid"].is_null()
    {
        metadata["uid"] = uid.into();
    }
    child
}

fn remove_reference(child: &mut Value, uid: &str) {
    if let Some(references) = child["metadata"]["ownerReferences"].as_array_mut() {
        references.retain(|reference| reference["uid"] != uid);
    }
}

async fn read(target: &Target<'_>) -> Result<Option<Observed>, Error> {
    let text = target.read_by(target.patch_nothing().await).await?;
    text.map(|text| Ok(Observed::from(&Stored::of(&text)?)))
        .transpose()
}

/// Ignores the UID, so that an owner which was created again gets its predecessor's children.
fn is_same_object(a: &OwnerReference, b: &OwnerReference) -> bool {
    a.name == b.name && a.kind == b.kind && group(&a.api_version) == group(&b.api_version)
}

fn already_owned(child: &Location, owner: &OwnerReference, other: &OwnerReference) -> Error {
    let message = format!(
        "the {} {} cannot own {child}: it is already owned by the {} {}",
        owner.kind, owner.name, other.kind, other.name
    );
    // The server rejects a second controller with the same code.
    let status = Status::failure(&message, ALREADY_OWNED).with_code(422);
    Error::Api(Box::new(status))
}
