//! A driver in the test's process, which records its calls and fails them on request.

use crate::api::{
    self, Capabilities, Capability, Choice, ExpandRequest, NodeInfo, PathRequest, PublishRequest,
    StageRequest, Stats, Topology, Usage,
};
use luthier_env::{Cancel, Env, lock};
use luthier_plugins::{Code, RpcError, Server, bind};
use prost::Message;
use std::{
    collections::BTreeMap,
    fs,
    future::ready,
    path::Path,
    sync::{Arc, Mutex},
};

pub(super) const NAME: &str = "fake.example";
pub(super) const ZONE_LABEL: &str = "fake.example/zone";

#[derive(Clone, Default)]
pub(super) struct FakeDriver(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The method and the encoded request of each call that changes a volume.
    calls: Vec<(&'static str, Vec<u8>)>,
    failures: BTreeMap<&'static str, Code>,
    /// Calls of a method wait until its token is cancelled.
    holds: BTreeMap<&'static str, Cancel>,
    max_volumes: i64,
    is_minimal: bool,
}

impl FakeDriver {
    pub(super) fn serve(&self, env: &Env, socket: &Path) {
        let state = self.0.clone();
        let info = move |(): ()| {
            let segments = [(ZONE_LABEL.to_owned(), "a".to_owned())].into();
            ready(Ok(NodeInfo {
                node_id: "machine".into(),
                max_volumes: lock(&state).max_volumes,
                topology: Some(Topology { segments }),
            }))
        };
        let all = [api::CAN_STAGE, api::CAN_MEASURE, api::CAN_EXPAND];
        let all = Vec::from(all.map(|value| Capability {
            rpc: Some(Choice { value }),
        }));
        let state = self.0.clone();
        let capabilities = move |(): ()| {
            let state = lock(&state);
            ready(match state.failures.get(api::GET_CAPABILITIES) {
                Some(code) => Err(RpcError::new(*code, "the driver has crashed")),
                None if state.is_minimal => Ok(Capabilities { all: Vec::new() }),
                None => Ok(Capabilities { all: all.clone() }),
            })
        };
        let usage = vec![Usage {
            available: 6,
            total: 10,
            used: 4,
            unit: api::UNIT_BYTES,
        }];

        let server = Server::new(env.clone())
            .with_unary(api::GET_INFO, info)
            .with_unary(api::GET_CAPABILITIES, capabilities)
            .with_unary(api::GET_STATS, move |_: PathRequest| {
                ready(Ok(Stats {
                    usage: usage.clone(),
                }))
            });
        let server = self.add::<StageRequest>(server, api::STAGE, |_| {});
        let server = self.add::<PathRequest>(server, api::UNSTAGE, |_| {});
        let server = self.add::<PathRequest>(server, api::UNPUBLISH, |_| {});
        let server = self.add::<ExpandRequest>(server, api::EXPAND, |_| {});
        let server = self.add::<PublishRequest>(server, api::PUBLISH, |request| {
            match request.capability.unwrap().block {
                Some(()) => fs::write(request.target_path, "").unwrap(),
                None => fs::create_dir_all(request.target_path).unwrap(),
            }
        });
        env.spawn("driver", server.serve(bind(socket).unwrap(), Cancel::new()))
            .detach();
    }

    fn add<Q>(&self, server: Server, method: &'static str, effect: fn(Q)) -> Server
    where
        Q: Message + Default + 'static,
    {
        let state = self.0.clone();
        server.with_unary(method, move |request: Q| {
            let mut state = lock(&state);
            state.calls.push((method, request.encode_to_vec()));
            let failure = state.failures.get(method).copied();
            let hold = state.holds.get(method).cloned();
            let is_minimal = state.is_minimal;
            async move {
                if let Some(hold) = hold {
                    hold.cancelled().await;
                }
                if let Some(code) = failure {
                    return Err(RpcError::new(code, "the disk is on fire"));
                }
                if !is_minimal {
                    effect(request);
                }
                Ok(())
            }
        })
    }

    pub(super) fn fail(&self, method: &'static str, code: Code) {
        lock(&self.0).failures.insert(method, code);
    }

    /// Makes it a driver without capabilities, whose calls succeed and create nothing.
    pub(super) fn make_minimal(&self) {
        lock(&self.0).is_minimal = true;
    }

    pub(super) fn recover(&self) {
        lock(&self.0).failures.clear();
    }

    /// Keeps the calls of a method from returning until the result is cancelled.
    pub(super) fn hold(&self, method: &'static str) -> Cancel {
        lock(&self.0).holds.entry(method).or_default().clone()
    }

    pub(super) fn set_max_volumes(&self, count: i64) {
        lock(&self.0).max_volumes = count;
    }

    /// Returns the methods that were called, without immediate repetitions.
    pub(super) fn calls(&self) -> Vec<&'static str> {
        let mut calls = Vec::from_iter(lock(&self.0).calls.iter().map(|(method, _)| *method));
        calls.dedup();
        calls
    }

    pub(super) fn requests<Q: Message + Default>(&self, method: &str) -> Vec<Q> {
        let state = lock(&self.0);
        let calls = state.calls.iter().filter(|(called, _)| *called == method);
        calls
            .map(|(_, bytes)| Q::decode(&bytes[..]).unwrap())
            .collect()
    }
}
