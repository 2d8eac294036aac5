//! A map from disjoint address ranges to their owners.

use ipnet::IpNet;
use std::{collections::BTreeMap, net::IpAddr};

/// The key is a range's first address. All IPv4 addresses sort before those of IPv6.
#[derive(Debug)]
pub(crate) struct RangeMap<T>(BTreeMap<IpAddr, (IpNet, T)>);

impl<T> Default for RangeMap<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> RangeMap<T> {
    /// Adds a range, in place of one with the same first address.
    pub(crate) fn insert(&mut self, range: IpNet, owner: T) {
        self.0.insert(range.network(), (range, owner));
    }

    pub(crate) fn remove_if(&mut self, range: IpNet, is_owner: impl FnOnce(&T) -> bool) {
        let first = range.network();
        if self.0.get(&first).is_some_and(|(_, owner)| is_owner(owner)) {
            self.0.remove(&first);
        }
    }

    /// Returns the owner of a range that shares an address with `range`.
    pub(crate) fn overlapping(&self, range: IpNet) -> Option<&T> {
        let (_, (last, owner)) = self.0.range(..=range.broadcast()).next_back()?;
        (last.broadcast() >= range.network()).then_some(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_overlaps_those_inside_and_around_it_in_its_own_family() {
        let mut map = RangeMap::default();
        map.insert("10.42.1.0/24".parse().unwrap(), 'a');
        map.insert("10.42.3.0/24".parse().unwrap(), 'b');
        for (range, owner) in [
            ("10.42.1.255/32", Some(&'a')),
            ("10.42.2.0/24", None),
            ("10.42.2.0/23", Some(&'b')),
            ("10.42.0.255/32", None),
            ("::/0", None),
        ] {
            assert_eq!(map.overlapping(range.parse().unwrap()), owner, "{range}");
        }
    }
}
