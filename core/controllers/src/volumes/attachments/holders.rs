//! The nodes on which each volume may have a VolumeAttachment, whatever the cache shows.
//!
//! This is what keeps a single-node volume off a second node. One list from the API server finds
//! the attachments of earlier leaders, and each later one is added before it is created. A node is
//! removed only when the API server reports that its attachment does not exist.

use super::VolumeId;
use crate::{error::Result, live, writer::Writer};
use k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::VolumeAttachment};
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{ObjectKey, Objects};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};
use tokio::sync::OnceCell;

/// The time for which a create without a response may still take effect: the API server's request
/// timeout, and a margin.
const MAX_CREATE_DELAY: Duration = Duration::from_secs(90);

/// The time until which a create of the attachment may arrive, if one got no response.
pub(super) type Doubt = Option<MonotonicTime>;

#[derive(Debug, Default)]
pub(super) struct Holders {
    loaded: OnceCell<()>,
    nodes: Mutex<BTreeMap<VolumeId, BTreeMap<String, Doubt>>>,
    /// The listed attachments whose PersistentVolume was not cached, or has another handle by now.
    unidentified: Mutex<Vec<VolumeAttachment>>,
}

impl Holders {
    /// Lists the attachments, unless that has been done.
    pub(super) async fn load(
        &self,
        writer: &Writer,
        volumes: &Objects<PersistentVolume>,
    ) -> Result<()> {
        let loaded = self.loaded.get_or_try_init(|| self.list(writer, volumes));
        loaded.await.map(|_| ())
    }

    async fn list(&self, writer: &Writer, volumes: &Objects<PersistentVolume>) -> Result<()> {
        let all = live::list::<VolumeAttachment>(writer.client(), None, |_| true).await?;
        for attachment in all {
            let name = attachment.spec.source.persistent_volume_name.as_deref();
            let volume = name.and_then(|name| volumes.get(&ObjectKey::new("", name)));
            let id = volume.and_then(|volume| VolumeId::of(&volume));
            match id.filter(|id| id.has_attachment(&attachment)) {
                Some(id) => self.add(&id, &attachment.spec.node_name),
                None => lock(&self.unidentified).push(attachment),
            }
        }
        Ok(())
    }

    /// Returns the holders of a volume, and claims for it the unidentified attachments that are its.
    pub(super) fn nodes(&self, id: &VolumeId) -> BTreeSet<String> {
        lock(&self.unidentified).retain(|attachment| {
            let is_own = id.has_attachment(attachment);
            if is_own {
                self.add(id, &attachment.spec.node_name);
            }
            !is_own
        });

        let all = lock(&self.nodes);
        let nodes = all.get(id).into_iter().flat_map(BTreeMap::keys);
        nodes.cloned().collect()
    }

    pub(super) fn has_other(&self, id: &VolumeId, node: &str) -> bool {
        let all = lock(&self.nodes);
        let mut nodes = all.get(id).into_iter().flat_map(BTreeMap::keys);
        nodes.any(|other| other != node)
    }

    /// Returns whether a holder is kept only because its create got no response.
    pub(super) fn is_in_doubt(&self, id: &VolumeId) -> bool {
        let all = lock(&self.nodes);
        let mut doubts = all.get(id).into_iter().flat_map(BTreeMap::values);
        doubts.any(Option::is_some)
    }

    pub(super) fn add(&self, id: &VolumeId, node: &str) {
        let mut all = lock(&self.nodes);
        let nodes = all.entry(id.clone()).or_default();
        nodes.entry(node.to_owned()).or_default();
    }

    /// Adds a node whose attachment is about to be created. The result is for
    /// [`got_response`](Self::got_response).
    pub(super) fn begin_create(&self, id: &VolumeId, node: &str, now: MonotonicTime) -> Doubt {
        self.set_doubt(id, node, Some(now + MAX_CREATE_DELAY))
    }

    /// Records that the outcome of a create is known. That of an `earlier` one still is not.
    pub(super) fn got_response(&self, id: &VolumeId, node: &str, earlier: Doubt) {
        self.set_doubt(id, node, earlier);
    }

    fn set_doubt(&self, id: &VolumeId, node: &str, doubt: Doubt) -> Doubt {
        let mut all = lock(&self.nodes);
        let nodes = all.entry(id.clone()).or_default();
        nodes.insert(node.to_owned(), doubt).flatten()
    }

    /// Ends the doubts about creates that can no longer arrive.
    pub(super) fn expire_doubts(&self, id: &VolumeId, now: MonotonicTime) {
        let mut all = lock(&self.nodes);
        for doubt in all.get_mut(id).into_iter().flat_map(BTreeMap::values_mut) {
            doubt.take_if(|until| *until <= now);
        }
    }

    /// Removes a node whose attachment the API server does not have, unless one may yet arrive.
    pub(super) fn remove_absent(&self, id: &VolumeId, node: &str) {
        let mut all = lock(&self.nodes);
        let Some(nodes) = all.get_mut(id) else {
            return;
        };
        if nodes.get(node) == Some(&None) {
            nodes.remove(node);
        }
        if nodes.is_empty() {
            all.remove(id);
        }
    }
}
