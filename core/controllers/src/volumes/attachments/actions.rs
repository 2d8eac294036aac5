//! The writes of the attach/detach controller. Each follows a fresh read of what it depends on.

use super::{
    AttachDetachController, VolumeId,
    plan::{self, Placement, Step},
    users,
};
use crate::{
    error::{Error, ErrorKind, Result},
    live,
    volumes::claim_key_of,
    writer::DeleteOptions,
};
use k8s_openapi::api::{
    core::v1::{AttachedVolume, Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec},
};
use kube::api::ObjectMeta;
use luthier_core::Ctx;
use luthier_kube::TrimmedPod;
use std::sync::Arc;

impl AttachDetachController {
    /// Reads the node and the attachment from the API server, plans again, and takes that step.
    /// Returns the step that was taken, or the wait that took its place.
    pub(super) async fn confirm_and_act(
        &self,
        cx: &Ctx,
        id: &VolumeId,
        placement: &mut Placement,
        plan: impl Fn(&Placement) -> Step + Send + Sync,
    ) -> Result<Step> {
        let name = id.attachment_name(&placement.node_name);
        placement.attachment = self.writer.get(None, &name).await?.map(Arc::new);
        if placement.attachment.is_some() {
            self.holders.add(id, &placement.node_name);
        }
        let node = self.writer.get(None, &placement.node_name).await?;
        placement.node = node.map(Arc::new);

        let placement = &*placement;
        let step = plan(placement);
        match (step, &placement.node, &placement.attachment) {
            (Step::Attach, ..) => self.attach(cx, id, placement).await?,
            (Step::List, Some(node), _) => self.list(id, node).await?,
            (Step::Unlist, Some(node), _) => self.unlist(id, node, |_| true).await?,
            (Step::Detach(force), node, Some(attachment)) => {
                if self.is_needed_after_all(id, attachment).await? {
                    return Ok(Step::AwaitCaches);
                }

                // A kubelet reports a volume in use before it looks for it in the list. So once
                // this write finds it unused, the kubelet will not mount it.
                if let Some(node) = node {
                    let unique_name = id.to_string();
                    let is_still_safe = |current: &Node| match force {
                        None => plan::in_use(current).all(|other| other != unique_name),
                        Some(_) => plan::health(current) == plan::health(node),
                    };
                    self.unlist(id, node, is_still_safe).await?;
                }
                if let Some(reason) = force {
                    let node = &placement.node_name;
                    tracing::warn!(volume = %id, node, ?reason, "detaching a volume that may be mounted");
                }
                let options = DeleteOptions::because("no pod on its node needs the volume");
                self.writer.delete(&**attachment, options).await?;
            }
            _ => {}
        }
        Ok(step)
    }

    async fn attach(&self, cx: &Ctx, id: &VolumeId, placement: &Placement) -> Result<()> {
        let node = &placement.node_name;
        let attachment = VolumeAttachment {
            metadata: ObjectMeta {
                name: Some(id.attachment_name(node)),
                ..Default::default()
            },
            spec: VolumeAttachmentSpec {
                attacher: id.driver.clone(),
                node_name: node.clone(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(placement.volume_name.clone()),
                    ..Default::default()
                },
            },
            status: None,
        };

        let earlier = self.holders.begin_create(id, node, cx.env.now());
        let reason = "a pod on its node needs the volume";
        let created = self.writer.create_returning_version(&attachment, reason);
        let created = created.await;
        if created.as_ref().err().map(Error::kind) != Some(ErrorKind::Unavailable) {
            self.holders.got_response(id, node, earlier);
        }
        match created {
            Err(error) if !error.has_code(409) => Err(error),
            _ => Ok(()),
        }
    }

    async fn list(&self, id: &VolumeId, node: &Node) -> Result<()> {
        let name = id.to_string();
        let written = self.writer.update_status(node, |node| {
            let status = node.status.get_or_insert_default();
            let listed = status.volumes_attached.get_or_insert_default();
            if listed.iter().all(|volume| volume.name != name) {
                // Only a driver knows the device.
                listed.push(AttachedVolume {
                    name: name.clone(),
                    device_path: String::new(),
                });
            }
        });
        written.await.map(drop)
    }

    /// Removes a volume from a node's list, provided that `allows` holds for the replaced version.
    async fn unlist(
        &self,
        id: &VolumeId,
        node: &Node,
        allows: impl Fn(&Node) -> bool + Send + Sync,
    ) -> Result<()> {
        let name = id.to_string();
        if plan::listed(node).all(|other| other != name) {
            return Ok(());
        }

        let written = self.writer.update_status_if(node, |node| {
            let status = node.status.get_or_insert_default();
            let mut listed = status.volumes_attached.take().unwrap_or_default();
            listed.retain(|volume| volume.name != name);
            status.volumes_attached = (!listed.is_empty()).then_some(listed);
            allows(node)
        });
        written.await.map(drop)
    }

    /// Returns whether the API server has a pod that needs an attachment, though the caches do not.
    async fn is_needed_after_all(
        &self,
        id: &VolumeId,
        attachment: &VolumeAttachment,
    ) -> Result<bool> {
        let name = attachment.spec.source.persistent_volume_name.as_deref();
        let Some(name) = name.filter(|_| self.needs_attachment(id)) else {
            return Ok(false);
        };
        let volume = self.writer.get::<PersistentVolume>(None, name).await?;
        let Some(volume) = volume.filter(|v| VolumeId::of(v).as_ref() == Some(id)) else {
            return Ok(false);
        };
        let Some(key) = claim_key_of(&volume).filter(|key| !key.name.is_empty()) else {
            return Ok(false);
        };

        let namespace = Some(key.namespace.as_str());
        let claim = self
            .writer
            .get::<PersistentVolumeClaim>(namespace, &key.name);
        let Some(claim) = claim.await? else {
            return Ok(false);
        };
        let on_node = format!("spec.nodeName={}", attachment.spec.node_name);
        let is_user = |pod: &TrimmedPod| users::needs(pod, &claim, &volume);
        let pods = live::list_selected(self.writer.client(), namespace, &on_node, is_user).await?;
        Ok(!pods.is_empty())
    }
}
