//! A limit on concurrent work that one client cannot use up.

use std::{collections::BTreeMap, net::IpAddr};

#[derive(Debug)]
pub(super) struct Quota {
    free: usize,
    per_client: usize,
    used: BTreeMap<IpAddr, usize>,
}

impl Quota {
    pub(super) fn new(total: usize, per_client: usize) -> Self {
        Self {
            free: total,
            per_client,
            used: BTreeMap::new(),
        }
    }

    /// Takes a slot for `client`, or returns false.
    pub(super) fn acquire(&mut self, client: IpAddr) -> bool {
        if self.free == 0 || self.used.get(&client) >= Some(&self.per_client) {
            return false;
        }
        self.free -= 1;
        *self.used.entry(client).or_default() += 1;
        true
    }

    pub(super) fn release(&mut self, client: IpAddr) {
        if let Some(used) = self.used.get_mut(&client) {
            self.free += 1;
            *used -= 1;
            if *used == 0 {
                self.used.remove(&client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_at_its_limit_leaves_slots_for_others() {
        let [a, b, c] = [1, 2, 3].map(|n| IpAddr::from([10, 0, 0, n]));
        let mut quota = Quota::new(3, 2);
        let granted = [a, a, a, b, c].map(|client| quota.acquire(client));
        assert_eq!(granted, [true, true, false, true, false]);
        quota.release(b);
        assert_eq!([quota.acquire(a), quota.acquire(c)], [false, true]);
    }
}
