//! The apply of a status, unless it would land on another object or over another writer's change.
//!
//! The apply carries the version that its author saw. A UID is not enough: kube-apiserver ignores
//! it in the status of a custom object. After a conflict, the apply is repeated if the object is
//! the same one, and nobody else has written its status.

use super::{Writer, repeats::Part};
use crate::{
    ApiError, key_of,
    kind::{KnownKind, required_types},
    requests::{Stored, decode, is_conflict_of_object},
    target::{Reply, Target},
    version_of,
};
use kube::{
    Error,
    core::{ObjectMeta, TypeMeta},
};
use luthier_env::lock;
use luthier_macros::compiled_once;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Mutex, atomic::Ordering::Relaxed},
};

/// Maximum number of applies for one call. The last conflict is returned.
const MAX_ATTEMPTS: u32 = 5;
/// Beyond this number, a second status from one read of an object may meet a conflict.
const MAX_REMEMBERED_STATUSES: usize = 10_000;

/// By UID, a version that a caller saw, and a later one whose status differs from it only by this
/// writer's applies. A caller may so write several statuses from one read.
#[derive(Default)]
pub(super) struct OwnStatuses(Mutex<BTreeMap<Option<String>, (String, String)>>);

impl OwnStatuses {
    fn latest(&self, uid: &Option<String>, seen: &str) -> String {
        match lock(&self.0).get(uid) {
            Some((read, written)) if read == seen => written.clone(),
            _ => seen.to_owned(),
        }
    }

    fn remember(&self, stored: &Stored, seen: String) {
        let mut all = lock(&self.0);
        if all.len() == MAX_REMEMBERED_STATUSES && !all.contains_key(&stored.uid) {
            all.clear(); // each serves only until its caller reads the object again
        }
        let written = stored.resource_version.clone().unwrap_or_default();
        all.insert(stored.uid.clone(), (seen, written));
    }
}

impl Writer {
    /// Sets the status of `object` through its `status` subresource, and returns the object as
    /// stored. `status` is the kind's status type or JSON.
    ///
    /// # Guarantees
    /// The status carries the version of `object`, or that of the caller's own later status. If the
    /// object has changed since, the status is sent again only if it is still the same object, and
    /// no other field manager has written its status. Otherwise the call fails with a conflict, and
    /// a [`Controller`](crate::Controller) calls its function again.
    ///
    /// # Assumptions
    /// `object` was read from a cache or the API. One without a version is not compared. If it is
    /// from a cache, or another manager shares a field of `status`, the comparison needs the verb
    /// `list`, and otherwise fails.
    ///
    /// # Errors
    /// Fails also if the object is gone, its kind has no status subresource, or a request fails.
    pub async fn apply_status<K>(&self, object: &K, status: impl Serialize) -> Result<K, Error>
    where
        K: KnownKind + DeserializeOwned,
    {
        let status = serde_json::to_value(status).map_err(Error::SerdeError)?;
        let meta = object.meta();
        let TypeMeta { api_version, kind } = required_types(object)?;
        let mut patch = json!({ "apiVersion": api_version, "kind": kind, "status": status });
        patch["metadata"]["name"] = json!(meta.name);
        if let Some(uid) = &meta.uid {
            patch["metadata"]["uid"] = json!(uid);
        }

        let target = self.target(object).await?;
        let apply = self.repeatable(&target, Part::Status, &patch);
        if let Some(unchanged) = apply
            .as_ref()
            .and_then(|it| it.skip_status(meta, &self.ownership))
        {
            return Ok(unchanged);
        }

        tracing::debug!(kind = &*kind, object = ?key_of(object), "applying the status");
        let (reply, seen_version) = self.send_status(&target, meta, patch).await?;
        let (object, stored) = reply.decode();
        apply.inspect(|it| it.remember(&stored));
        if let Some(version) = seen_version {
            self.own_statuses(&stored.uid).remember(&stored, version);
        }

        let object: K = object?;
        if let Some(reconcile) = &self.reconcile
            && stored.uid == reconcile.uid
        {
            reconcile
                .status_version
                .fetch_max(version_of(&object), Relaxed);
        }
        Ok(object)
    }

    fn own_statuses(&self, uid: &Option<String>) -> &OwnStatuses {
        match &self.reconcile {
            Some(reconcile) if reconcile.uid == *uid => &reconcile.own_statuses,
            _ => &self.own_statuses,
        }
    }

