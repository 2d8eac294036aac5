//! The state of the owner that a reference names.

use super::{
    GarbageCollector,
    decision::{Owner, is_deleting_dependents},
    kinds::{Kind, Object},
};
use crate::{
    error::{Error, Result},
    sync::lock,
    time::{api_time, now},
};
use k8s_openapi::{
    api::core::v1::{Event, EventSource, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use luthier_core::Ctx;
use luthier_kube::ObjectKey;
use std::{collections::BTreeSet, sync::Mutex, time::Duration};

/// The size of each of the two generations of [`AbsentOwners`].
const MAX_ABSENT_OWNERS: usize = 2048;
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

/// The owners most recently found absent, so that many dependents cost one request.
#[derive(Debug, Default)]
pub(super) struct AbsentOwners(Mutex<[BTreeSet<Coordinates>; 2]>);

impl AbsentOwners {
    pub(super) fn insert(&self, owner: Coordinates) {
        let [new, old] = &mut *lock(&self.0);
        if new.len() >= MAX_ABSENT_OWNERS {
            *old = std::mem::take(new);
        }
        new.insert(owner);
    }

    fn contains(&self, owner: &Coordinates) -> bool {
        lock(&self.0).iter().any(|set| set.contains(owner))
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
            self.report_namespace(cx, dependent, reference).await;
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
            self.report_namespace(cx, dependent, reference).await;
        }
        Ok(Owner::Gone)
    }

    /// Writes the event `OwnerRefInvalidNamespace`, once for each dependent.
    async fn report_namespace(&self, cx: &Ctx, dependent: &Object, reference: &OwnerReference) {
        let (meta, resource) = (dependent.meta(), &dependent.served.resource);
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let message = format!(
            "ownerRef [{}/{}, namespace: {namespace}, name: {}, uid: {}] does not exist in \
             namespace {namespace:?}",
            reference.api_version, reference.kind, reference.name, reference.uid
        );
        let at = Some(api_time(now(&cx.env)));
        let event = Event {
            metadata: ObjectMeta {
                name: Some(format!("owner-ref.{}", dependent.uid())),
                namespace: Some(meta.namespace.clone().unwrap_or_else(|| "default".into())),
                ..Default::default()
            },
            involved_object: ObjectReference {
                api_version: Some(resource.api_version.clone()),
                kind: Some(resource.kind.clone()),
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                ..Default::default()
            },
            type_: Some("Warning".into()),
            reason: Some("OwnerRefInvalidNamespace".into()),
            message: Some(message),
            source: Some(EventSource {
                component: Some("garbage-collector-controller".into()),
                host: None,
            }),
            first_timestamp: at.clone(),
            last_timestamp: at,
            count: Some(1),
            ..Default::default()
        };
        if let Err(error) = self.writer.create_returning_metadata(&event).await {
            tracing::debug!("cannot record the event: {}", error.full_message());
        }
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
