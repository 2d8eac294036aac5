//! The EndpointSlices that a loop keeps for Services.

use super::{MANAGED_BY, SERVICE, packing::Packing};
use crate::{
    error::Result,
    own_writes::OwnWrites,
    writer::{Delete, Writer},
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{Resource, ResourceExt};
use luthier_core::{Next, Sources};
use luthier_kube::{ObjectKey, Objects, version_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

type Names = BTreeMap<ObjectKey, BTreeSet<String>>;

/// Reads and writes them, and reads its own writes.
#[derive(Debug)]
pub(crate) struct Slices {
    slices: Objects<EndpointSlice>,
    writer: Writer,
    own: OwnWrites<ObjectKey>,
    /// The names of each Service's slices, so that a reconcile does not scan the namespace. A name
    /// that no longer applies is removed when it is next read.
    names: Arc<Mutex<Names>>,
}

/// The Service of a slice, if `manager` keeps it.
fn service(slice: &EndpointSlice, manager: &str) -> Option<ObjectKey> {
    let labels = slice.metadata.labels.as_ref()?;
    let mine = labels.get(MANAGED_BY).is_some_and(|m| m == manager);
    let name = labels.get(SERVICE).filter(|_| mine)?;
    Some(ObjectKey::new(slice.namespace()?, name))
}

impl Slices {
    pub(crate) fn new(slices: Objects<EndpointSlice>, writer: Writer) -> Self {
        Self {
            slices,
            writer,
            own: OwnWrites::new(),
            names: Arc::default(),
        }
    }

    /// A change of a slice that `manager` keeps concerns its Service.
    pub(crate) fn source(&self, s: &mut Sources<ObjectKey>, manager: &'static str) {
        let names = self.names.clone();
        s.watch(&*self.slices, move |slice| {
            let key = service(slice, manager);
            key.iter().for_each(|key| remember(&names, key, slice));
            key.into_iter().collect()
        });
    }

    /// The slices that `manager` keeps for a Service, except those that are being deleted.
    pub(crate) async fn of(&self, key: &ObjectKey, manager: &str) -> Vec<Arc<EndpointSlice>> {
        self.slices.observed(self.own.last(key).0).await;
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
        self.own
            .without_deleted(key, &mut all, |s| s.metadata.uid.as_deref().unwrap_or(""));
        all
    }

    /// Deletes all the slices of a Service that is to have none.
    pub(crate) async fn clear(
        &self,
        key: &ObjectKey,
        slices: Vec<Arc<EndpointSlice>>,
    ) -> Result<Next> {
        if slices.is_empty() {
            self.own.forget(key);
        }
        self.delete(key, slices).await.map(|()| Next::Done)
    }

    pub(crate) async fn delete(
        &self,
        key: &ObjectKey,
        slices: Vec<Arc<EndpointSlice>>,
    ) -> Result<()> {
        for slice in slices {
            self.writer.delete(&*slice, Delete::default()).await?;
            self.own
                .deleted(key, slice.metadata.uid.as_deref().unwrap_or(""));
        }
        Ok(())
    }

    /// Writes the slices of `owner`. One that is being deleted keeps its slices up to date but gets
    /// no new ones, which the garbage collector would delete at once.
    pub(crate) async fn write(
        &self,
        key: &ObjectKey,
        owner: &(impl Resource + Sync),
        packing: Packing,
    ) -> Result<()> {
        let terminating = owner.meta().deletion_timestamp.is_some();
        for slice in packing.create.iter().filter(|_| !terminating) {
            match self.writer.create(slice).await {
                Ok(made) => {
                    remember(&self.names, key, &made);
                    self.own.wrote(key, version_of(&made));
                }
                Err(e) if e.is_namespace_ending() => return Ok(()),
                Err(e) => return Err(e),
            }
        }
        for (old, new) in &packing.update {
            let version = old.metadata.resource_version.clone();
            let written = self.writer.amend(&**old, |s| {
                let known = s.metadata.resource_version == version;
                s.endpoints.clone_from(&new.endpoints);
                s.ports.clone_from(&new.ports);
                s.metadata.labels.clone_from(&new.metadata.labels);
                s.metadata.annotations.clone_from(&new.metadata.annotations);
                known
            });
            self.own.wrote(key, version_of(&written.await?));
        }
        self.delete(key, packing.delete).await
    }
}

fn remember(names: &Mutex<Names>, service: &ObjectKey, slice: &EndpointSlice) {
    let mut names = lock(names);
    let names = names.entry(service.clone()).or_default();
    names.insert(slice.name_any());
}

fn lock(names: &Mutex<Names>) -> MutexGuard<'_, Names> {
    names.lock().unwrap_or_else(PoisonError::into_inner)
}
