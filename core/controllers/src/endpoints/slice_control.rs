//! Access to the EndpointSlices that a controller manages.

use super::{MANAGED_BY, SERVICE, packing::SliceChanges};
use crate::{
    error::Result,
    expectations::Expectations,
    writer::{DeleteOptions, Writer},
};
use futures::{StreamExt, future::ready};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Resource, ResourceExt};
use luthier_core::{Delta, Next, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, version_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

type Names = BTreeMap<ObjectKey, BTreeSet<String>>;

/// A reader and writer of EndpointSlices whose reads reflect its own writes.
#[derive(Debug)]
pub(crate) struct SliceControl {
    slices: Objects<EndpointSlice>,
    writer: Writer,
    expectations: Arc<Expectations<ObjectKey>>,
    /// The names of each Service's slices, so that a reconcile does not scan the namespace. A name
    /// that no longer applies is removed when it is next read.
    names: Arc<Mutex<Names>>,
}

/// Returns the key of a slice's Service, if `manager` manages the slice.
fn service(slice: &EndpointSlice, manager: &str) -> Option<ObjectKey> {
    let labels = slice.metadata.labels.as_ref()?;
    let is_managed = labels.get(MANAGED_BY).is_some_and(|m| m == manager);
    let name = labels.get(SERVICE).filter(|_| is_managed)?;
    Some(ObjectKey::new(slice.namespace()?, name))
}

impl SliceControl {
    pub(crate) fn new(slices: Objects<EndpointSlice>, writer: Writer) -> Self {
        Self {
            slices,
            writer,
            expectations: Arc::new(Expectations::new()),
            names: Arc::default(),
        }
    }

    /// Enqueues a Service whenever one of its slices that `manager` manages changes, unless the
    /// change is this controller's latest write.
    pub(crate) fn source(&self, s: &mut Sources<ObjectKey>, manager: &'static str) {
        let expectations = self.expectations.clone();
        let is_own_write = move |delta: &Delta<EndpointSlice>| match delta {
            Delta::Upsert { new, .. } => service(new, manager)
                .is_some_and(|key| expectations.is_last_write(&key, version_of(&**new))),
            _ => false,
        };
        let changes = self.slices.subscribe();
        let foreign = changes.filter(move |delta| ready(!is_own_write(delta)));

        let names = self.names.clone();
        s.deltas(foreign.boxed(), move |slice| {
            let key = service(slice, manager);
            key.iter().for_each(|key| remember(&names, key, slice));
            key.into_iter().collect()
        });
    }

    /// Returns the slices that `manager` manages for a Service, except terminating ones.
    pub(crate) async fn of(&self, key: &ObjectKey, manager: &str) -> Vec<Arc<EndpointSlice>> {
        self.slices.observed(self.expectations.last(key).0).await;
        let mut all = vec![];
        let mut index = lock(&self.names);
        if let Some(names) = index.get_mut(key) {
            names.retain(|name| {
                let slice = self.slices.get(&ObjectKey::new(&key.namespace, name));
                let slice = slice.filter(|s| service(s, manager).as_ref() == Some(key));
                slice.map(|slice| all.push(slice)).is_some()
            });
            if names.is_empty() {
                index.remove(key);
            }
        }
        drop(index);
        all.retain(|s| s.metadata.deletion_timestamp.is_none());
        self.expectations
            .remove_deleted(key, &mut all, |s| s.metadata.uid.as_deref().unwrap_or(""));
        all
    }

    /// Deletes all slices of a Service that should have none.
    pub(crate) async fn clear(
        &self,
        key: &ObjectKey,
        slices: Vec<Arc<EndpointSlice>>,
    ) -> Result<Next> {
        if slices.is_empty() {
            self.expectations.forget(key);
        }
        self.delete(key, slices).await.map(|()| Next::Done)
    }

    pub(crate) async fn delete(
        &self,
        key: &ObjectKey,
        slices: Vec<Arc<EndpointSlice>>,
    ) -> Result<()> {
        for slice in slices {
            self.writer
                .delete(&*slice, DeleteOptions::because("no endpoint needs it"))
                .await?;
            self.expectations
                .deleted(key, slice.metadata.uid.as_deref().unwrap_or(""));
        }
        Ok(())
    }

    /// Writes the slices of `owner`. A terminating owner's slices are updated, but none is created,
    /// because the garbage collector would delete it at once.
    pub(crate) async fn write(
        &self,
        key: &ObjectKey,
        owner: &(impl Resource + Sync),
        changes: SliceChanges,
    ) -> Result<()> {
        let terminating = owner.meta().deletion_timestamp.is_some();
        for slice in changes.create.iter().filter(|_| !terminating) {
            match self
                .writer
                .create(slice, "no existing slice can hold the endpoints")
                .await
            {
                Ok(created) => {
                    remember(&self.names, key, &created);
                    self.expectations.record_write(key, version_of(&created));
                }
                Err(e) if e.is_namespace_terminating() => return Ok(()),
                Err(e) => return Err(e),
            }
        }
        for (old, new) in &changes.update {
            let version = old.metadata.resource_version.clone();
            let written = self.writer.update_returning_version(
                &**old,
                "its endpoints, ports or labels have changed",
                |s| {
                    let unchanged = s.metadata.resource_version == version;
                    s.endpoints.clone_from(&new.endpoints);
                    s.ports.clone_from(&new.ports);
                    s.metadata.labels.clone_from(&new.metadata.labels);
                    s.metadata.annotations.clone_from(&new.metadata.annotations);
                    unchanged
                },
            );
            self.expectations.record_write(key, written.await?);
        }
        self.delete(key, changes.delete).await
    }
}

fn remember(names: &Mutex<Names>, service: &ObjectKey, slice: &EndpointSlice) {
    let mut names = lock(names);
    let names = names.entry(service.clone()).or_default();
    names.insert(slice.name_any());
}
