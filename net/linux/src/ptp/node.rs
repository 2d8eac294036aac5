//! The part of the network that all pods share, and its convergence to the saved state.

use super::{
    PtpOptions,
    device::{self, Device},
    firewall,
    rules::Rules,
    saved::Saved,
    sysctl::{self, BeforeForwarding},
    table::Table,
    veth::{HostSide, Veth},
};
use crate::{
    HostGateway,
    host_gateway::{Reach, reach},
    netlink::{Netlink, with_netlink},
};
use ipnet::{IpNet, Ipv4Net};
use luthier_env::{Env, RealDisk};
use luthier_net::{AttachKey, DiskIpam, Error, ErrorKind, NodeRanges, Overlay, Result};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};
use tokio::sync::{Mutex as AsyncMutex, Notify, RwLock};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// A smaller range has no address besides the network, gateway and broadcast addresses.
const MAX_PREFIX_BITS: u8 = 30;
/// Interface names hold the low 24 bits of an address.
const MIN_PREFIX_BITS: u8 = 8;

#[derive(Debug)]
pub(super) struct Node {
    pub(super) env: Env,
    pub(super) options: PtpOptions,
    pub(super) mtu: u32,
    pub(super) ipam: Arc<DiskIpam>,
    /// Every operation holds the read lock while it runs; teardown writes `true`.
    pub(super) closed: RwLock<bool>,
    /// Serializes the operations on each key.
    pub(super) keys: Mutex<BTreeMap<AttachKey, Weak<AsyncMutex<()>>>>,
    /// Serializes changes of the shared part. A pod without host ports never waits for it.
    pub(super) shared: AsyncMutex<Shared>,
    view: Mutex<View>,
    pub(super) converged: Notify,
}

/// The part of the shared state that is installed in the kernel.
#[derive(Debug, Default)]
pub(super) struct Shared {
    table: Table,
    sysctls: Option<BeforeForwarding>,
    /// The addresses of the nodes that have a route back to our pods.
    neighbours: Vec<IpAddr>,
    /// The settings that every veth has.
    side: Option<HostSide>,
    firewalls: BTreeSet<String>,
    pub(super) dns_server: Option<SocketAddrV4>,
}

/// The state that operations read without waiting. It changes only under [`Node::shared`].
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) saved: Saved,
    /// The gateway with its prefix length, once the device has it.
    pub(super) gateway: Option<Ipv4Net>,
    /// Whether the table was loaded.
    guarded: bool,
    /// The reason why the last convergence failed.
    failure: Option<Error>,
}

impl View {
    pub(super) fn host_side(&self) -> Option<HostSide> {
        self.gateway.map(|gateway| HostSide {
            gateway: gateway.addr(),
            route_localnet: self.guarded,
        })
    }

    /// Returns why no new pod can be attached, if that is so.
    pub(super) fn obstacle(&self) -> Option<String> {
        match (&self.failure, pod_range(&self.saved.ranges)) {
            (Some(failure), _) => Some(failure.to_string()),
            (None, Err(why)) => Some(why),
            (None, Ok(range)) if self.gateway.map(|g| g.trunc()) != Some(range) => {
                Some(format!("the pod range {range} is being set up"))
            }
            (None, Ok(_)) => None,
        }
    }
}

/// Returns the IPv4 range that pods get their addresses from, or why there is none.
pub(super) fn pod_range(ranges: &NodeRanges) -> std::result::Result<Ipv4Net, String> {
    let v4 = ranges.pods.iter().find(|range| range.addr().is_ipv4());
    match v4.or(ranges.pods.first()) {
        None => Err("the node has no pod range (spec.podCIDR) yet".to_owned()),
        Some(IpNet::V6(range)) => Err(format!(
            "the pod range {range} is IPv6; only IPv4 is served"
        )),
        Some(IpNet::V4(range)) => match range.prefix_len() {
            MIN_PREFIX_BITS..=MAX_PREFIX_BITS => Ok(range.trunc()),
            _ => Err(format!(
                "the pod range {range} must be between /{MIN_PREFIX_BITS} and /{MAX_PREFIX_BITS}"
            )),
        },
    }
}

