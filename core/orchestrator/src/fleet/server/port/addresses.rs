//! A cache of the servers' addresses, which each response carries.
//!
//! Reading Raft's members wakes the store's thread, and waits for any sync that it is in.

use crate::fleet::server::backend::Servers;
use luthier_env::{MonotonicTime, lock};
use std::{net::SocketAddr, sync::Mutex, time::Duration};

const MAX_AGE: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Addresses(Mutex<Option<Reading>>);

/// The IP addresses of the servers, and the `HOST:PORT` of those that advertise a name.
type Listed = (Vec<SocketAddr>, Vec<String>);

struct Reading {
    addresses: Listed,
    was_alone: bool,
    expires: MonotonicTime,
}

impl Addresses {
    /// Returns the addresses of `servers`. They may be slightly old for a caller that `is_frequent`,
    /// as an agent is. A client may not call again before it needs them.
    pub(super) async fn get(
        &self,
        now: MonotonicTime,
        servers: &Servers,
        is_frequent: bool,
    ) -> Listed {
        let is_alone = matches!(servers, Servers::Raft(store) if store.is_alone());
        if let Some(last) = &*lock(&self.0)
            && now < last.expires
            && last.was_alone == is_alone
            && (is_alone || is_frequent)
        {
            return last.addresses.clone();
        }

        let mut names = servers.addresses().await;
        let ips = names.iter().flat_map(|text| text.parse()).collect();
        names.retain(|text| text.parse::<SocketAddr>().is_err());
        let addresses = (ips, names);
        *lock(&self.0) = Some(Reading {
            addresses: addresses.clone(),
            was_alone: is_alone,
            expires: now + MAX_AGE,
        });
        addresses
    }
}
