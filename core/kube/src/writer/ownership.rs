//! The apply of a child, unless another owner controls it.
//!
//! The server rejects a second controller only if another field manager has set the first. So the
//! owner is checked here, and the apply carries the version that was checked. An apply that creates
//! its object ignores that version.
//!
//! Source of the rule: `SetControllerReference` of controller-runtime.

use crate::{
    ApiError,
    error::ALREADY_OWNED,
    location::Location,
    requests::{Target, metadata_in},
    sources::group,
    watch::Watches,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{
    Error,
    core::{ObjectMeta, Status},
};
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde_json::Value;
use std::{collections::BTreeMap, sync::Mutex};

/// The revision of an empty store. No object has it, so an apply with it can only create.
const ABSENT_VERSION: &str = "1";
/// Maximum number of applies for one call. The last conflict is returned.
const MAX_ATTEMPTS: u32 = 5;
/// Beyond this number, a child that is in no cache costs two more requests.
const MAX_REMEMBERED_CHILDREN: usize = 10_000;

/// The known owners of children, which usually spare the read before an apply.
#[derive(Default)]
pub(super) struct Ownership {
    watches: Watches,
    applied: Mutex<BTreeMap<Location, Observed>>,
}

/// The controller of an object at one version.
#[derive(Clone)]
struct Observed {
    version: String,
    controller: Option<OwnerReference>,
}

impl Ownership {
    pub(super) fn new(watches: Watches) -> Self {
        Self {
            watches,
            applied: Mutex::default(),
        }
    }

    /// Applies `child`, which refers to `owner`, and returns it as stored.
    #[compiled_once]
    pub(super) async fn apply(
        &self,
        target: &Target<'_>,
        manager: &str,
        owner: &OwnerReference,
        mut child: Value,
    ) -> Result<String, Error> {
        let location = target.location();
        let required = super::text(&child["metadata"], "resourceVersion").map(str::to_owned);
        let mut observed = self.newest(&location);

        // A cache may omit the references, and a refusal must not rest on an old state.
        let is_proven = |observed: &Observed| {
            observed.controller.iter().any(|c| is_same_object(c, owner))
                && required.iter().all(|version| *version == observed.version)
        };
        if !observed.as_ref().map_or(required.is_none(), is_proven) {
            observed = read(target).await?;
        }

        let mut attempt = 1;
        loop {
            let controller = observed.as_ref().and_then(|o| o.controller.as_ref());
            if let Some(other) = controller.filter(|other| !is_same_object(other, owner)) {
                return Err(already_owned(&location, owner, other));
            }

            let version = required.as_deref().unwrap_or(version_in(&observed));
            child["metadata"]["resourceVersion"] = version.into();
            let may_retry = required.is_none() && attempt < MAX_ATTEMPTS;
            let conflict = match target.apply(manager, &child).await {
                Ok(stored) => {
                    self.remember(location, metadata_in(&stored)?.into());
                    return Ok(stored);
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

    fn newest(&self, location: &Location) -> Option<Observed> {
        let watches = self.watches.covering(location);
        let cached = watches
            .iter()
            .filter_map(|w| w.sink.metadata(&location.key));
        let applied = lock(&self.applied).get(location).cloned();
        let all = cached.map(Observed::from).chain(applied);
        all.max_by_key(|observed| observed.version.parse().unwrap_or(0_u64))
    }

    fn remember(&self, location: Location, observed: Observed) {
        let mut applied = lock(&self.applied);
        if applied.len() == MAX_REMEMBERED_CHILDREN && !applied.contains_key(&location) {
            applied.clear(); // many may have been deleted
        }
        applied.insert(location, observed);
    }
}

impl From<ObjectMeta> for Observed {
    fn from(metadata: ObjectMeta) -> Self {
        let mut owners = metadata.owner_references.into_iter().flatten();
        Self {
            version: metadata.resource_version.unwrap_or_default(),
            controller: owners.find(|owner| owner.controller == Some(true)),
        }
    }
}

fn version_in(observed: &Option<Observed>) -> &str {
    observed.as_ref().map_or(ABSENT_VERSION, |o| &o.version)
}

/// A conflict of versions names its object in `details`. No read would resolve another.
fn is_conflict_of_object(error: &Error) -> bool {
    error.is_conflict() && matches!(error, Error::Api(status) if status.details.is_some())
}

/// Reads the object with the right to `patch` it, since a role for applies need not allow `get`.
async fn read(target: &Target<'_>) -> Result<Option<Observed>, Error> {
    let text = match target.patch_nothing().await {
        Ok(text) => text,
        Err(error) if error.is_not_found() => return Ok(None),
        // Admission may reject the present state, which the apply is about to correct.
        Err(error) if matches!(error.status(), Some(400 | 403 | 422)) => {
            target.get().await.map_err(|_| error)?
        }
        Err(error) => return Err(error),
    };
    Ok(Some(metadata_in(&text)?.into()))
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
