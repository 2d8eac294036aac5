//! The choice between a direct route and the tunnel for each peer, and its application.

use super::{
    Settings,
    device::{self, Device},
    guard::Rules,
};
use crate::{
    annotations::{self, Vtep},
    family::Family,
    host_gateway::{NextHop, Plan, Reach, first_error, off_link, plan, reach, replace_routes},
    netlink::{Netlink, Route},
};
use ipnet::IpNet;
use luthier_net::NodeRoute;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

#[derive(Copy, Clone, Debug)]
enum Path {
    Direct(NextHop),
    Tunnel(Vtep),
}

/// One reconciliation, between creating the devices and starting them. The guard is loaded there:
/// no sooner, as the port may turn out to be another program's, and no later, as it is then open.
#[derive(Debug)]
pub(super) struct Paths {
    settings: Settings,
    plan: Plan<Path>,
    devices: Vec<Device>,
    /// The first failure that leaves a peer without its route.
    result: io::Result<()>,
}

impl Paths {
    /// Chooses the paths, creates the devices that are needed and deletes the others.
    pub(super) fn prepare(
        netlink: &Netlink,
        settings: Settings,
        own_pods: Vec<IpNet>,
        mut peers: Vec<NodeRoute>,
    ) -> io::Result<(Self, Rules)> {
        let mut nodes = BTreeSet::from_iter(settings.addresses.iter().copied());
        for peer in &mut peers {
            for family in Family::ALL {
                if let Ok(vtep) = Vtep::of(peer, family) {
                    if !peer.via.contains(&vtep.address) {
                        peer.via.push(vtep.address);
                    }
                    nodes.extend(peer.via.iter().filter(|address| !address.is_loopback()));
                }
            }
        }
        let (mut families, mut macs) = (BTreeSet::new(), BTreeMap::new());
        let plan = plan(netlink, &peers, |peer, range, direct| {
            let family = Family::of(range.addr());
            let vtep = Vtep::of(peer, family).and_then(|vtep| {
                let local = settings.endpoint(family);
                let local = local.ok_or("this node has no address in the range's family")?;
                let owner = *macs.entry((family, vtep.mac)).or_insert(vtep.address);
                match owner == vtep.address && vtep.mac != Vtep::at(local).mac {
                    true => Ok(vtep),
                    false => Err("another node has the same VtepMAC".to_owned()),
                }
            });
            // Even a peer on our link may treat this node as remote, and send through the tunnel.
            families.extend(vtep.is_ok().then_some(family));
            let both_direct = settings.direct_routing && annotations::routes_directly(peer);
            match (vtep, direct) {
                (Ok(_), Some(hop)) if both_direct => Ok(Path::Direct(hop)),
                (Ok(vtep), _) => Ok(Path::Tunnel(vtep)),
                (Err(_), Some(hop)) => Ok(Path::Direct(hop)),
                (Err(why), None) => Err(format!("{}, and {why}", off_link(peer))),
            }
        })?;
        let mut paths = Self {
            settings,
            plan,
            devices: vec![],
            result: Ok(()),
        };
        for family in Family::ALL {
            if let Err(e) = paths.ensure_device(netlink, family, families.contains(&family)) {
                paths.fail(family, e);
            }
        }
        let of_peers = peers.into_iter().flat_map(|peer| peer.pods);
        let rules = Rules {
            local: paths.devices.iter().map(|device| device.local).collect(),
            nodes,
            pods: of_peers.chain(own_pods).collect(),
        };
        Ok((paths, rules))
    }

    fn ensure_device(&mut self, netlink: &Netlink, family: Family, needed: bool) -> io::Result<()> {
        let id = self.settings.id;
        let Some(local) = self.settings.endpoint(family).filter(|_| needed) else {
            return device::delete(netlink, id, family);
        };
        if reach(netlink, local)? != Reach::Local {
            device::delete(netlink, id, family)?;
            let why = format!("no interface has the node address {local}");
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, why));
        }
        let mtu = self.settings.pod_mtu(netlink)?;
        match Device::ensure(netlink, id, local, mtu) {
            Ok(device) => self.devices.push(device),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                let other = device::of_sibling(netlink, id, family)?.ok_or(e)?;
                self.plan.warnings.insert(format!(
                    "the VXLAN port belongs to {other}, of another node in this network \
                     namespace; it serves this node too if both have the same cluster and address"
                ));
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    fn tunnelled(&self, family: Family) -> Vec<(IpNet, Vtep)> {
        let tunnel = |(range, path): (&IpNet, &Path)| match path {
            Path::Tunnel(vtep) if Family::of(range.addr()) == family => Some((*range, *vtep)),
            _ => None,
        };
        self.plan.paths.iter().filter_map(tunnel).collect()
    }

    /// Records that a tunnel does not work, which is an error only if a route needs it.
    fn fail(&mut self, family: Family, error: io::Error) {
        if self.tunnelled(family).is_empty() {
            let warning = format!("only nodes on the same link can be reached: {error}");
            self.plan.warnings.insert(warning);
        } else if self.result.is_ok() {
            self.result = Err(error);
        }
    }

    /// Starts the devices and replaces the routes. Unless `guarded`, it opens no port. Returns the
    /// warnings too.
    pub(super) fn apply(
        mut self,
        netlink: &Netlink,
        own_pods: Option<&[IpNet]>,
        guarded: bool,
    ) -> (BTreeSet<String>, io::Result<()>) {
        let (id, mut routes, mut entries) = (self.settings.id, BTreeSet::new(), Ok(()));
        for device in std::mem::take(&mut self.devices) {
            let family = Family::of(device.local);
            if !guarded && !device.link.up {
                continue;
            }
            if let Err(e) = device.start(netlink, own_pods) {
                self.fail(family, e);
                continue;
            }
            let peers = self.tunnelled(family);
            entries = first_error(entries, device.set_peers(netlink, &peers));
            routes.extend(peers.into_iter().map(|(range, _)| {
                let (address, link) = (range.network(), device.link.index);
                Route {
                    onlink: true,
                    ..NextHop { address, link }.route(id, range)
                }
            }));
        }
        for (range, path) in self.plan.paths {
            if let Path::Direct(hop) = path {
                routes.insert(hop.route(id, range));
            }
        }
        let routed = replace_routes(netlink, id, routes);
        (self.plan.warnings, self.result.and(entries).and(routed))
    }
}
