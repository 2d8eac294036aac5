//! The state of the owner that a reference names.
//!
//! Source: `isDangling` in `pkg/controller/garbagecollector/garbagecollector.go`.

use super::{
    GarbageCollector,
    decision::{Owner, is_deleting_dependents},
    kinds::{Kind, Object},
};
use crate::error::{Error, Result};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::core::PartialObjectMeta;
use luthier_core::Ctx;
use luthier_env::lock;
use luthier_kube::ObjectKey;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::sync::OnceCell;

/// The maximum wait for a new cache to sync. After it, owners are read individually from the API.
const MAX_CACHE_WAIT: Duration = Duration::from_secs(5);

/// Everything that a lookup of an owner depends on. An owner that is absent at one set of
/// coordinates may exist at another with the same UID, for example in another namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Coordinates {
    uid: String,
    api_version: String,
    kind: String,
    name: String,
    dependent_namespace: Option<String>,
}

impl Coordinates {
    pub(super) fn of(dependent: &ObjectMeta, reference: &OwnerReference) -> Self {
        Self {
            uid: reference.uid.clone(),
            api_version: reference.api_version.clone(),
            kind: reference.kind.clone(),
            name: reference.name.clone(),
            dependent_namespace: dependent.namespace.clone(),
        }
    }
}

/// The reads of owners that are in progress. Dependents that ask at the same time share one.
#[derive(Debug, Default)]
pub(super) struct Lookups(Mutex<BTreeMap<Coordinates, Weak<OnceCell<Lookup>>>>);

/// The state of an owner at the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookup {
    Found,
    WaitingForDependents,
    Absent,
    /// The server does not serve this version, so the owner may still exist.
    Unserved,
}

impl Lookups {
    /// Returns the result of the read that is in progress, or a cell for a new one.
    fn join(&self, coordinates: &Coordinates) -> Arc<OnceCell<Lookup>> {
        let mut all = lock(&self.0);
        // At most one for each worker is left.
        all.retain(|_, cell| cell.upgrade().is_some_and(|cell| !cell.initialized()));
        if let Some(cell) = all.get(coordinates).and_then(Weak::upgrade) {
            return cell;
        }
        let cell = Arc::default();
        all.insert(coordinates.clone(), Arc::downgrade(&cell));
        cell
    }
}

impl GarbageCollector {
    /// Looks up an owner. The cache is trusted only if it shows an existing owner, because the
    /// event that corrects it enqueues the dependent again.
    pub(super) async fn owner(
        &self,
        cx: &Ctx,
        dependent: &Object,
        reference: &OwnerReference,
    ) -> Result<Owner> {
        let coordinates = Coordinates::of(dependent.meta(), reference);
        let seen_deleted = self.kinds.deleted.contains(&coordinates);
        let if_unserved = if seen_deleted {
            Owner::Gone
        } else {
            Owner::Unknown
        };
        let Some(kind) = self.kinds.resolve(reference) else {
            return Ok(if_unserved);
        };
        let Some(key) = kind.locate(dependent.meta(), &reference.name) else {
            self.report_namespace(dependent, reference);
            return Ok(Owner::Unknown);
        };
        let cache_timeout = (kind.watched_since + MAX_CACHE_WAIT) - cx.env.now();
        if let Some(objects) = kind.objects.as_ref().filter(|_| !cache_timeout.is_zero()) {
            // After the timeout, the owner is read from the API server instead.
            let _ = cx.env.timeout(cache_timeout, objects.ready()).await;
        }
        let cached = kind.get(&key, &reference.uid);
        if cached
            .as_ref()
            .is_some_and(|owner| !is_deleting_dependents(owner.metadata()))
        {
            return Ok(Owner::Exists);
        }
        if !self.absent.contains(&coordinates) {
            match self.look_up(&kind, &key, &coordinates).await? {
                Lookup::Found if cached.is_none() && kind.is_synced() => {
                    return Ok(Owner::ExistsUncached);
                }
                Lookup::Found => return Ok(Owner::Exists),
                Lookup::WaitingForDependents => return Ok(Owner::WaitingForDependents),
                Lookup::Unserved => return Ok(if_unserved),
                Lookup::Absent => self.absent.insert(coordinates),
            }
        }
        if !seen_deleted && is_in_other_namespace(&kind, &key, &reference.uid) {
            self.report_namespace(dependent, reference);
        }
        Ok(Owner::Gone)
    }

    /// Reads an owner from the API server, or waits for a read that is in progress.
    async fn look_up(&self, kind: &Kind, key: &ObjectKey, at: &Coordinates) -> Result<Lookup> {
        let cell = self.lookups.join(at);
        let mut is_own = false;
        let read = cell.get_or_try_init(|| {
            is_own = true;
            self.read_owner(kind, key, &at.uid)
        });
        let found = *read.await?;

        // Another's read may be older than the event that enqueued this dependent. If it were the
        // reason to keep the dependent, no further event would correct that.
        if is_own || matches!(found, Lookup::Absent | Lookup::WaitingForDependents) {
            return Ok(found);
        }
        self.read_owner(kind, key, &at.uid).await
    }

    async fn read_owner(&self, kind: &Kind, key: &ObjectKey, uid: &str) -> Result<Lookup> {
        match self.api(&kind.served, key).get_metadata(&key.name).await {
            Ok(owner) if owner.metadata.uid.as_deref() != Some(uid) => Ok(Lookup::Absent),
            Ok(owner) if is_deleting_dependents(&owner.metadata) => {
                Ok(Lookup::WaitingForDependents)
            }
            Ok(_) => Ok(Lookup::Found),
            Err(kube::Error::Api(status)) if status.code == 404 => {
                // A 404 that does not name the object refers to the path.
                if status.details.is_some_and(|d| d.name == key.name) {
                    Ok(Lookup::Absent)
                } else {
                    Ok(Lookup::Unserved)
                }
            }
            Err(e) => Err(Error::api("read the owner", key, e)),
        }
    }

    /// Records the event `OwnerRefInvalidNamespace`, once for each dependent.
    fn report_namespace(&self, dependent: &Object, reference: &OwnerReference) {
        let uid = dependent.uid().to_owned();
        if self.reported.contains(&uid) {
            return;
        }
        self.reported.insert(uid);
        let namespace = dependent.key().namespace;
        let message = format!(
            "ownerRef [{}/{}, namespace: {namespace}, name: {}, uid: {}] does not exist in \
             namespace {namespace:?}",
            reference.api_version, reference.kind, reference.name, reference.uid
        );
        let object: PartialObjectMeta = PartialObjectMeta {
            types: None,
            metadata: dependent.meta().clone(),
            _phantom: std::marker::PhantomData,
        };
        let kind = &dependent.served.resource;
        self.recorder
            .about_kind(&object, kind, "", true, "OwnerRefInvalidNamespace", message);
    }
}

fn is_in_other_namespace(kind: &Kind, expected: &ObjectKey, uid: &str) -> bool {
    let caches = kind.objects.iter();
    let mut objects = caches.flat_map(|objects| objects.by_index("luthier/uid", uid));
    kind.served.namespaced
        && objects.any(|o| o.metadata().namespace.as_ref() != Some(&expected.namespace))
}
