use super::{AddressRequest, Lease};
use crate::{AttachKey, ErrorKind, Route};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// The address pools and their leases. It does no I/O.
///
/// Each pool allocates round-robin, so a released address stays unused for as long as possible:
/// peers may still be sending to it.
#[derive(Clone, Debug)]
pub(crate) struct Pools {
    pools: Vec<Pool>,
    leases: BTreeMap<AttachKey, Lease>,
}

#[derive(Clone, Debug)]
struct Pool {
    network: IpNet,
    /// The first and last allocatable address.
    range: (u128, u128),
    next: u128,
    taken: BTreeSet<u128>,
}

impl Pools {
    pub(crate) fn new(networks: impl IntoIterator<Item = IpNet>) -> Self {
        Self {
            pools: networks.into_iter().map(Pool::new).collect(),
            leases: BTreeMap::new(),
        }
    }

    /// Replaces the networks. Every lease stays, also one that lies outside all of them.
    pub(crate) fn set_networks(&mut self, networks: impl IntoIterator<Item = IpNet>) {
        let mut next = Self::new(networks);
        for (key, lease) in std::mem::take(&mut self.leases) {
            next.insert(key, lease);
        }
        for pool in &mut next.pools {
            if let Some(old) = self.pools.iter().find(|old| old.network == pool.network) {
                pool.next = old.next;
            }
        }
        *self = next;
    }

    pub(crate) fn lease(&self, key: &AttachKey) -> Option<&Lease> {
        self.leases.get(key)
    }

    pub(crate) fn leases(&self) -> impl Iterator<Item = (&AttachKey, &Lease)> {
        self.leases.iter()
    }

    pub(crate) fn not_in(&self, live: &BTreeSet<AttachKey>) -> Vec<AttachKey> {
        let released = self.leases.keys().filter(|k| !live.contains(k));
        released.cloned().collect()
    }

    /// Returns a lease that is available now, without reserving its addresses.
    pub(crate) fn choose(&self, wanted: &AddressRequest) -> Result<Lease, ErrorKind> {
        for address in &wanted.addresses {
            if !self.pools.iter().any(|p| p.network.contains(address)) {
                return Err(ErrorKind::Taken(address.to_string()));
            }
        }
        let each = self.pools.iter().map(|pool| {
            let requested = wanted.addresses.iter().find(|a| pool.network.contains(*a));
            let address = match requested {
                Some(address) if pool.is_free(to_u128(*address)) => to_u128(*address),
                Some(address) => return Err(ErrorKind::Taken(address.to_string())),
                None => pool.next_free().ok_or(ErrorKind::Exhausted)?,
            };
            Ok(pool.with_prefix(address))
        });
        each.collect::<Result<_, _>>().map(routed_lease)
    }

    pub(crate) fn insert(&mut self, key: AttachKey, lease: Lease) {
        for (pool, address) in self.pool_slots(&lease) {
            self.pools[pool].taken.insert(address);
            self.pools[pool].next = address + 1;
        }
        self.leases.insert(key, lease);
    }

    pub(crate) fn remove(&mut self, key: &AttachKey) -> Option<Lease> {
        let lease = self.leases.remove(key)?;
        for (pool, address) in self.pool_slots(&lease) {
            self.pools[pool].taken.remove(&address);
        }
        Some(lease)
    }

    fn pool_slots(&self, lease: &Lease) -> Vec<(usize, u128)> {
        let each = lease.addresses.iter().filter_map(|a| {
            let pool = self
                .pools
                .iter()
                .position(|p| p.network.contains(&a.addr()))?;
            Some((pool, to_u128(a.addr())))
        });
        each.collect()
    }
}

impl Pool {
    fn new(network: IpNet) -> Self {
        let network = network.trunc();
        let first = to_u128(network.network());
        let last = to_u128(network.broadcast());
        // Excludes the network address, the gateway and the IPv4 broadcast address. A network of
        // one or two addresses has none of them.
        let range = match last - first {
            0 | 1 => (first, last),
            _ if network.addr().is_ipv4() => (first + 2, last - 1),
            _ => (first + 2, last),
        };
        Self {
            network,
            range,
            next: range.0,
            taken: BTreeSet::new(),
        }
    }

    fn is_free(&self, address: u128) -> bool {
        (self.range.0..=self.range.1).contains(&address) && !self.taken.contains(&address)
    }

    fn next_free(&self) -> Option<u128> {
        let (first, last) = self.range;
        if last < first {
            return None;
        }
        let start = self.next.clamp(first, last);
        let start = if self.next > last { first } else { start };
        self.first_free(start, last)
            .or_else(|| self.first_free(first, start))
    }

