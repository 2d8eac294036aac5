//! The control plane's side of the provisioner: creates PersistentVolumes for claims, and deletes
//! them once they are released.

use super::{
    CONTROLLER_NAME, PROVISIONER,
    task::{self, Outcome, Task, Work},
    volume::{self, FINALIZER, is_deleted_with_claim, is_due, location, volume_name},
};
use crate::{
    error::{Error, Result},
    finalizers::release,
    source_index::SourceIndex,
    volumes::{SELECTED_NODE, class_of, volume_named_by},
    writer::{DeleteOptions, Writer},
};
use futures::StreamExt;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{Informers, ObjectKey, Objects, Recorder, version_of};
use luthier_macros::async_impl;
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Provisioner {
    claims_by_wanted_volume: SourceIndex<PersistentVolumeClaim>,
    volumes: Objects<PersistentVolume>,
    volumes_by_node: SourceIndex<PersistentVolume>,
    classes: Objects<StorageClass>,
    nodes: Objects<Node>,
    /// The nodes by the volumes for which they have a task.
    nodes_by_task: SourceIndex<Node>,
    writer: Writer,
    recorder: Recorder,
}

/// Returns the name of the volume that a claim would get, if it has none.
fn wanted_volume(claim: &PersistentVolumeClaim) -> Option<String> {
    let named = claim.spec.as_ref()?.volume_name.as_ref();
    let waits = named.is_none_or(String::is_empty) && claim.metadata.deletion_timestamp.is_none();
    waits.then(|| volume_name(claim))
}

#[async_impl]
impl ControlLoop for Provisioner {
    /// The name of a volume, which may not exist yet or any longer.
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        CONTROLLER_NAME
    }

    fn sources(&self, sources: &mut Sources<String>) {
        let claims = self.claims_by_wanted_volume.clone();
        let waiting = move || claims.values();
        let after_class = waiting.clone();
        sources
            .deltas(self.claims_by_wanted_volume.subscribe(), |c| {
                Vec::from_iter(wanted_volume(c))
            })
            .deltas(self.volumes_by_node.subscribe(), |v: &PersistentVolume| {
                Vec::from_iter(location(v).map(|_| v.name_any()))
            })
            .watch(&*self.classes, move |_| after_class())
            .deltas(self.nodes_by_task.subscribe(), task::volumes);
        // Claims and volumes may wait for a node to appear, to get its label, or to be deleted.
        let volumes = self.volumes_by_node.clone();
        sources.stream(self.nodes.subscribe().map(move |delta| {
            let node = match delta {
                Delta::Upsert { old, new }
                    if old.as_ref().is_none_or(|o| o.labels() != new.labels()) =>
                {
                    new
                }
                Delta::Delete(node) => node,
                _ => return vec![],
            };
            let on_node = volumes.get(&node.name_any());
            on_node
                .iter()
                .map(|v| v.name_any())
                .chain(waiting())
                .collect()
        }));
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next> {
        let busy = match self.volumes.get(&ObjectKey::new("", name)) {
            Some(volume) => self.reclaim(&volume).await?,
            None => self.provision(name).await?,
        };
        for node in self.nodes_by_task.get(name) {
            if let Some(task) = Task::of(&node, name)
                && busy != node.metadata.name
            {
                self.withdraw(&node, name, task).await?;
            }
        }
        Ok(Next::Done)
    }
}

impl Provisioner {
    pub(crate) fn new(informers: &Informers, writer: Writer, recorder: Recorder) -> Self {
        Self {
            claims_by_wanted_volume: SourceIndex::new(informers.all(), |claim| {
                Vec::from_iter(wanted_volume(claim))
            }),
            volumes: informers.all(),
            volumes_by_node: SourceIndex::new(informers.all(), |volume| {
                Vec::from_iter(location(volume).map(|(node, _)| node.to_owned()))
            }),
            classes: informers.all(),
            nodes: informers.all(),
            nodes_by_task: SourceIndex::new(informers.all(), task::volumes),
            writer,
            recorder,
        }
    }

    /// Takes the next step in provisioning a volume. Returns the node whose task is still needed.
    async fn provision(&self, name: &str) -> Result<Option<String>> {
        let mut claims = self.claims_by_wanted_volume.get(name).into_iter();
        let claim = claims.find(|claim| wanted_volume(claim).is_some_and(|v| v == name));
        let Some((claim, class)) = claim.and_then(|claim| self.with_class(claim)) else {
            return Ok(None);
        };
        let fail = |cause: &str| {
            let note = format!(
                "cannot provision a volume of class {}: {cause}",
                class.name_any()
            );
            self.recorder.warning(&*claim, "ProvisioningFailed", note);
        };
        if let Some(reason) = volume::unsupported_reason(&claim, &class) {
            fail(reason);
            return Ok(None);
        }
        let Some(selected) = claim.annotations().get(SELECTED_NODE) else {
            return Ok(None);
        };
        let Some(node) = self.nodes.get(&ObjectKey::new("", selected)) else {
            self.deselect(&claim, selected).await?;
            return Ok(None);
        };
        let work = Work::Create(volume::directory_name(&claim));
        match Task::of(&node, name).filter(|task| task.work == work) {
            None => {
                task::replace(&self.writer, &node, name, Some(Task::new(work))).await?;
                let note = format!("waiting for node {selected} to create the volume's directory");
                self.recorder.normal(&*claim, "Provisioning", note);
            }
            Some(Task { outcome, .. }) => match outcome {
                None => {}
                Some(Outcome::Failed(cause)) => fail(&format!("node {selected}: {cause}")),
                Some(Outcome::Done(path)) => match volume::volume(&claim, &class, &node, &path) {
                    Err(cause) => fail(&cause),
                    Ok(volume) => {
                        let created = self.create(&claim, &volume).await;
                        created.inspect_err(|error| fail(error.message()))?;
                    }
                },
            },
        }
        Ok(Some(selected.clone()))
    }

