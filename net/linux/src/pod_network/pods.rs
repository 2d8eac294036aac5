//! Attaches and detaches one pod.
//!
//! The order makes every crash harmless: the lease is on disk before its link exists, the link is
//! gone before the lease ends, and host ports lie inside both. Whatever a crash leaves therefore
//! has a lease, by which the next `attach`, `detach` or `gc` finds it.

use super::{
    Mode, macvlan,
    node::Node,
    port::{HostSide, Namespace, Port},
    rules::protocol_name,
    saved::Macvlan,
};
use crate::netlink::with_netlink;
use luthier_env::lock;
use luthier_net::{
    AddressRequest, AttachKey, AttachRequest, AttachTarget, Attachment, Error, ErrorKind, HostPort,
    Ipam, Result,
};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};
use tokio::sync::{Mutex, OwnedMutexGuard};

const MAX_INTERFACE_NAME_BYTES: usize = 15;
const MAX_HOST_PORTS: usize = 4096;

/// The lock of one attachment. The caller takes it before the work gets its own task, so that a
/// detach cannot overtake an attach that was cancelled.
type Turn = OwnedMutexGuard<()>;

impl Node {
    pub(super) async fn attach(&self, request: &AttachRequest, _turn: Turn) -> Result<Attachment> {
        let key = &request.key;
        let error = |kind| Error::new(kind, "attach", key.to_string());
        let (path, ports) = self.validate(request).map_err(error)?;
        self.damage.clone().map_or(Ok(()), Err)?;
        let (side, obstacle) = {
            let view = self.view();
            (view.host_side(), view.obstacle())
        };
        let existing = self.port(key);
        let kept = existing.as_ref().zip(side.as_ref());
        let kept = kept.is_some_and(|(port, side)| port.outside(&side.ranges).is_none());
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
        self.damage.clone().map_or(Ok(()), Err)?;
        let ranges = self.view().ranges.clone();
        let is_given = |address| attachment.addresses.iter().any(|a| a.addr() == address);
        let port = self.port(key).filter(|port| port.addresses().all(is_given));
        let outside = port.as_ref().and_then(|port| port.outside(&ranges));
        let fault = match (port, outside) {
            (None, _) => Some("it has no lease".to_owned()),
            (_, Some(address)) if !ranges.is_empty() => {
                Some(format!("{address} is no longer in the node's range"))
            }
            (Some(port), _) => {
                let path = PathBuf::from(&attachment.notes);
                with_netlink(&self.env, "check", key.to_string(), move |netlink| {
                    port.fault(netlink, &path)
                })
                .await?
            }
        };
        let error = |why| Error::new(ErrorKind::NotAttached(why), "check", key.to_string());
        fault.map(error).map_or(Ok(()), Err)
    }

    pub(super) async fn detach(&self, key: &AttachKey, _turn: Turn) -> Result<()> {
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
        let lease = self.ipam.allocate(key, &wanted).await.map_err(|e| {
            if e.kind != ErrorKind::Exhausted {
                return e;
            }
            let ranges = Vec::from_iter(side.ranges.iter().map(ToString::to_string));
            let subject = format!("{key} in the pod range {}", ranges.join(" and "));
            Error::new(e.kind, "attach", subject)
        })?;
        let error = |kind| Error::new(kind, "attach", key.to_string());
        let port = Port::of(self.options.id, self.options.mode, key.clone(), lease);
        let port =
            port.ok_or_else(|| error(ErrorKind::NotReady("the node has no pod range".into())))?;
        for address in ports.iter().filter_map(|port| port.address) {
            if port.addresses().all(|a| a.is_ipv4() != address.is_ipv4()) {
                return Err(error(ErrorKind::Unsupported(format!(
                    "the pod has no address in the IP family of the host address {address}"
                ))));
            }
        }
        self.register(&port, path).await?;
        let path = path.to_owned();
        let (mtu, resizes) = {
            let mut view = self.view();
            view.namespaces.insert(key.clone(), path.clone());
            (view.mtu, view.resizes_pods)
        };
        let limits = request.bandwidth.unwrap_or_default();
        let attachment = with_netlink(&self.env, "attach", key.to_string(), move |netlink| {
            if resizes {
                port.resize(netlink, &path, mtu)?;
            }
            let mtu = port.ensure(netlink, &Namespace::open(&path)?, &side, mtu, limits)?;
            Ok(port.attachment(mtu, &path))
        });
        let attachment = attachment.await?;
        self.set_host_ports(key, ports).await?;
        Ok(attachment)
    }