    /// Returns the lowest free address in `from..=to`.
    fn first_free(&self, from: u128, to: u128) -> Option<u128> {
        let mut address = from;
        for taken in self.taken.range(from..=to) {
            if *taken != address {
                break;
            }
            address += 1;
        }
        (address <= to).then_some(address)
    }

    fn with_prefix(&self, address: u128) -> IpNet {
        let address: IpAddr = match self.network {
            IpNet::V4(_) => Ipv4Addr::from(address as u32).into(),
            IpNet::V6(_) => Ipv6Addr::from(address).into(),
        };
        IpNet::new(address, self.network.prefix_len())
            .expect("the address has the family of its network")
    }
}

/// Builds a lease with a default route through the first address of each network. A network of
/// one or two addresses has no gateway.
pub(super) fn routed_lease(addresses: Vec<IpNet>) -> Lease {
    let large = addresses
        .iter()
        .filter(|a| a.max_prefix_len() - a.prefix_len() >= 2);
    let gateways = Vec::from_iter(large.map(|a| match a.network() {
        IpAddr::V4(first) => IpAddr::from(Ipv4Addr::from(u32::from(first) + 1)),
        IpAddr::V6(first) => IpAddr::from(Ipv6Addr::from(u128::from(first) + 1)),
    }));
    let default =
        |gateway: &IpAddr| Route::new(IpNet::new_assert(*gateway, 0).trunc(), Some(*gateway));
    let routes = gateways.iter().map(default).collect();
    Lease::new(addresses)
        .with_gateways(gateways)
        .with_routes(routes)
}

fn to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(a) => u128::from(u32::from(a)),
        IpAddr::V6(a) => u128::from(a),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: usize) -> AttachKey {
        AttachKey::new("pods", format!("s{n}"), "eth0")
    }

    fn pools(network: &str) -> Pools {
        Pools::new([network.parse::<IpNet>().unwrap()])
    }

    fn take(pools: &mut Pools, n: usize) -> Option<String> {
        let lease = pools.choose(&AddressRequest::default()).ok()?;
        let text = lease.addresses[0].addr().to_string();
        pools.insert(key(n), lease);
        Some(text)
    }

    #[test]
    fn pool_skips_network_gateway_and_broadcast_addresses() {
        let mut p = pools("10.1.2.0/29");
        let all: Vec<_> = std::iter::from_fn({
            let mut n = 0;
            move || {
                n += 1;
                take(&mut p, n)
            }
        })
        .collect();
        let want = ["10.1.2.2", "10.1.2.3", "10.1.2.4", "10.1.2.5", "10.1.2.6"];
        assert_eq!(all, want);
    }

    #[test]
    fn released_address_is_reused_only_after_wraparound() {
        let mut p = pools("10.1.2.0/29");
        assert_eq!(take(&mut p, 1).unwrap(), "10.1.2.2");
        p.remove(&key(1));
        assert_eq!(take(&mut p, 2).unwrap(), "10.1.2.3");
        for (n, want) in [
            (3, "10.1.2.4"),
            (4, "10.1.2.5"),
            (5, "10.1.2.6"),
            (6, "10.1.2.2"),
        ] {
            assert_eq!(take(&mut p, n).unwrap(), want);
        }
        assert!(take(&mut p, 7).is_none());
    }

    #[test]
    fn lease_has_a_default_route_through_the_first_address_of_each_family() {
        let networks = ["10.1.2.0/24", "fd00:1::/64"].map(|n| n.parse::<IpNet>().unwrap());
        let lease = Pools::new(networks).choose(&AddressRequest::default());
        let routes = lease.unwrap().routes.into_iter();
        let routes = routes.map(|r| format!("{} via {}", r.destination, r.gateway.unwrap()));
        let want = ["0.0.0.0/0 via 10.1.2.1", "::/0 via fd00:1::1"];
        assert_eq!(Vec::from_iter(routes), want);
    }

    #[test]
    fn leases_survive_a_change_of_networks_and_are_not_given_twice() {
        let mut p = pools("10.1.2.0/29");
        assert_eq!(take(&mut p, 1).unwrap(), "10.1.2.2");
        p.set_networks(["10.1.3.0/29".parse().unwrap()]);
        assert_eq!(take(&mut p, 2).unwrap(), "10.1.3.2");
        p.set_networks(["10.1.2.0/28".parse().unwrap()]);
        assert_eq!(take(&mut p, 3).unwrap(), "10.1.2.3");
        assert_eq!(p.leases().count(), 3);
    }

    #[test]
    fn pool_allocates_from_a_slash_32_and_a_slash_64() {
        assert_eq!(take(&mut pools("10.0.0.9/32"), 1).unwrap(), "10.0.0.9");
        assert_eq!(take(&mut pools("fd00:1::/64"), 1).unwrap(), "fd00:1::2");
    }
}
