//! The bound on connections that a port holds for callers that it does not know yet.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    net::{IpAddr, Ipv6Addr},
};

/// A queue of connections in which one source cannot displace the others.
///
/// Beyond its limit, it drops the oldest connection of the address that has most. A host can use
/// any address of its IPv6 /64, so those networks are compared first.
#[derive(Debug)]
pub struct SourceQueue<T> {
    /// Oldest first.
    entries: VecDeque<(IpAddr, T)>,
}

impl<T> Default for SourceQueue<T> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
        }
    }
}

impl<T> SourceQueue<T> {
    /// Adds a connection from `source`, and drops others until at most `limit` are left.
    pub fn push(&mut self, source: IpAddr, connection: T, limit: usize) {
        self.entries.push_back((source.to_canonical(), connection));
        while self.entries.len() > limit
            && let Some(position) = self.next_to_drop()
        {
            self.entries.remove(position);
        }
    }

    /// Removes and returns the newest connection.
    pub fn pop_newest(&mut self) -> Option<T> {
        self.entries.pop_back().map(|(_, connection)| connection)
    }

    /// Drops the connections for which `keeps` returns `false`.
    pub fn retain(&mut self, mut keeps: impl FnMut(&T) -> bool) {
        self.entries.retain(|(_, connection)| keeps(connection));
    }

    /// Returns the connections, oldest first.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, connection)| connection)
    }

    /// Returns the number of connections.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether there is no connection.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn next_to_drop(&self) -> Option<usize> {
        let mut sources = Vec::from_iter(self.entries.iter().map(|(source, _)| *source).zip(0..));
        sources.sort_unstable();

        let networks = sources.chunk_by(|a, b| network(a.0) == network(b.0));
        let addresses = networks.flat_map(|in_network| {
            let addresses = in_network.chunk_by(|a, b| a.0 == b.0);
            addresses
                .map(|at_address| (in_network.len(), at_address.len(), Reverse(at_address[0].1)))
        });
        addresses.max().map(|(.., Reverse(oldest))| oldest)
    }
}

fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_connection_of_the_largest_source_is_dropped() {
        for (sources, dropped) in [
            (["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"], 0),
            (["10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.3"], 1),
            (["10.0.0.1", "10.0.0.2", "10.0.0.3", "::ffff:10.0.0.3"], 2),
            (["fd00:1::1", "fd00:2::1", "fd00:2::2", "fd00:2::3"], 1),
            (["fd00::1", "fd00::2", "fd00::3", "fd00::3"], 2),
        ] {
            let mut queue = SourceQueue::default();
            for (number, source) in sources.iter().enumerate() {
                queue.push(source.parse().unwrap(), number, 3);
            }

            let left: Vec<_> = std::iter::from_fn(|| queue.pop_newest()).collect();
            let expected: Vec<_> = (0..4).rev().filter(|number| *number != dropped).collect();
            assert_eq!(left, expected, "{sources:?}");
        }
    }
}