impl Node {
    pub(super) async fn open(env: &Env, options: PtpOptions) -> Result<Self> {
        let (address, directory) = (options.node_address, options.ipam_directory());
        let mtu = move |netlink: &Netlink| device::link_mtu(netlink, address);
        let mtu = with_netlink(env, "open", "pod network", mtu).await?;
        let boot = fs::read_to_string(BOOT_ID).map_err(|e| Error::io("open", BOOT_ID, e))?;
        let disk = RealDisk::new(&directory);
        let disk = disk.map_err(|e| Error::io("open", directory.display().to_string(), e))?;
        let ipam = DiskIpam::open(env, Arc::new(disk), [], boot.trim())?;
        let mut saved = Saved::read(&options.state_file())?;
        saved
            .host_ports
            .retain(|(key, _)| ipam.lease(key).is_some());
        let further = saved.ranges.services.iter();
        let further = further.filter(|range| !options.services.contains(range));
        saved.ranges.services = options.services.iter().chain(further).copied().collect();
        if options.nft.is_none() && sysctl::rp_filter_is_loose().unwrap_or(true) {
            tracing::warn!(
                "pods can forge their source address: install nftables, or set \
                 net.ipv4.conf.all.rp_filter to 0 or 1"
            );
        }
        Ok(Self {
            env: env.clone(),
            mtu: options.mtu.unwrap_or(mtu),
            options,
            ipam: Arc::new(ipam),
            closed: RwLock::default(),
            keys: Mutex::default(),
            shared: AsyncMutex::default(),
            view: Mutex::new(View {
                saved,
                ..View::default()
            }),
            converged: Notify::new(),
        })
    }

    pub(super) fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn veth(&self, key: &AttachKey) -> Option<Veth> {
        Veth::of(self.options.id, key.clone(), self.ipam.lease(key)?)
    }

    /// Changes the saved state, on disk first. The argument proves that the lock is held.
    pub(super) async fn save(&self, _: &mut Shared, change: impl FnOnce(&mut Saved)) -> Result<()> {
        let mut next = self.view().saved.clone();
        change(&mut next);
        if next == self.view().saved {
            return Ok(());
        }
        let path = self.options.state_file();
        let subject = path.display().to_string();
        let written = self.env.blocking(move || next.write(&path).map(|()| next));
        let written = written.await.unwrap_or_else(|e| Err(io::Error::other(e)));
        self.view().saved = written.map_err(|e| Error::io("write", subject, e))?;
        Ok(())
    }

    /// Empties the saved state. Only the service ranges of the options stay in force.
    pub(super) async fn forget_ranges(&self) -> Result<()> {
        let mut shared = self.shared.lock().await;
        self.save(&mut shared, |saved| *saved = Saved::default())
            .await?;
        self.view().saved.ranges.services = self.options.services.clone();
        Ok(())
    }

    /// Converges the device, the table and the host ends of all veths to the saved state.
    pub(super) async fn converge(&self, shared: &mut Shared) -> Result<()> {
        let result = async {
            let gateway = self.converge_device(shared).await?;
            let loaded = self.load_table(shared, gateway, true).await;
            self.ipam.set_networks(gateway.map(|g| g.trunc().into()));
            {
                let mut view = self.view();
                view.gateway = gateway;
                view.guarded = self.options.nft.is_some() && loaded.is_ok();
            }
            loaded.and(self.converge_veths(shared).await)
        };
        let result = result.await;
        self.view().failure = result.clone().err();
        self.converged.notify_waiters();
        result
    }

    async fn converge_device(&self, shared: &mut Shared) -> Result<Option<Ipv4Net>> {
        let saved = self.view().saved.clone();
        let gateway = saved.pod_range.map(|range| {
            let first = Ipv4Addr::from(u32::from(range.network()) + 1);
            Ipv4Net::new_assert(first, range.prefix_len())
        });
        let mut services = saved.ranges.services;
        services.retain(|range| range.addr().is_ipv4());
        if let Some(dns) = self.options.dns_address.map(IpAddr::V4)
            && !services.iter().any(|range| range.contains(&dns))
        {
            services.push(dns.into());
        }
        let device = Device {
            id: self.options.id,
            cluster: self.options.cluster,
            mtu: self.mtu,
            gateway,
            services,
            local_services: self.options.nft.is_none(),
        };
        let (name, mut sysctls) = (device.id.device(), shared.sysctls.clone());
        let _lock = device::lock_namespace(&self.env).await?;
        let ensured = with_netlink(&self.env, "set up", &name, move |netlink| {
            device.delete_stale_addresses(netlink)?;
            if let Some(conflict) = device.conflict(netlink)? {
                return Ok(Err(conflict));
            }
            device.ensure(netlink, &mut sysctls)?;
            let mut neighbours = vec![];
            for address in saved.ranges.peers.into_iter().flat_map(|peer| peer.via) {
                if let Reach::OnLink(_) = reach(netlink, address)? {
                    neighbours.push(address);
                }
            }
            Ok(Ok((sysctls, neighbours)))
        });
        let ensured = ensured.await?;
        (shared.sysctls, shared.neighbours) = ensured.map_err(|k| Error::new(k, "set up", name))?;
        Ok(gateway)
    }

