//! Keeps a file for each attached pod. By those, the DNS standby knows that it is needed, and a node
//! without root which host ports to relay.

use crate::{network::NodeNetwork, options::create_private_dir};
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Error, HostPort, NetworkPlugin,
    NetworkWrapper, Result,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, io, net::IpAddr, path::PathBuf};

/// The content of a file. Each attach writes it anew.
#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) host_ports: Vec<HostPort>,
}

#[derive(Debug)]
pub(super) struct Attachments {
    pub(super) network: NodeNetwork,
}

impl Attachments {
    /// Runs `work` with the directory of the files, on a thread that may block.
    async fn edit(
        &self,
        work: impl FnOnce(PathBuf) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let inputs = &self.network.inputs;
        let directory = inputs.options.pods_dir.clone();
        let subject = directory.display().to_string();
        let done = inputs.env.blocking(move || work(directory)).await;
        done.unwrap_or_else(|panic| Err(io::Error::other(panic)))
            .map_err(|error| Error::io("update", subject, error))
    }
}

#[async_trait::async_trait]
impl NetworkWrapper for Attachments {
    fn inner(&self) -> &dyn NetworkPlugin {
        self.network.pods()
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let attachment = self.inner().attach(request).await?;
        let name = file_name(&request.key);
        let record = Record {
            addresses: attachment.addresses.iter().map(|a| a.addr()).collect(),
            host_ports: request.host_ports.clone(),
        };
        let write = move |directory: PathBuf| {
            let path = directory.join(name);
            let json = serde_json::to_vec(&record)?;
            // A running pod is adopted even on a full disk.
            if std::fs::read(&path).is_ok_and(|current| current == json) {
                return Ok(());
            }
            create_private_dir(&directory)?;
            luthier_env::replace_file(&path, &json)
        };
        self.edit(write).await.map(|()| attachment)
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        let name = file_name(key);
        self.edit(|directory| luthier_fstree::remove(directory.join(name)))
            .await?;
        self.inner().detach(key, place, attachment).await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let names = BTreeSet::from_iter(live.iter().map(file_name));
        let remove = move |directory: PathBuf| {
            for name in luthier_fstree::names(&directory)? {
                if !names.contains(luthier_fstree::final_name(&name.to_string_lossy())) {
                    luthier_fstree::remove(directory.join(name))?;
                }
            }
            Ok(())
        };
        self.edit(remove).await?;
        self.inner().gc(live).await
    }

    async fn teardown(&self) -> Result<()> {
        self.inner().teardown().await?;
        self.edit(luthier_fstree::remove).await
    }
}

fn file_name(key: &AttachKey) -> String {
    key.to_string().replace('%', "%25").replace('/', "%2f")
}
