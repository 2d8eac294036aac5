use crate::Service;
use luthier_env::{Env, Mono};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// Where new connections of one port go. Replaced whole at each change.
#[derive(Debug)]
pub(super) struct Target(Mutex<State>);

#[derive(Debug)]
struct State {
    service: Service,
    turn: usize,
    /// Clients that stay where they were: since when they are silent.
    clients: BTreeMap<IpAddr, (SocketAddr, Mono)>,
}

/// Beyond it, clients that are told apart by address begin anew.
const MOST_CLIENTS: usize = 65_536;

impl Target {
    pub(super) fn new(env: &Env, service: &Service) -> Self {
        // Not every port begins with the same endpoint
        let turn = env.rng(&service.name).below(1 << 16) as usize;
        Self(Mutex::new(State {
            service: service.clone(),
            turn,
            clients: BTreeMap::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, service: &Service) {
        let mut state = self.lock();
        if state.service != *service {
            state.service = service.clone();
        }
    }

    /// The endpoints to try for a new connection, in this order.
    pub(super) fn choose(&self, client: IpAddr, now: Mono) -> Vec<SocketAddr> {
        let state = &mut *self.lock();
        let all = &state.service.endpoints;
        let mut order: Vec<_> = all.iter().map(|e| e.address).collect();
        if order.is_empty() || !state.service.admits(client) {
            return vec![];
        }
        let first = state.turn % order.len();
        state.turn = state.turn.wrapping_add(1);
        order.rotate_left(first);
        if let Some(silence) = state.service.affinity {
            let known = state.clients.get(&client);
            let known = known.filter(|(_, last)| now - *last < silence);
            if let Some(at) = known.and_then(|(e, _)| order.iter().position(|o| o == e)) {
                order.swap(0, at);
            }
        }
        order
    }

    /// A client talks to an endpoint.
    pub(super) fn chosen(&self, client: IpAddr, endpoint: SocketAddr, now: Mono) {
        let state = &mut *self.lock();
        let Some(silence) = state.service.affinity else {
            return;
        };
        if state.clients.len() >= MOST_CLIENTS {
            state.clients.retain(|_, (_, last)| now - *last < silence);
        }
        if state.clients.len() >= MOST_CLIENTS {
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
