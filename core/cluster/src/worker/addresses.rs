//! The choice of a node's addresses: at most one for each IP family.

use super::KnownRanges;
use crate::{Error, ErrorKind, machine};
use std::net::{IpAddr, Ipv4Addr};

/// The addresses that a node was given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given {
    primary: Option<IpAddr>,
    secondary: Option<IpAddr>,
}

impl Given {
    pub(super) fn new(primary: Option<IpAddr>, secondary: Option<IpAddr>) -> Result<Self, Error> {
        match primary.zip(secondary) {
            Some((a, b)) if a.is_ipv6() == b.is_ipv6() => {
                Err(Error::worded(ErrorKind::Config, |w| {
                    let option = w.pick("`with_secondary_address`", "--node-ip");
                    format!("{option}: {a} and {b} are of the same IP family; expected one of each")
                }))
            }
            _ => Ok(Self { primary, secondary }),
        }
    }

    /// Returns the node's addresses, the primary one first. A family of the cluster for which none
    /// was given gets the source address of its default route.
    pub(super) fn complete(self, ranges: &KnownRanges) -> Vec<IpAddr> {
        self.complete_with(ranges, machine::routed_address)
    }

    fn complete_with(
        self,
        ranges: &KnownRanges,
        routed: impl Fn(bool) -> Option<IpAddr>,
    ) -> Vec<IpAddr> {
        let is_ipv6 = match self.secondary {
            Some(secondary) => secondary.is_ipv4(),
            None => ranges.services.first().is_some_and(|r| r.addr().is_ipv6()),
        };
        let primary = self
            .primary
            .or_else(|| routed(is_ipv6))
            .or_else(|| routed(false));
        let primary = primary.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let other = primary.is_ipv4();
        let has_other = ranges.pods.iter().any(|r| r.addr().is_ipv6() == other);
        let found = || routed(other).filter(|_| has_other && !primary.is_loopback());
        let secondary = self.secondary.or_else(found);
        let secondary = secondary.filter(|ip| ip.is_ipv6() == other);
        [primary].into_iter().chain(secondary).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_gets_a_routed_address_for_each_family_of_the_cluster_that_it_was_not_given() {
        let (v4, v6, dual) = ("10.0.0.0/8", "fd00::/8", "10.0.0.0/8 fd00::/8");
        let routed = |is_ipv6| {
            if is_ipv6 { "2001:db8::1" } else { "192.0.2.1" }
                .parse()
                .ok()
        };
        for (given, cidrs, expected) in [
            ("", "", "192.0.2.1"),
            ("", v4, "192.0.2.1"),
            ("", v6, "2001:db8::1"),
            ("", dual, "192.0.2.1 2001:db8::1"),
            ("", "fd00::/8 10.0.0.0/8", "2001:db8::1 192.0.2.1"),
            ("127.0.0.1", dual, "127.0.0.1"),
            ("2001:db8::2", dual, "2001:db8::2 192.0.2.1"),
            ("192.0.2.2 2001:db8::2", v4, "192.0.2.2 2001:db8::2"),
        ] {
            let mut ips = given.split_whitespace().map(|ip| ip.parse().unwrap());
            let pods = Vec::from_iter(cidrs.split_whitespace().map(|r| r.parse().unwrap()));
            let services = pods.clone();
            let own = Given::new(ips.next(), ips.next()).unwrap();
            let all = own.complete_with(&KnownRanges { services, pods }, routed);
            let all = Vec::from_iter(all.iter().map(IpAddr::to_string));
            assert_eq!(all.join(" "), expected, "given `{given}` in {cidrs}");
        }
    }
}
