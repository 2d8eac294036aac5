//! The owner of a child as the caller saw it, and the confirmation that it still is so.
//!
//! Source of the rule: `RecheckDeletionTimestamp` in `pkg/controller/controller_ref_manager.go` of
//! Kubernetes.

use super::{Reconcile, Writer, text};
use crate::{
    ApiError, ObjectKey,
    kind::{KnownKind, required_types},
    requests::metadata_in,
    target::Target,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{
    Error, ResourceExt,
    core::{DynamicObject, TypeMeta},
    discovery::ApiResource,
};
use serde_json::Value;

pub(super) struct Owner {
    pub(super) reference: OwnerReference,
    /// The namespace in which it is, if its kind has namespaces.
    pub(super) namespace: Option<String>,
    /// Whether the child of another controller is refused.
    pub(super) is_exclusive: bool,
    /// `None` if the caller has given only a reference.
    was_terminating: Option<bool>,
    /// `None` if only discovery knows it.
    resource: Option<ApiResource>,
}

impl Owner {
    pub(super) fn of<K: KnownKind>(owner: &K) -> Result<Self, Error> {
        let types = required_types(owner)?;
        let reference = OwnerReference {
            api_version: types.api_version,
            kind: types.kind,
            name: owner.meta().name.clone().unwrap_or_default(),
            uid: owner.uid().unwrap_or_default(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        };
        Ok(Self {
            reference,
            namespace: owner.namespace(),
            is_exclusive: true,
            was_terminating: Some(owner.meta().deletion_timestamp.is_some()),
            resource: K::fixed(),
        })
    }

    /// Returns the owners that a child's `metadata` refers to, among which is `controller`.
    pub(super) fn all_in(
        metadata: &Value,
        controller: Option<Self>,
        reconcile: Option<&Reconcile>,
    ) -> Vec<Self> {
        let mut owners = Vec::from_iter(controller);
        for reference in metadata["ownerReferences"].as_array().into_iter().flatten() {
            // The server rejects a malformed reference, and names its fault.
            let parts = ["apiVersion", "kind", "name", "uid"];
            if parts.iter().all(|part| text(reference, part).is_some())
                && let Ok(reference) = serde_json::from_value::<OwnerReference>(reference.clone())
                && owners
                    .iter()
                    .all(|other| other.reference.uid != reference.uid)
            {
                let reconciled = reconcile.filter(|r| r.uid.as_ref() == Some(&reference.uid));
                owners.push(Self {
                    namespace: text(metadata, "namespace").map(str::to_owned),
                    is_exclusive: false,
                    was_terminating: reconciled.map(|r| r.is_terminating),
                    resource: None,
                    reference,
                });
            }
        }
        owners
    }

    pub(super) fn key(&self) -> ObjectKey {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        ObjectKey::new(namespace, &self.reference.name)
    }

    /// Returns whether the owner is terminating. Fails with a conflict if it has been deleted or
    /// replaced since the caller read it.
    pub(super) async fn confirm(&self, writer: &Writer) -> Result<bool, Error> {
        let unconfirmed = |cause: &str| {
            let (kind, key) = (&self.reference.kind, self.key());
            tracing::warn!(kind, %key, "a child's owner is not confirmed: {cause}");
            self.was_terminating == Some(true)
        };
        // The garbage collector does not follow such a reference either.
        let Some(target) = self.target(writer).await? else {
            return Ok(unconfirmed(
                "the API serves no such kind in the child's scope",
            ));
        };

        // The role of a cache allows `list`, and that of a plain client usually `get`.
        let live = match target.find().await {
            Err(error) if error.status() == Some(403) => {
                let text = target.get().await;
                text.and_then(|text| metadata_in(&text).map(Some))
            }
            found => found,
        };
        let fault = match live {
            Ok(Some(live)) if live.uid.as_ref() != Some(&self.reference.uid) => "replaced",
            Ok(Some(live)) if live.deletion_timestamp.is_none() => return Ok(false),
            Ok(Some(_)) if self.was_terminating != Some(false) => return Ok(true),
            Ok(_) => "deleted",
            Err(error) if error.is_not_found() => "deleted",
            Err(error) if error.status() == Some(403) => {
                return Ok(unconfirmed("allow `list` on it"));
            }
            Err(error) => return Err(error),
        };
        let location = target.location();
        let message = format!("the owner, {location}, has been {fault} since it was read");
        Err(writer.outdated(location, &message))
    }

    /// Returns `None` if the kind is not served, or needs a namespace that the child lacks.
    async fn target<'a>(&self, writer: &'a Writer) -> Result<Option<Target<'a>>, Error> {
        let client = &writer.client;
        let namespace = self.namespace.as_deref();
        let target = |resource: &ApiResource, namespace: Option<&str>| {
            Target::new::<DynamicObject>(client, resource, namespace, &self.reference.name)
        };
        if let Some(resource) = &self.resource {
            return Ok(Some(target(resource, namespace)));
        }

        let types = TypeMeta {
            api_version: self.reference.api_version.clone(),
            kind: self.reference.kind.clone(),
        };
        match writer.discovery.find(client, &types).await {
            Ok(served) if served.has_cluster_scope => Ok(Some(target(&served.resource, None))),
            Ok(served) => Ok(namespace.map(|name| target(&served.resource, Some(name)))),
            Err(Error::Discovery(_)) => Ok(None),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }
}
