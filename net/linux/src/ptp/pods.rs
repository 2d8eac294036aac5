//! Attaches and detaches one pod.
//!
//! The order makes every crash harmless: the lease is on disk before its veth exists, the veth is
//! gone before the lease ends, and host ports lie inside both. Whatever a crash leaves therefore
//! has a lease, by which the next `attach`, `detach` or `gc` finds it.

use super::{
    node::Node,
    rules::protocol_name,
    veth::{HostSide, Namespace, Veth},
};
use crate::netlink::with_netlink;
use luthier_net::{
    AddressRequest, AttachKey, AttachRequest, AttachTarget, Attachment, Error, ErrorKind, HostPort,
    Ipam, Result,
};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, Weak},
};
use tokio::sync::{Mutex, OwnedMutexGuard};

const MAX_INTERFACE_NAME_BYTES: usize = 15;
const MAX_HOST_PORTS: usize = 4096;

impl Node {
    pub(super) async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let key = &request.key;
        let error = |kind| Error::new(kind, "attach", key.to_string());
        let (path, ports) = self.validate(request).map_err(error)?;
        let _turn = self.lock_key(key).await;
        let (side, range, obstacle) = {
            let view = self.view();
            (view.host_side(), view.gateway, view.obstacle())
        };
        let existing = self.veth(key);
        let kept = existing.as_ref().zip(range);
        let kept = kept.is_some_and(|(veth, range)| range.contains(&veth.address.addr()));
        let side = match (side, obstacle) {
            (Some(side), None) => side,
            (Some(side), Some(_)) if kept => side,
            (_, why) => return Err(error(ErrorKind::NotReady(why.unwrap_or_default()))),
        };
        if existing.is_some() && !kept {
            self.remove(key).await?;
        }
        let attached = self.connect(request, path, ports, side).await;
        if attached.is_err()
            && !kept
            && let Err(e) = self.remove(key).await
        {
            tracing::warn!("a failed attach could not be undone: {e}");
        }
        attached
    }

    pub(super) async fn check(&self, attachment: &Attachment) -> Result<()> {
        let key = &attachment.key;
        let _turn = self.lock_key(key).await;
        let range = self.view().gateway;
        let veth = self.veth(key);
        let fault = match veth.filter(|v| attachment.addresses.contains(&v.address.into())) {
            None => Some("it has no lease".to_owned()),
            Some(veth) if range.is_some_and(|range| !range.contains(&veth.address.addr())) => {
                Some(format!("{} is no longer in the node's range", veth.address))
            }
            Some(veth) => {
                let path = PathBuf::from(&attachment.notes);
                with_netlink(&self.env, "check", key.to_string(), move |netlink| {
                    veth.fault(netlink, &path)
                })
                .await?
            }
        };
        let error = |why| Error::new(ErrorKind::NotAttached(why), "check", key.to_string());
        fault.map(error).map_or(Ok(()), Err)
    }

    pub(super) async fn detach(&self, key: &AttachKey) -> Result<()> {
        let _turn = self.lock_key(key).await;
        self.remove(key).await
    }

    async fn connect(
        &self,
        request: &AttachRequest,
        path: &Path,
        ports: Vec<HostPort>,
        side: HostSide,
    ) -> Result<Attachment> {
        let key = &request.key;
        let wanted = AddressRequest::of(request.addresses.iter().copied());
        let lease = self.ipam.allocate(key, &wanted).await?;
        let veth = Veth::of(self.options.id, key.clone(), lease).ok_or_else(|| {
            let kind = ErrorKind::NotReady("the node has no pod range".into());
            Error::new(kind, "attach", key.to_string())
        })?;
        let (mtu, path) = (self.mtu, path.to_owned());
        let attachment = with_netlink(&self.env, "attach", key.to_string(), move |netlink| {
            let mtu = veth.ensure(netlink, &Namespace::open(&path)?, side, mtu)?;
            Ok(veth.attachment(mtu, &path))
        });
        let attachment = attachment.await?;
        self.set_host_ports(key, ports).await?;
        Ok(attachment)
    }

    async fn remove(&self, key: &AttachKey) -> Result<()> {
        self.set_host_ports(key, vec![]).await?;
        if let Some(veth) = self.veth(key) {
            let subject = key.to_string();
            with_netlink(&self.env, "detach", subject, move |n| veth.delete(n)).await?;
        }
        self.ipam.release(key).await
    }

    async fn set_host_ports(&self, key: &AttachKey, ports: Vec<HostPort>) -> Result<()> {
        if ports.is_empty() && self.view().saved.ports_of(key).is_empty() {
            return Ok(());
        }
        let mut shared = self.shared.lock().await;
        let (mut all, gateway) = {
            let view = self.view();
            (view.saved.host_ports.clone(), view.gateway)
        };
        all.retain(|(owner, _)| owner != key);
        for port in &ports {
            if let Some((owner, _)) = all.iter().find(|(_, other)| collide(port, other)) {
                let (protocol, port) = (protocol_name(port.protocol).unwrap_or("?"), port.host);
                let kind = ErrorKind::Taken(format!("host port {port}/{protocol} (by {owner})"));
                return Err(Error::new(kind, "attach", key.to_string()));
            }
        }
        all.extend(ports.into_iter().map(|port| (key.clone(), port)));
        all.sort();
        self.save(&mut shared, |saved| saved.host_ports = all)
            .await?;
        self.load_table(&mut shared, gateway, false).await
    }

    /// Returns the namespace's path and the host ports, or why the request cannot be served.
    fn validate<'a>(
        &self,
        request: &'a AttachRequest,
    ) -> std::result::Result<(&'a Path, Vec<HostPort>), ErrorKind> {
        let refuse = |why: String| Err(ErrorKind::Unsupported(why));
        let AttachTarget::Netns(path) = &request.place else {
            return refuse("ptp attaches network namespaces only".into());
        };
        if request
            .bandwidth
            .is_some_and(|b| b.ingress.or(b.egress).is_some())
        {
            return refuse("ptp does not limit bandwidth".into());
        }
        let name = &request.key.interface;
        let plain = |c: char| c.is_ascii_graphic() && !"/:%".contains(c);
        if !(1..=MAX_INTERFACE_NAME_BYTES).contains(&name.len()) || !name.chars().all(plain) {
            return refuse(format!(
                "{name:?} is not an interface name of 1 to 15 characters"
            ));
        }
        let of_ports = request.host_ports.iter().filter_map(|port| port.address);
        let mut addresses = request.addresses.iter().copied().chain(of_ports);
        if let Some(address) = addresses.find(|a| a.is_ipv6() && !a.is_unspecified()) {
            return refuse(format!("{address} is IPv6; only IPv4 is served"));
        }
        let mut ports = request.host_ports.clone();
        if ports.len() > MAX_HOST_PORTS {
            return refuse(format!(
                "a pod may have {MAX_HOST_PORTS} host ports at most"
            ));
        }
        for port in &mut ports {
            if self.options.nft.is_none() {
                return refuse("host ports need the program nft; install nftables".into());
            }
            if port.host == 0 || port.workload == 0 || protocol_name(port.protocol).is_none() {
                return refuse(format!("{port:?} needs TCP, UDP or SCTP and ports from 1"));
            }
            port.address = port.address.filter(|address| !address.is_unspecified());
        }
        Ok((path, ports))
    }

    async fn lock_key(&self, key: &AttachKey) -> OwnedMutexGuard<()> {
        let mutex = {
            let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
            keys.retain(|_, mutex| mutex.strong_count() > 0);
            let mutex = keys.get(key).and_then(Weak::upgrade);
            let mutex = mutex.unwrap_or_else(|| Arc::new(Mutex::new(())));
            keys.insert(key.clone(), Arc::downgrade(&mutex));
            mutex
        };
        mutex.lock_owned().await
    }
}

fn collide(a: &HostPort, b: &HostPort) -> bool {
    (a.protocol, a.host) == (b.protocol, b.host)
        && a.address.zip(b.address).is_none_or(|(a, b)| a == b)
}
