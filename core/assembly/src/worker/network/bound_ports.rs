//! The restriction of host ports to one address of the machine.

use luthier_net::{AttachRequest, Attachment, NetworkPlugin, NetworkWrapper, Result};
use std::{net::IpAddr, sync::Arc};

/// A plugin that opens a host port at `address`, unless the pod names a specific one.
#[derive(Debug)]
pub(super) struct BoundPorts {
    pub(super) plugin: Arc<dyn NetworkPlugin>,
    pub(super) address: IpAddr,
}

#[async_trait::async_trait]
impl NetworkWrapper for BoundPorts {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let mut request = request.clone();
        for port in &mut request.host_ports {
            if port.address.is_none_or(|address| address.is_unspecified()) {
                port.address = Some(self.address);
            }
        }
        self.plugin.attach(&request).await
    }
}
