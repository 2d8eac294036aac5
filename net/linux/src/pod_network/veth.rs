//! The veth pair of one pod, and the settings of its host end.

use super::{
    Mode,
    port::{HostSide, Namespace, Port},
    ranges, sysctl,
};
use crate::netlink::{Link, Netlink, Route};
use std::io;

impl Port {
    /// Creates the pair unless it exists, and brings it up. Returns the host's and the pod's end.
    pub(super) fn ensure_veth(
        &self,
        host: &Netlink,
        namespace: &Namespace,
        side: &HostSide,
        mtu: u32,
    ) -> io::Result<(Link, Link)> {
        let pod = &namespace.netlink;
        let (near, far) = match self.ends(host, pod)? {
            Some(ends) => ends,
            None => {
                self.delete(host)?;
                let (near, far) = (self.host_end(), self.pod_end());
                host.add_veth(near, far, &namespace.file, mtu)?;
                (host.existing_link(near.name)?, pod.existing_link(far.name)?)
            }
        };
        pod.set_up(far.index)?;
        self.configure_host_end(host, &near, side)?;
        Ok((near, far))
    }

    pub(super) fn configure_host_end(
        &self,
        host: &Netlink,
        link: &Link,
        side: &HostSide,
    ) -> io::Result<()> {
        if self.mode == Mode::Bridge {
            sysctl::set_ipv6(&link.name, false)?;
            host.join_bridge(link, &host.existing_link(&self.id.device())?)?;
            host.set_up(link.index)?;
            // The port forwards once the kernel has handled its carrier event. Reading the link
            // forces that.
            return host.link(&link.name).map(drop);
        }
        sysctl::set_ipv6(&link.name, self.addresses().any(|a| a.is_ipv6()))?;
        sysctl::face_pods(&link.name, side.route_localnet)?;
        host.set_up(link.index)?;
        self.set_neighbours(host, link)?;
        (self.host_routes(link, side)).try_for_each(|route| host.add_route(&route))
    }

    /// Returns the node's routes to a pod in the mode `Ptp`.
    pub(super) fn host_routes(&self, link: &Link, side: &HostSide) -> impl Iterator<Item = Route> {
        self.addresses().map(|address| Route {
            source: ranges::of_family(&side.ranges, address).map(|r| ranges::gateway(&r)),
            ..Route::listed(address.into(), link.index)
        })
    }

    /// Returns the host's and the pod's end, if both exist and belong together.
    pub(super) fn ends(&self, host: &Netlink, pod: &Netlink) -> io::Result<Option<(Link, Link)>> {
        let Some(near) = host.link(&self.host_name)? else {
            return Ok(None);
        };
        let far = pod.link(&self.key.interface)?;
        let far = far.filter(|far| far.peer == Some(near.index) && near.peer == Some(far.index));
        Ok(far.map(|far| (near, far)))
    }
}
