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
    key::hash_of,
    location::Location,
    requests::{ABSENT_VERSION, Stored, is_conflict_of_object},
    sink::Cached,
    sources::group,
    sweep::SweptMap,
    target::{Reply, Target},
    watch::Watches,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Error, core::Status};
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Maximum number of applies for one call. The last conflict is returned.
const MAX_ATTEMPTS: u32 = 5;
/// Beyond this number, a child that is in no cache costs two more requests.
const MAX_UNCACHED_CHILDREN: usize = 10_000;
/// Beyond this number, the creation of a child costs one more request.
const MAX_REMEMBERED_NAMES: usize = 100_000;

/// The known owners of children, which usually spare the read before an apply.
#[derive(Default)]
pub(super) struct Ownership {
    watches: Watches,
    /// The results of the applies that no cache is known to show.
    applied: Mutex<SweptMap<Location, Observed>>,
    /// The hash of each child's location. A collision only costs a request.
    names: Mutex<BTreeSet<u64>>,
    /// Whether `names` has been cleared, so that any child may have been applied before.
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

    /// Applies `child`, which refers to `owners`, and returns it as stored. The caller must
    /// [`remember`](Self::remember) that.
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
        let mut observed = self.newest(location);
        let has_existed = observed.is_some()
            || self.has_forgotten.load(Relaxed)
            || lock(&self.names).contains(&hash_of(location));

        // A cache may omit the references, and a refusal must not rest on an old state.
        let is_proven = |observed: &Observed| owners.iter().all(|owner| observed.names(owner));
        let is_refused = observed.iter().any(|seen| seen.rival(owners).is_some());
        if required.is_some() || is_refused || !observed.iter().all(is_proven) {
            observed = read(target).await?;
        }

        let mut attempt = 1;
        loop {
            if let Some((owner, other)) = observed.as_ref().and_then(|seen| seen.rival(owners)) {
                return Err(already_owned(location, owner, other));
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
                Ok(reply) => return Ok(reply),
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

    /// Returns each cache's copy of an object if all hold it whole and in the same version, and
    /// otherwise none. A cache that is behind need not be the one that wakes the controller.
    pub(super) fn agreeing_copies(&self, location: &Location) -> Vec<Arc<dyn Cached>> {
        let watches = self.watches.covering(location);
        let whole = watches.iter().filter(|watch| !watch.omits_fields);
        let copies = Vec::from_iter(whole.filter_map(|watch| watch.sink.object(&location.key)));

        let versions = BTreeSet::from_iter(copies.iter().map(|it| &it.metadata().resource_version));
        let agree =
            copies.len() == watches.len() && versions.len() == 1 && !versions.contains(&None);
        if agree { copies } else { vec![] }
    }

    /// Returns the newest known state of a child, or `None` if it is unknown or gone.
    fn newest(&self, location: &Location) -> Option<Observed> {
        let watches = self.watches.covering(location);
        let cached = watches.iter().filter_map(|w| w.sink.object(&location.key));
        let cached = Vec::from_iter(cached.map(|it| Observed::from(Stored::from(it.metadata()))));

        // A cache of the whole collection that has passed the last apply also shows a deletion.
        let is_deleted = |applied: &Observed| {
            let mut whole = watches.iter().filter(|w| !w.collection.is_filtered());
            cached.is_empty() && whole.any(|watch| watch.version() > applied.revision())
        };
        let applied = lock(&self.applied).entries.get(location).cloned();
        let applied = applied.filter(|applied| !is_deleted(applied));
        cached
            .into_iter()
            .chain(applied)
            .max_by_key(Observed::revision)
    }

    pub(super) fn remember(&self, location: &Location, stored: Stored) {
        let mut names = lock(&self.names);
        if names.len() == MAX_REMEMBERED_NAMES {
            self.has_forgotten.store(true, Relaxed);
            names.clear(); // many may have been deleted
        }
        names.insert(hash_of(location));

        let mut applied = lock(&self.applied);
        applied.sweep(|location, observed| self.is_cached(location, observed));
        if applied.entries.len() == MAX_UNCACHED_CHILDREN && !applied.entries.contains_key(location)
        {
            applied.entries.clear();
        }
        applied.entries.insert(location.clone(), stored.into());
    }

    /// Returns whether a cache has the owners of a child as they were `observed`, or later.
    fn is_cached(&self, location: &Location, observed: &Observed) -> bool {
        self.watches.covering(location).iter().any(|watch| {
            let is_whole = !watch.collection.is_filtered() && !watch.omits_fields;
            is_whole && watch.version() >= observed.revision()
        })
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

impl From<Stored> for Observed {
    fn from(stored: Stored) -> Self {
        Self {
            uid: stored.uid,
            version: stored.resource_version.unwrap_or_default(),
            owners: stored.owner_references.unwrap_or_default(),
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
    text.map(|text| Ok(Observed::from(Stored::of(&text)?)))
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
