//! The garbage collector's writes. Each is conditional on the version that the decision was based
//! on.

use super::{
    GarbageCollector,
    decision::has_finalizer,
    kinds::{Object, has_same_gc_fields},
};
use crate::{
    discovery::ServedKind,
    error::{Error, Result},
    writer::patch_params,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{
    Api,
    api::{DeleteParams, DynamicObject, Patch, Preconditions, PropagationPolicy},
};
use luthier_kube::{ApiError, ObjectKey};
use serde_json::{Value, json};

/// The maximum number of retries with a newer version after a conflict.
const MAX_CONFLICT_RETRIES: usize = 4;

impl GarbageCollector {
    pub(super) fn api(&self, served: &ServedKind, key: &ObjectKey) -> Api<DynamicObject> {
        let client = self.writer.client().clone();
        if served.namespaced {
            Api::namespaced_with(client, &key.namespace, &served.resource)
        } else {
            Api::all_with(client, &served.resource)
        }
    }

    /// Deletes an object, unless it has changed in a way that could change the decision.
    pub(super) async fn delete(&self, object: &Object, policy: PropagationPolicy) -> Result<()> {
        let key = object.key();
        let api = self.api(&object.served, &key);
        tracing::debug!(
            kind = %object.served.name(),
            object = ?key,
            ?policy,
            reason = "its owners are gone or wait for it",
            "deleting"
        );

        let mut version = object.meta().resource_version.clone();
        for _ in 0..=MAX_CONFLICT_RETRIES {
            let params = DeleteParams {
                propagation_policy: Some(policy.clone()),
                preconditions: Some(Preconditions {
                    uid: object.meta().uid.clone(),
                    resource_version: version,
                }),
                ..Default::default()
            };
            match api.delete(&key.name, &params).await {
                Err(e) if e.is_conflict() => {}
                Err(e) if !e.is_not_found() => return Err(Error::api("delete", &key, e)),
                _ => return Ok(()),
            }
            let fresh = self.get_live(object).await?;
            let Some(fresh) = fresh.filter(|fresh| has_same_gc_fields(fresh, object.meta())) else {
                return Ok(());
            };
            version = fresh.resource_version;
        }
        Err(Error::conflict("delete", &key))
    }

    /// Replaces an object's owner references, unless they have changed since the decision.
    pub(super) async fn retain_owners(
        &self,
        object: &Object,
        owners: &[OwnerReference],
    ) -> Result<()> {
        let change = |meta: &ObjectMeta| {
            let unchanged = meta.owner_references == object.meta().owner_references;
            unchanged.then(|| json!({ "ownerReferences": owners }))
        };
        self.patch(object, "some of its owners are gone", change)
            .await
    }

    pub(super) async fn remove_owner(&self, object: &Object, uid: &str) -> Result<()> {
        let change = |meta: &ObjectMeta| {
            let all = meta.owner_references.as_ref()?;
            let left: Vec<_> = all.iter().filter(|r| r.uid != uid).collect();
            (left.len() < all.len()).then(|| json!({ "ownerReferences": left }))
        };
        self.patch(object, "its owner orphans it", change).await
    }

    pub(super) async fn remove_finalizer(&self, object: &Object, name: &str) -> Result<()> {
        let change = |meta: &ObjectMeta| {
            let all = meta.finalizers.iter().flatten();
            let left: Vec<_> = all.filter(|f| *f != name).collect();
            has_finalizer(meta, name).then(|| json!({ "finalizers": left }))
        };
        self.patch(object, "its dependents are deleted or orphaned", change)
            .await
    }

    /// Merges the result of `change` into an object's metadata. If it is `None`, nothing is
    /// written.
    async fn patch(
        &self,
        object: &Object,
        reason: &str,
        change: impl Fn(&ObjectMeta) -> Option<Value>,
    ) -> Result<()> {
        let key = object.key();
        let api = self.api(&object.served, &key);
        let params = patch_params();
        let mut meta = object.meta().clone();
        for _ in 0..=MAX_CONFLICT_RETRIES {
            let Some(mut fields) = change(&meta) else {
                return Ok(());
            };
            tracing::debug!(
                kind = %object.served.name(),
                object = ?key,
                reason,
                fields = ?field_names(&fields),
                "updating"
            );
            fields["uid"] = json!(meta.uid);
            fields["resourceVersion"] = json!(meta.resource_version);
            let patch = Patch::Merge(json!({ "metadata": fields }));
            let error = match api.patch_metadata(&key.name, &params, &patch).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            // If the object was replaced, the server reports an invalid change of the UID (422).
            if !matches!(error.status(), Some(404 | 409 | 422)) {
                return Err(Error::api("update", &key, error));
            }
            match self.get_live(object).await? {
                Some(fresh) if fresh.resource_version == meta.resource_version => {
                    return Err(Error::api("update", &key, error));
                }
                Some(fresh) => meta = fresh,
                None => return Ok(()),
            }
        }
        Err(Error::conflict("update", &key))
    }

    /// Returns the current metadata of an object, unless it was deleted or replaced.
    async fn get_live(&self, object: &Object) -> Result<Option<ObjectMeta>> {
        let key = object.key();
        let api = self.api(&object.served, &key);
        let fresh = api.get_metadata_opt(&key.name).await;
        let fresh = fresh.map_err(|e| Error::api("read", &key, e))?;
        Ok(fresh
            .map(|o| o.metadata)
            .filter(|m| m.uid == object.meta().uid))
    }
}

/// Returns the keys of a patch. Its values stay out of the log.
fn field_names(fields: &Value) -> Vec<&String> {
    Vec::from_iter(fields.as_object().into_iter().flat_map(|map| map.keys()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_is_logged_without_its_values() {
        let fields = json!({ "finalizers": ["example.com/private"] });
        assert_eq!(field_names(&fields), ["finalizers"]);
    }
}