    pub(super) async fn load_table(
        &self,
        shared: &mut Shared,
        gateway: Option<Ipv4Net>,
        verify: bool,
    ) -> Result<()> {
        let Some(nft) = &self.options.nft else {
            return Ok(());
        };
        let saved = self.view().saved.clone();
        let pods = saved
            .ranges
            .peers
            .iter()
            .flat_map(|peer| &peer.pods)
            .copied();
        let nodes = shared
            .neighbours
            .iter()
            .map(|address| IpNet::from(*address));
        let addresses = veths(self.options.id, &self.ipam).map(|veth| veth.address.addr());
        let with_pod = |(key, port)| Some((port, self.veth(&key)?.address.addr()));
        let rules = Rules {
            id: self.options.id,
            gateway,
            cluster: pods.chain(nodes).filter(|n| n.addr().is_ipv4()).collect(),
            stale: addresses
                .filter(|address| gateway.is_some_and(|range| !range.contains(address)))
                .collect(),
            host_ports: saved.host_ports.into_iter().filter_map(with_pod).collect(),
            dns: self.options.dns_address.zip(shared.dns_server),
        };
        shared.table.load(&self.env, nft, &rules, verify).await
    }

    /// Repairs the host ends, and deletes those without a lease. Runs beside attach and detach.
    async fn converge_veths(&self, shared: &mut Shared) -> Result<()> {
        let Some(side) = self.view().host_side() else {
            return Ok(());
        };
        let (id, ipam) = (self.options.id, self.ipam.clone());
        let changed = shared.side != Some(side);
        with_netlink(&self.env, "repair", "pod interfaces", move |netlink| {
            // Links before leases: a lease exists for as long as its link does.
            let links = netlink.links()?;
            let leased = BTreeMap::from_iter(veths(id, &ipam).map(|v| (v.host_name.clone(), v)));
            let routes = BTreeSet::from_iter(netlink.own_routes()?);
            for link in links.iter().filter(|link| id.owns_veth(link)) {
                match leased.get(&link.name) {
                    None => netlink.delete_link(link)?,
                    Some(veth) if changed || !routes.contains(&veth.host_route(link, side)) => {
                        let repaired = veth.configure_host_end(netlink, link, side);
                        // A detach may have deleted it meanwhile.
                        let now = netlink.link(&link.name)?;
                        if now.is_some_and(|now| now.index == link.index) {
                            repaired?;
                        }
                    }
                    Some(_) => {}
                }
            }
            Ok(())
        })
        .await?;
        shared.side = Some(side);
        Ok(())
    }

    /// Warns once of each foreign chain that drops by default.
    pub(super) async fn check_firewalls(&self) -> Result<()> {
        let Some(nft) = &self.options.nft else {
            return Ok(());
        };
        let chains = firewall::dropping_chains(&self.env, nft).await?;
        let mut shared = self.shared.lock().await;
        for chain in chains.difference(&shared.firewalls) {
            tracing::warn!(
                "{chain} has policy drop and blocks pod traffic, unless it accepts packets from \
                 and to the interfaces {}*; docs/network.md has the commands",
                self.options.id.veth_prefix()
            );
        }
        shared.firewalls = chains;
        Ok(())
    }

    pub(super) async fn teardown(&self) -> Result<()> {
        let mut closed = self.closed.write().await;
        if std::mem::replace(&mut *closed, true) {
            return purge(&self.env, &self.options, None).await;
        }
        let kind = ErrorKind::NotReady("it was torn down".into());
        self.view().failure = Some(Error::new(kind, "use", "pod network"));
        let sysctls = self.shared.lock().await.sysctls.take();
        purge(&self.env, &self.options, sysctls).await
    }
}

fn veths(id: crate::NodeId, ipam: &DiskIpam) -> impl Iterator<Item = Veth> {
    let leases = ipam.leases().into_iter();
    leases.filter_map(move |(key, lease)| Veth::of(id, key, lease))
}

/// Removes everything of a node by its names alone, so that damaged state is no obstacle.
pub(super) async fn purge(
    env: &Env,
    options: &PtpOptions,
    sysctls: Option<BeforeForwarding>,
) -> Result<()> {
    let id = options.id;
    // The veths go before the table, which guards them.
    with_netlink(env, "tear down", "pod interfaces", move |netlink| {
        let links = netlink.links()?;
        let mut own = links.iter().filter(|link| id.owns_veth(link));
        own.try_for_each(|link| netlink.delete_link(link))
    })
    .await?;
    let table = match &options.nft {
        Some(nft) => nft.delete_table("ip", &id.table()).await,
        None => Ok(()),
    };
    let routes = HostGateway::new(env, id).teardown().await;
    let _lock = device::lock_namespace(env).await?;
    let remove = move |netlink: &Netlink| device::remove(netlink, id, sysctls);
    with_netlink(env, "tear down", id.device(), remove).await?;
    let (leases, state) = (options.ipam_directory(), options.state_file());
    if matches!(Saved::read(&state), Err(e) if matches!(e.kind, ErrorKind::Corrupt(_))) {
        fs::remove_file(&state).map_err(|e| Error::io("remove", state.display().to_string(), e))?;
    }
    match fs::remove_dir_all(&leases) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(Error::io("remove", leases.display().to_string(), e))
        }
        _ => table.and(routes),
    }
}
