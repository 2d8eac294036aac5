//! The choice between a direct route and the tunnel for each peer, and its application.

use super::{
    Settings, State,
    device::{self, Device, tunnel_route},
    guard::Rules,
    probe::{Target, Tunnel},
};
use crate::{
    annotations::{self, DirectRouting, Vtep},
    family::Family,
    host_gateway::{
        NextHop, Plan, Reach, first_error, off_link, peer_routes, plan, reach, replace_routes,
    },
    netlink::Netlink,
};
use ipnet::IpNet;
use luthier_env::MonotonicTime;
use luthier_net::NodeRoute;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

#[derive(Copy, Clone, Debug)]
enum Path {
    Direct(NextHop),
    Tunnel(Vtep),
    /// A direct route, with the tunnel's entries in place for the time when the probes fail.
    Probed(NextHop, Vtep),
}

/// One reconciliation, between creating the devices and starting them. The guard is loaded there:
/// no sooner, as the port may turn out to be another program's, and no later, as it is then open.
#[derive(Debug)]
pub(super) struct Paths {
    settings: Settings,
    plan: Plan<Path>,
    devices: Vec<Device>,
    tunnels: BTreeMap<Family, Tunnel>,
    /// The first failure that leaves a peer without its route.
    result: io::Result<()>,
}

/// The choice of each path, and the findings on the way.
struct Chooser<'a> {
    settings: &'a Settings,
    own: Option<&'a NodeRoute>,
    /// The families in which a peer has a tunnel endpoint.
    families: BTreeSet<Family>,
    macs: BTreeMap<(Family, [u8; 6]), IpAddr>,
    targets: BTreeMap<IpNet, Target>,
    /// The targets that route directly to this node without a probe, as earlier releases do.
    unconditional: BTreeSet<IpNet>,
    /// The ranges of the peers that have published no backend yet.
    unannounced: BTreeSet<IpNet>,
}

impl Chooser<'_> {
    /// Returns the path to one range of a peer. That to a target of probes is the tunnel for now.
    fn choose(
        &mut self,
        peer: &NodeRoute,
        range: IpNet,
        hop: Option<NextHop>,
    ) -> Result<Path, String> {
        let family = Family::of(range.addr());
        if !annotations::has_backend(peer) {
            self.unannounced.insert(range);
        }
        let (local, vtep) = match (self.endpoints(peer, family), hop) {
            (Ok(endpoints), _) => endpoints,
            (Err(_), Some(hop)) => return Ok(Path::Direct(hop)),
            (Err(why), None) => return Err(format!("{}, and {why}", off_link(peer))),
        };
        // Even a peer on our link may treat this node as remote, and send through the tunnel.
        self.families.insert(family);

        let routes_directly = annotations::routes_directly(peer);
        let answers_probes = annotations::answers_probes(peer);
        match (self.settings.direct_routing, hop) {
            (DirectRouting::Always, Some(hop)) if routes_directly => return Ok(Path::Direct(hop)),
            (DirectRouting::Probed, Some(hop)) if routes_directly || answers_probes => {
                if !answers_probes && self.own.is_some_and(annotations::routes_directly) {
                    self.unconditional.insert(range);
                }
                let own_pods = self.own.iter().flat_map(|own| &own.pods);
                let mut sources = own_pods.map(IpNet::network);
                let target = Target {
                    node: peer.node.clone(),
                    hop,
                    vtep,
                    local,
                    source: sources.find(|source| Family::of(*source) == family),
                };
                self.targets.insert(range, target);
            }
            _ => {}
        }
        Ok(Path::Tunnel(vtep))
    }

    /// Returns the tunnel endpoints of this node and of the peer.
    fn endpoints(&mut self, peer: &NodeRoute, family: Family) -> Result<(Vtep, Vtep), String> {
        let vtep = Vtep::of(peer, family)?;
        let local = self.settings.endpoint(family);
        let local = Vtep::at(local.ok_or("this node has no address in the range's family")?);
        let owner = *self.macs.entry((family, vtep.mac)).or_insert(vtep.address);
        if owner != vtep.address || vtep.mac == local.mac {
            return Err("another node has the same VtepMAC".to_owned());
        }
        Ok((local, vtep))
    }
}

impl Paths {
    /// Chooses the paths, creates the devices that are needed and deletes the others.
    pub(super) fn prepare(
        netlink: &Netlink,
        settings: Settings,
        state: &mut State,
        mut peers: Vec<NodeRoute>,
        now: MonotonicTime,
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

        let (plan, families) = Self::plan(netlink, &settings, state, &peers, now)?;
        let mut paths = Self {
            settings,
            plan,
            devices: vec![],
            tunnels: BTreeMap::new(),
            result: Ok(()),
        };
        for family in Family::ALL {
            if let Err(e) = paths.ensure_device(netlink, family, families.contains(&family)) {
                paths.fail(family, e);
            }
        }

        let all = peers.iter().chain(&state.own);
        let rules = Rules {
            local: paths.devices.iter().map(|device| device.local).collect(),
            nodes,
            pods: all.flat_map(|node| node.pods.iter().copied()).collect(),
        };
        Ok((paths, rules))
    }

