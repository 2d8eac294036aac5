//! The state of the owner that a reference names.

use super::{
    GarbageCollector,
    decision::{Owner, is_deleting_dependents},
    kinds::{Kind, Object},
};
use crate::error::{Error, Result};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use luthier_core::Ctx;
use luthier_kube::ObjectKey;
use std::time::Duration;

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
        let if_unserved = match seen_deleted {
            true => Owner::Gone,
            false => Owner::Unknown,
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
            .is_some_and(|owner| !is_deleting_dependents(&owner.metadata))
        {
            return Ok(Owner::Exists);
        }
        if !self.absent.contains(&coordinates) {
            match self.api(&kind.served, &key).get_metadata(&key.name).await {
                Ok(owner) if owner.metadata.uid.as_ref() != Some(&reference.uid) => {}
                Ok(owner) if is_deleting_dependents(&owner.metadata) => {
                    return Ok(Owner::WaitingForDependents);
                }
                Ok(_) if cached.is_none() && kind.is_synced() => return Ok(Owner::ExistsUncached),
                Ok(_) => return Ok(Owner::Exists),
                // A 404 that does not name the object refers to the path: the server does not serve
                // this version, so the owner may still exist.
                Err(kube::Error::Api(status)) if status.code == 404 => {
                    if status.details.is_none_or(|d| d.name != key.name) {
                        return Ok(if_unserved);
                    }
                }
                Err(e) => return Err(Error::api("read the owner", &key, e)),
            }
            self.absent.insert(coordinates);
        }
        if !seen_deleted && is_in_other_namespace(&kind, &key, &reference.uid) {
            self.report_namespace(dependent, reference);
        }
        Ok(Owner::Gone)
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
        let (object, kind) = (&*dependent.object, &dependent.served.resource);
        self.recorder
            .about_kind(object, kind, "", true, "OwnerRefInvalidNamespace", message);
    }
}

fn is_in_other_namespace(kind: &Kind, expected: &ObjectKey, uid: &str) -> bool {
    let mut objects = kind.objects.iter().flat_map(|objects| objects.list());
    kind.served.namespaced
        && objects.any(|o| {
            o.metadata.uid.as_deref() == Some(uid)
                && o.metadata.namespace.as_ref() != Some(&expected.namespace)
        })
}