    fn with_class(
        &self,
        claim: Arc<PersistentVolumeClaim>,
    ) -> Option<(Arc<PersistentVolumeClaim>, Arc<StorageClass>)> {
        let class = self.classes.get(&ObjectKey::new("", class_of(&claim)))?;
        (class.provisioner == PROVISIONER).then_some((claim, class))
    }

    async fn create(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<()> {
        match self
            .writer
            .create(volume, "a claim's directory is ready")
            .await
        {
            Ok(created) => {
                let note = format!("Successfully provisioned volume {}", created.name_any());
                self.recorder.normal(claim, "ProvisioningSucceeded", note);
                self.volumes.observed(version_of(&created)).await;
                Ok(())
            }
            Err(error) if error.has_code(409) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Lets the scheduler choose again if the node that it selected no longer exists.
    async fn deselect(&self, claim: &PersistentVolumeClaim, node: &str) -> Result<()> {
        if self.writer.get::<Node>(None, node).await?.is_some() {
            return Ok(());
        }
        let deselect = |claim: &mut PersistentVolumeClaim| {
            claim.annotations_mut().remove(SELECTED_NODE).as_deref() == Some(node)
        };
        self.writer
            .update(claim, "the selected node cannot provision it", deselect)
            .await
            .map(drop)
    }

    /// Takes the next step in deleting a volume. Returns the node whose task is still needed.
    async fn reclaim(&self, volume: &PersistentVolume) -> Result<Option<String>> {
        let Some((node_name, path)) = location(volume) else {
            return Ok(None);
        };
        let name = volume.name_any();
        let terminating = volume.metadata.deletion_timestamp.is_some();
        if !is_due(volume) {
            if terminating && !is_deleted_with_claim(volume) {
                self.unblock(volume).await?;
            }
            return Ok(None);
        }
        let fail = |cause: &str| {
            let note = format!("cannot remove {path} on node {node_name}: {cause}");
            self.recorder.warning(volume, "VolumeFailedDelete", note);
        };
        let Some(node) = self.nodes.get(&ObjectKey::new("", node_name)) else {
            // The node may return with the data, so the volume stays until a user deletes it.
            if terminating && self.writer.get::<Node>(None, node_name).await?.is_none() {
                self.unblock(volume).await?;
            } else {
                fail("the node does not exist; delete the volume if it will not return");
            }
            return Ok(None);
        };
        let work = Work::Delete(path.into());
        match Task::of(&node, &name).filter(|task| task.work == work) {
            None if self.is_confirmed_due(volume).await? => {
                task::replace(&self.writer, &node, &name, Some(Task::new(work))).await?;
            }
            None => return Ok(None),
            Some(Task { outcome, .. }) => match outcome {
                None => {}
                Some(Outcome::Failed(cause)) => fail(&cause),
                Some(Outcome::Done(_)) if terminating => self.unblock(volume).await?,
                Some(Outcome::Done(_)) => {
                    self.writer
                        .delete(
                            volume,
                            DeleteOptions::because("it is released and its directory is removed"),
                        )
                        .await?;
                }
            },
        }
        Ok(Some(node_name.into()))
    }

    /// Confirms with the API server that the volume is released and that its claim is gone or bound
    /// to another volume.
    async fn is_confirmed_due(&self, volume: &PersistentVolume) -> Result<bool> {
        let Some(volume) = self.writer.get_live(volume).await?.filter(is_due) else {
            return Ok(false);
        };
        let volume_name = volume.name_any();
        let of = volume.spec.and_then(|s| s.claim_ref).unwrap_or_default();
        let name = of.name.unwrap_or_default();
        let claim: Option<PersistentVolumeClaim> =
            self.writer.get(of.namespace.as_deref(), &name).await?;
        Ok(claim.is_none_or(|claim| {
            claim.metadata.uid != of.uid
                || volume_named_by(&claim).is_some_and(|v| v != volume_name)
        }))
    }

    async fn unblock(&self, volume: &PersistentVolume) -> Result<()> {
        if volume.finalizers().iter().any(|f| f == FINALIZER) {
            release(&self.writer, volume, FINALIZER, |v| v.spec == volume.spec).await
        } else {
            Ok(())
        }
    }

    /// Removes a task that is no longer needed. A directory that got no volume is discarded first.
    async fn withdraw(&self, node: &Node, name: &str, task: Task) -> Result<()> {
        let next = match &task.work {
            Work::Discard(_) if task.outcome.is_none() => return Ok(()),
            Work::Discard(_) | Work::Delete(_) => None,
            Work::Create(directory) => {
                let volume: Option<PersistentVolume> = self.writer.get(None, name).await?;
                let owner = volume.as_ref().and_then(location).map(|(node, _)| node);
                let in_use = owner == node.metadata.name.as_deref();
                (!in_use).then(|| Task::new(Work::Discard(directory.clone())))
            }
        };
        task::replace(&self.writer, node, name, next).await
    }
}
