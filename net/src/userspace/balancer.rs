use super::EndpointSockets;
use crate::Service;
use ipnet::IpNet;
use luthier_env::{Env, MonotonicTime, lock};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
};

/// The load balancer of one port. Each change replaces its whole service.
#[derive(Debug)]
pub(super) struct Balancer {
    state: Mutex<State>,
    pub(super) sockets: Arc<dyn EndpointSockets>,
}

#[derive(Debug)]
struct State {
    service: Service,
    /// The clients that get the service's internal endpoints.
    internal_clients: Arc<[IpNet]>,
    next_index: usize,
    /// The session affinity table: each client's endpoint and the time of its last use.
    clients: BTreeMap<IpAddr, (SocketAddr, MonotonicTime)>,
}

/// Maximum size of the affinity table. If expiry frees no entry, the table is cleared.
const MAX_AFFINITY_CLIENTS: usize = 65_536;

impl Balancer {
    pub(super) fn new(
        env: &Env,
        service: &Service,
        internal_clients: &Arc<[IpNet]>,
        sockets: Arc<dyn EndpointSockets>,
    ) -> Self {
        // A random offset keeps all ports from starting with the same endpoint.
        let next_index = env.rng(&service.name).below(1 << 16) as usize;
        let state = Mutex::new(State {
            service: service.clone(),
            internal_clients: internal_clients.clone(),
            next_index,
            clients: BTreeMap::new(),
        });
        Self { state, sockets }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn set(&self, service: &Service, internal_clients: &Arc<[IpNet]>) {
        let mut state = self.lock();
        state.internal_clients = internal_clients.clone();
        if state.service != *service {
            state.service = service.clone();
        }
    }

    /// Returns the endpoints to try for a new connection, in order.
    pub(super) fn choose(&self, client: IpAddr, now: MonotonicTime) -> Vec<SocketAddr> {
        let state = &mut *self.lock();
        let is_internal = || state.internal_clients.iter().any(|r| r.contains(&client));
        let internal = state.service.internal_endpoints.as_ref();
        let all = internal.filter(|_| is_internal());
        let all = all.unwrap_or(&state.service.endpoints);
        let mut order: Vec<_> = all.iter().map(|e| e.address).collect();
        if order.is_empty() || !state.service.admits(client) {
            return vec![];
        }
        let first = state.next_index % order.len();
        state.next_index = state.next_index.wrapping_add(1);
        order.rotate_left(first);
        if let Some(timeout) = state.service.affinity {
            let known = state.clients.get(&client);
            let known = known.filter(|(_, last)| now - *last < timeout);
            if let Some(at) = known.and_then(|(e, _)| order.iter().position(|o| o == e)) {
                order.swap(0, at);
            }
        }
        order
    }

    /// Records the client's endpoint for session affinity.
    pub(super) fn record_affinity(&self, client: IpAddr, endpoint: SocketAddr, now: MonotonicTime) {
        let state = &mut *self.lock();
        let Some(timeout) = state.service.affinity else {
            return;
        };
        if state.clients.len() >= MAX_AFFINITY_CLIENTS {
            state.clients.retain(|_, (_, last)| now - *last < timeout);
        }
        if state.clients.len() >= MAX_AFFINITY_CLIENTS {
            state.clients.clear();
        }
        state.clients.insert(client, (endpoint, now));
    }

    /// Returns whether the UDP flow of `client` to `endpoint` may go on.
    pub(super) fn keeps(&self, client: IpAddr, endpoint: SocketAddr) -> bool {
        let service = &self.lock().service;
        service.admits(client) && service.serving_endpoints().any(|e| e.address == endpoint)
    }
}
