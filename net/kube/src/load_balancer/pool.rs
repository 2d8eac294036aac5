use ipnet::IpNet;
use luthier_net::{Error, ErrorKind, IpFamily};
use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

/// The addresses that [`LoadBalancers`](crate::LoadBalancers) may assign.
///
/// It parses from a comma-separated list of CIDRs, ranges `FIRST-LAST` and single addresses. A CIDR
/// of more than two addresses leaves out its first one, and in IPv4 also its last.
///
/// # Examples
///
/// ```
/// use luthier_net_kube::AddressPool;
///
/// let pool: AddressPool = "192.0.2.240/28,2001:db8::10-2001:db8::1f".parse().unwrap();
/// assert!(pool.contains([192, 0, 2, 241].into()));
/// assert!(!pool.contains([192, 0, 2, 255].into()));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPool {
    /// The first and last address of each range, which are of one family.
    ranges: Vec<(IpAddr, IpAddr)>,
}

impl AddressPool {
    /// Returns whether it has no address.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether `address` is in the pool.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.overlaps(address.into())
    }

    /// Returns whether any address of `range` is in the pool.
    pub fn overlaps(&self, range: IpNet) -> bool {
        let mut ranges = self.ranges.iter();
        ranges.any(|(first, last)| *first <= range.broadcast() && range.network() <= *last)
    }

    /// Iterates over the addresses of `family`, in the order in which they were listed.
    pub(super) fn addresses(&self, family: IpFamily) -> impl Iterator<Item = IpAddr> {
        let ranges = self.ranges.iter();
        let ranges = ranges.filter(move |(first, _)| IpFamily::of(*first) == family);
        let numbers = ranges.flat_map(|(first, last)| number(*first)..=number(*last));
        numbers.map(move |number| address(family, number))
    }
}

impl FromStr for AddressPool {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = |part: &str| {
            range(part.trim()).map_err(|why| {
                let subject = format!("load balancer pool {part:?}");
                Error::new(ErrorKind::Failed(why.into()), "parse", subject)
            })
        };
        let parts = text.split(',').filter(|_| !text.is_empty());
        let ranges = parts.map(parse).collect::<Result<_, _>>()?;
        Ok(Self { ranges })
    }
}

impl fmt::Display for AddressPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.ranges.iter();
        let ranges = ranges.map(|(first, last)| format!("{first}-{last}"));
        f.write_str(&Vec::from_iter(ranges).join(","))
    }
}

fn range(text: &str) -> Result<(IpAddr, IpAddr), &'static str> {
    let (first, last) = match text.parse::<IpNet>() {
        Ok(net) if net != net.trunc() => return Err("the CIDR has host bits; give its network"),
        Ok(net) => {
            let family = IpFamily::of(net.addr());
            let edge = u128::from(net.max_prefix_len() - net.prefix_len() > 1);
            let broadcast = edge * u128::from(family == IpFamily::V4);
            let first = address(family, number(net.network()) + edge);
            (first, address(family, number(net.broadcast()) - broadcast))
        }
        Err(_) => {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let ends = first.parse().ok().zip(last.parse().ok());
            ends.ok_or("expected a CIDR, FIRST-LAST or an address")?
        }
    };
    if IpFamily::of(first) != IpFamily::of(last) || first > last {
        return Err("expected two addresses of one family, the lower one first");
    }
    let pool = AddressPool {
        ranges: vec![(first, last)],
    };
    let special = "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 224.0.0.0/3 ::/8 fe80::/10 ff00::/8";
    let mut special = special.split(' ').filter_map(|net| net.parse().ok());
    if special.any(|net| pool.overlaps(net)) {
        Err("it has loopback, link-local, multicast or reserved addresses")
    } else {
        Ok((first, last))
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address(family: IpFamily, number: u128) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::from_bits(number as u32).into(),
        IpFamily::V6 => Ipv6Addr::from_bits(number).into(),
    }
}