    /// Returns the paths and the families that need a tunnel, and gives the prober its targets.
    fn plan(
        netlink: &Netlink,
        settings: &Settings,
        state: &mut State,
        peers: &[NodeRoute],
        now: MonotonicTime,
    ) -> io::Result<(Plan<Path>, BTreeSet<Family>)> {
        let mut chooser = Chooser {
            settings,
            own: state.own.as_ref(),
            families: BTreeSet::new(),
            macs: BTreeMap::new(),
            targets: BTreeMap::new(),
            unconditional: BTreeSet::new(),
            unannounced: BTreeSet::new(),
        };
        let mut plan = plan(netlink, peers, |peer, range, hop| {
            chooser.choose(peer, range, hop)
        })?;

        // A direct route of an earlier process is in use, and stays until probes speak against it.
        // One to a peer that had no tunnel endpoint yet proves nothing.
        let present = peer_routes(netlink, settings.id)?;
        let hops = BTreeMap::from_iter(chooser.targets.iter().map(|(range, t)| (*range, t.hop)));
        let starts_direct = |range: IpNet| {
            let is_present = present.contains(&hops[&range].route(settings.id, range));
            let is_inherited = is_present && !state.unannounced.contains(&range);
            is_inherited || chooser.unconditional.contains(&range)
        };
        (state.prober).set_targets(now, chooser.targets, starts_direct);
        state.unannounced = chooser.unannounced;

        for (range, hop) in hops {
            if let Some(Path::Tunnel(vtep)) = plan.paths.get(&range).copied()
                && state.prober.is_direct(range)
            {
                plan.paths.insert(range, Path::Probed(hop, vtep));
            }
        }
        Ok((plan, chooser.families))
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
                let tunnel = Tunnel {
                    link: other.index,
                    is_own: false,
                };
                self.tunnels.insert(family, tunnel);
                let other = other.name;
                self.plan.warnings.insert(format!(
                    "the VXLAN port belongs to {other}, of another node in this network \
                     namespace; it serves this node too if both have the same cluster and address"
                ));
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Returns the peers that need entries in the tunnel of `family`.
    fn endpoints(&self, family: Family) -> Vec<(IpNet, Vtep)> {
        let endpoint = |(range, path): (&IpNet, &Path)| match path {
            Path::Tunnel(vtep) | Path::Probed(_, vtep) => Some((*range, *vtep)),
            Path::Direct(_) => None,
        };
        let all = self.plan.paths.iter().filter_map(endpoint);
        all.filter(|(range, _)| Family::of(range.addr()) == family)
            .collect()
    }

    /// Iterates over the ranges that are routed through the tunnel of `family`.
    fn tunnelled(&self, family: Family) -> impl Iterator<Item = IpNet> {
        self.plan.paths.iter().filter_map(move |(range, path)| {
            let is_tunnelled = matches!(path, Path::Tunnel(_));
            (is_tunnelled && Family::of(range.addr()) == family).then_some(*range)
        })
    }

    /// Records that a tunnel does not work, which is an error only if a route needs it.
    fn fail(&mut self, family: Family, error: io::Error) {
        if self.tunnelled(family).next().is_none() {
            let warning = format!("only nodes on the same link can be reached: {error}");
            self.plan.warnings.insert(warning);
        } else if self.result.is_ok() {
            self.result = Err(error);
        }
    }

    /// Starts the devices and replaces the routes. Unless `guarded`, it opens no port.
    pub(super) fn apply(mut self, netlink: &Netlink, state: &mut State, guarded: bool) -> Applied {
        let id = self.settings.id;
        let own_pods = state.own.as_ref().map(|own| &own.pods[..]);
        let mut routes = BTreeSet::new();
        let mut entries = Ok(());
        for device in std::mem::take(&mut self.devices) {
            let family = Family::of(device.local);
            if !guarded && !device.link.up {
                continue;
            }
            if let Err(e) = device.start(netlink, own_pods) {
                self.fail(family, e);
                continue;
            }

            let link = device.link.index;
            self.tunnels.insert(family, Tunnel { link, is_own: true });
            entries = first_error(entries, device.set_peers(netlink, &self.endpoints(family)));
            routes.extend((self.tunnelled(family)).map(|range| tunnel_route(id, range, link)));
        }
        state.prober.tunnels = self.tunnels;

        for (range, path) in self.plan.paths {
            if let Path::Direct(hop) | Path::Probed(hop, _) = path {
                routes.insert(hop.route(id, range));
            }
        }
        let routed = replace_routes(netlink, id, routes);
        Applied {
            warnings: self.plan.warnings,
            has_changed: !matches!(routed, Ok(false)),
            result: self.result.and(entries).and(routed.map(drop)),
        }
    }
}

/// The outcome of a reconciliation.
#[derive(Debug)]
pub(super) struct Applied {
    pub(super) warnings: BTreeSet<String>,
    /// Whether a route may have changed.
    pub(super) has_changed: bool,
    pub(super) result: io::Result<()>,
}
