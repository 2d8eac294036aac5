//! Changes the MTU of attached pods.

use super::{
    Mode,
    node::Node,
    port::{Namespace, Port},
};
use crate::netlink::{Netlink, with_netlink};
use luthier_net::Result;
use std::{io, path::Path};

impl Node {
    /// Tries every pod whose namespace is known, and returns the first error.
    pub(super) async fn resize_pods(&self) -> Result<()> {
        let keys = {
            let mut view = self.view();
            view.resizes_pods = true;
            Vec::from_iter(view.namespaces.keys().cloned())
        };
        let mtu = self.mtu();

        let mut result = Ok(());
        for key in keys {
            let _turn = self.lock_key(&key).await;
            let path = self.view().namespaces.get(&key).cloned();
            let (Some(port), Some(path)) = (self.port(&key), path) else {
                continue;
            };
            let resize = move |netlink: &Netlink| port.resize(netlink, &path, mtu);
            result = result.and(with_netlink(&self.env, "resize", key.to_string(), resize).await);
        }

        // A bridge drops a frame that is too large for its port, and sends no ICMP error.
        if self.options.mode == Mode::Bridge {
            let name = self.options.id.device();
            let resize =
                move |netlink: &Netlink| netlink.set_mtu(&netlink.existing_link(&name)?, mtu);
            result = result.and(with_netlink(&self.env, "resize", "the bridge", resize).await);
        }
        result
    }
}

impl Port {
    /// Sets the MTU of both ends of the veth. Succeeds if the sandbox or the veth is gone.
    pub(super) fn resize(&self, host: &Netlink, path: &Path, mtu: u32) -> io::Result<()> {
        let pod = match Namespace::open(path) {
            Ok(namespace) => namespace.netlink,
            Err(e) if Namespace::is_gone(&e) => return Ok(()),
            Err(e) => return Err(e),
        };
        let Some((near, far)) = self.ends(host, &pod)? else {
            return Ok(());
        };
        pod.set_mtu(&far, mtu)?;
        host.set_mtu(&near, mtu)
    }
}