    /// Returns the reply, and the version on which the status rests, if there is one.
    #[compiled_once]
    async fn send_status(
        &self,
        target: &Target<'_>,
        seen: &ObjectMeta,
        mut patch: Value,
    ) -> Result<(Reply, Option<String>), Error> {
        let seen_version = match &seen.resource_version {
            Some(version) => version.clone(),
            None if seen.uid.is_none() => {
                return Ok((target.apply_status(self.manager(), &patch).await?, None));
            }
            None => version_in(&self.read_same(target, seen).await?).to_owned(),
        };
        let base = self
            .own_statuses(&seen.uid)
            .latest(&seen.uid, &seen_version);

        let mut version = base.clone();
        let mut attempt = 1;
        loop {
            patch["metadata"]["resourceVersion"] = version.as_str().into();
            let conflict = match target.apply_status(self.manager(), &patch).await {
                Ok(reply) => return Ok((reply, Some(seen_version))),
                Err(error) if is_conflict_of_object(&error) && attempt < MAX_ATTEMPTS => error,
                Err(error) => return Err(error),
            };

            let live = self.read_same(target, seen).await?;
            if version_in(&live) == version {
                return Err(conflict); // it has another cause
            }

            let is_own = |earlier: &Value| {
                has_only_own_changes(earlier, &live, &patch["status"], self.manager())
            };
            let may_repeat = match object_at(target, &base).await? {
                Some(earlier) => {
                    is_own(&earlier) || self.expected_status(earlier) == live["status"]
                }
                None => is_own(&json!({ "metadata": seen })),
            };
            if !may_repeat {
                let location = target.location();
                let message = format!(
                    "another writer may have changed the status of {location} since it was read; \
                     read it again, or pass the object that your last write returned"
                );
                return Err(self.outdated(location, &message));
            }
            version = version_in(&live).to_owned();
            attempt += 1;
        }
    }

    /// Returns the status that `object` would have after the later requests of this reconcile alone.
    ///
    /// Their responses are no substitute, since they include what others had written before.
    fn expected_status(&self, mut object: Value) -> Value {
        let reconcile = self.reconcile.as_ref();
        let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
        let version = version_in(&object).parse().unwrap_or(u64::MAX);
        let bodies = reconcile.map(|reconcile| reconcile.writes.statuses_since(uid, version));

        // A request whose effect is not reproduced here looks like the write of another.
        for body in bodies.into_iter().flatten() {
            if body.is_object() {
                json_patch::merge(&mut object, &body);
            } else if let Ok(patch) = serde_json::from_value::<json_patch::Patch>(body)
                && json_patch::patch(&mut object, &patch).is_err()
            {
                break;
            }
        }
        object["status"].clone()
    }

    /// Reads the object that `seen` is from. Fails if it is gone, also if another has its name.
    async fn read_same(&self, target: &Target<'_>, seen: &ObjectMeta) -> Result<Value, Error> {
        let dry_run = target.patch_nothing_in_status().await;
        let live = target.read_by(dry_run).await?;
        let fault = match live.as_deref().map(decode::<Value>).transpose()? {
            Some(live) if seen.uid.iter().all(|uid| live["metadata"]["uid"] == **uid) => {
                return Ok(live);
            }
            Some(_) => "replaced",
            None => "deleted",
        };
        let location = target.location();
        let message = format!("{location} has been {fault} since it was read");
        Err(self.outdated(location, &message))
    }
}

fn version_in(object: &Value) -> &str {
    super::text(&object["metadata"], "resourceVersion").unwrap_or_default()
}

/// Returns the object at `version`, or `None` if that is compacted or may not be read.
async fn object_at(target: &Target<'_>, version: &str) -> Result<Option<Value>, Error> {
    match target.find_at(version).await {
        Ok(object) => Ok((version_in(&object) == version).then_some(object)),
        Err(error) if matches!(error.status(), Some(400..500)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether `managedFields` prove that only `manager` has written the status between two
/// versions of an object. A cache omits them.
fn has_only_own_changes(earlier: &Value, live: &Value, wanted: &Value, manager: &str) -> bool {
    let Some((before, now)) =
        StatusEntries::of(earlier, manager).zip(StatusEntries::of(live, manager))
    else {
        return false;
    };

    // An entry's time is in whole seconds, and may hide a new value. So it must own nothing that
    // the apply sets. An empty set stands for a status that is atomic.
    let is_at_risk = |entry: &&Value| {
        let owned = status_fields(entry);
        let mut names = wanted
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| name);
        *owned == json!({}) || names.any(|name| owned.get(format!("f:{name}")).is_some())
    };
    // A manager that only removes a field gets no entry.
    let is_intact = |old: &&Value| {
        let mut own = now.own.iter();
        own.any(|new| includes(status_fields(new), status_fields(old)))
    };
    now.foreign == before.foreign
        && !now.foreign.iter().any(is_at_risk)
        && before.own.iter().all(is_intact)
}

/// The entries of an object's `managedFields` that have a share in its status.
struct StatusEntries<'a> {
    own: Vec<&'a Value>,
    foreign: Vec<&'a Value>,
}

impl<'a> StatusEntries<'a> {
    fn of(object: &'a Value, manager: &str) -> Option<Self> {
        let entries = object["metadata"]["managedFields"].as_array()?.iter();
        let entries = entries.filter(|entry| !status_fields(entry).is_null());
        let (own, foreign) = entries.partition(|entry| entry["manager"] == manager);
        Some(Self { own, foreign })
    }
}

fn status_fields(entry: &Value) -> &Value {
    &entry["fieldsV1"]["f:status"]
}

/// Returns whether a set of fields has each path of `subset`.
fn includes(set: &Value, subset: &Value) -> bool {
    let mut fields = subset.as_object().into_iter().flatten();
    fields.all(|(key, inner)| set.get(key).is_some_and(|found| includes(found, inner)))
}
