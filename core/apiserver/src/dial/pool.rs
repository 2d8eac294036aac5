//! Open connections that later requests can use.

use super::{Owner, exchange::Sender, target::Chooser, tls};
use luthier_env::{MonotonicTime, lock};
use luthier_outbound::Proxy;
use std::{collections::VecDeque, sync::Mutex, time::Duration};

/// A connection is not reused after this time. Go's API servers close it at 90 s.
const MAX_IDLE_TIME: Duration = Duration::from_secs(45);
const MAX_CONNECTIONS: usize = 256;

/// The peer of a connection, and the options under which it was accepted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) port: u16,
    pub(super) host: String,
    /// Nodes of different sites may have the same address.
    pub(super) owner: Option<Owner>,
    pub(super) chooser: Chooser,
    pub(super) proxy: Option<Proxy>,
    pub(super) tls: Option<tls::Options>,
}

/// Connections in the order of their last use. One that leaves the pool finishes its response.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<VecDeque<(Route, Sender, MonotonicTime)>>);

impl Pool {
    /// Removes and returns the newest connection whose last response has ended.
    pub(super) fn take(&self, route: &Route, now: MonotonicTime) -> Option<Sender> {
        let mut all = lock(&self.0);
        all.retain(|(_, sender, used)| !sender.is_closed() && now < *used + MAX_IDLE_TIME);
        let index = all
            .iter()
            .rposition(|(to, sender, _)| sender.is_ready() && to == route)?;
        all.remove(index).map(|(_, sender, _)| sender)
    }

    pub(super) fn put(&self, route: Route, sender: Sender, now: MonotonicTime) {
        let mut all = lock(&self.0);
        if all.len() == MAX_CONNECTIONS {
            all.pop_front();
        }
        all.push_back((route, sender, now));
    }
}