    async fn remove(&self, key: &AttachKey) -> Result<()> {
        if self.damage.is_some() {
            // The interface ends with its sandbox, and no address is leased meanwhile.
            return Ok(());
        }
        self.set_host_ports(key, vec![]).await?;
        if let Some(port) = self.port(key) {
            let (subject, own) = (key.to_string(), port.clone());
            with_netlink(&self.env, "detach", subject, move |n| own.delete(n)).await?;
            self.unregister(port).await?;
        }
        self.view().namespaces.remove(key);
        self.ipam.release(key).await
    }

    /// Adds a port to the bridge's table or the saved macvlans, before its interface exists.
    async fn register(&self, port: &Port, path: &Path) -> Result<()> {
        match port.mode {
            Mode::Bridge => {
                let (mut shared, own) = (self.shared.lock().await, port.clone());
                let elements = shared.elements.clone();
                let admit = move |_: &_| elements.add(&own);
                if with_netlink(&self.env, "attach", port.key.to_string(), admit).await? {
                    return Ok(());
                }
                let ranges = self.view().ranges.clone();
                self.load_tables(&mut shared, &ranges, true).await
            }
            Mode::Macvlan => {
                let wanted = Macvlan {
                    key: port.key.clone(),
                    namespace: path.to_owned(),
                    mac: port.pod_end().mac,
                };
                if self.view().saved.macvlans.contains(&wanted) {
                    return Ok(());
                }
                // The key may have had another sandbox, which must not keep the address.
                self.unregister(port.clone()).await?;
                let mut shared = self.shared.lock().await;
                self.save(&mut shared, |saved| saved.macvlans.push(wanted))
                    .await
            }
            Mode::Ptp | Mode::External => Ok(()),
        }
    }

    /// Reverts [`register`](Self::register), and deletes a macvlan.
    async fn unregister(&self, port: Port) -> Result<()> {
        let subject = port.key.to_string();
        if port.mode == Mode::Bridge {
            let shared = self.shared.lock().await;
            let elements = shared.elements.clone();
            let dismiss = move |_: &_| elements.remove(&port);
            return with_netlink(&self.env, "detach", subject, dismiss).await;
        }
        let is_own = |macvlan: &Macvlan| macvlan.key == port.key;
        let Some(own) = (self.view().saved.macvlans.iter())
            .find(|m| is_own(m))
            .cloned()
        else {
            return Ok(());
        };
        with_netlink(&self.env, "detach", subject, move |_| macvlan::delete(&own)).await?;
        let mut shared = self.shared.lock().await;
        self.save(&mut shared, |saved| saved.macvlans.retain(|m| !is_own(m)))
            .await
    }

    async fn set_host_ports(&self, key: &AttachKey, ports: Vec<HostPort>) -> Result<()> {
        if ports.is_empty() && self.view().saved.ports_of(key).is_empty() {
            return Ok(());
        }
        let mut shared = self.shared.lock().await;
        let (mut all, ranges) = {
            let view = self.view();
            (view.saved.host_ports.clone(), view.ranges.clone())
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
        self.load_tables(&mut shared, &ranges, false).await
    }

    /// Returns the namespace's path and the host ports, or why the request cannot be served.
    fn validate<'a>(
        &self,
        request: &'a AttachRequest,
    ) -> std::result::Result<(&'a Path, Vec<HostPort>), ErrorKind> {
        let refuse = |why: String| Err(ErrorKind::Unsupported(why));
        let mode = self.options.mode;
        if mode == Mode::External {
            return refuse("another plugin attaches the pods of this node".into());
        }
        let AttachTarget::Netns(path) = &request.place else {
            return refuse(format!("{mode} attaches network namespaces only"));
        };
        let limits = request.bandwidth.unwrap_or_default();
        if limits.ingress.or(limits.egress).is_some() && !mode.has_veths() {
            return refuse(format!(
                "{mode} cannot enforce a bandwidth limit; use ptp or bridge"
            ));
        }
        let name = &request.key.interface;
        let plain = |c: char| c.is_ascii_graphic() && !"/:%".contains(c);
        if !(1..=MAX_INTERFACE_NAME_BYTES).contains(&name.len()) || !name.chars().all(plain) {
            return refuse(format!(
                "{name:?} is not an interface name of 1 to 15 characters"
            ));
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
            let address = port.address.map(|address| address.to_canonical());
            port.address = address.filter(|address| !address.is_unspecified());
            if let Some(address) = port.address.filter(|address| address.is_loopback())
                && (address.is_ipv6() || mode == Mode::Macvlan)
            {
                return refuse(format!(
                    "{mode} cannot forward a host port from {address}; use an address of the node"
                ));
            }
        }
        Ok((path, ports))
    }

    pub(super) async fn lock_key(&self, key: &AttachKey) -> Turn {
        let mutex = {
            let mut keys = lock(&self.keys);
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
