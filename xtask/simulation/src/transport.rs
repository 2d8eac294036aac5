//! Connections to the API servers: load balancing, crashes and stale watches.

use crate::{
    faults::{Fault, Faults},
    lock,
    model::SharedModel,
};
use futures::StreamExt;
use http::{Method, Request};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use luthier::{
    apiserver::{ApiServer, Identity},
    env::{Cancel, Env, select},
};
use std::{
    collections::BTreeMap,
    future::pending,
    sync::{Arc, Mutex},
};
use tower::{BoxError, service_fn};

/// The name of the garbage collector's clients, whose deletions are reported to the model.
pub(crate) const COLLECTOR_PREFIX: &str = "collector";

/// One run of an API server, from its start to its crash.
#[derive(Clone)]
pub(crate) struct Endpoint {
    api: ApiServer,
    /// Cancelled when the process dies and its connections are reset.
    reset: Cancel,
    /// Cancelled when the machine loses power and its connections go silent.
    silent: Cancel,
}

impl Endpoint {
    pub(crate) fn new(api: ApiServer) -> Self {
        Self {
            api,
            reset: Cancel::new(),
            silent: Cancel::new(),
        }
    }

    pub(crate) fn close(&self, power_cut: bool) {
        if power_cut { &self.silent } else { &self.reset }.cancel();
    }

    /// Runs `work` unless this server dies first.
    async fn while_alive<T>(&self, work: impl Future<Output = T>) -> Result<T, BoxError> {
        select! {
            () = self.reset.cancelled() => Err("connection reset by peer".into()),
            () = self.silent.cancelled() => pending().await,
            output = work => Ok(output),
        }
    }
}

/// The API servers that are up, and the state that every connection to them consults.
#[derive(Clone)]
pub(crate) struct Transport {
    env: Env,
    faults: Faults,
    model: SharedModel,
    endpoints: Arc<Mutex<BTreeMap<usize, Endpoint>>>,
}

impl Transport {
    pub(crate) fn new(env: Env, faults: Faults, model: SharedModel) -> Self {
        Self {
            env,
            faults,
            model,
            endpoints: Arc::default(),
        }
    }

    pub(crate) fn add(&self, master: usize, endpoint: Endpoint) {
        lock(&self.endpoints).insert(master, endpoint);
    }

    pub(crate) fn remove(&self, master: usize) -> Option<Endpoint> {
        lock(&self.endpoints).remove(&master)
    }

    /// Returns a client that sends each request to `master`, or to any master that is up.
    pub(crate) fn client(&self, name: &str, identity: Identity, master: Option<usize>) -> Client {
        let (this, name) = (self.clone(), name.to_owned());
        let mut rng = self.env.rng(&format!("balancer of {name}"));
        let service = service_fn(move |request: Request<Body>| {
            let endpoints = lock(&this.endpoints);
            let endpoint = match master {
                Some(master) => endpoints.get(&master),
                None => (endpoints.values()).nth(rng.below(endpoints.len().max(1) as u64) as usize),
            };
            let endpoint = endpoint.cloned();
            let (this, name, identity) = (this.clone(), name.clone(), identity.clone());
            async move {
                let endpoint = endpoint.ok_or("connection refused")?;
                let method = request.method().clone();
                let path = request.uri().path().to_owned();
                let is_watch = (request.uri().query()).is_some_and(|q| q.contains("watch=true"));
                let target = lock(&this.model).note_request(&name, &method, &path);
                let client = endpoint.api.client(identity);
                let response = endpoint.while_alive(client.send(request)).await??;
                if let Some(uid) = target
                    && method == Method::DELETE
                    && name.starts_with(COLLECTOR_PREFIX)
                    && response.status().is_success()
                {
                    lock(&this.model).note_collected(uid);
                }
                let resource = path.rsplit('/').next().unwrap_or_default().to_owned();
                let stale = is_watch.then_some(Fault::StaleWatch(name, resource));
                Ok::<_, BoxError>(response.map(|body| {
                    let state = (
                        Box::pin(body.into_data_stream()),
                        endpoint,
                        this.faults,
                        stale,
                    );
                    StreamBody::new(Box::pin(futures::stream::try_unfold(
                        state,
                        async |state| {
                            let (mut chunks, endpoint, faults, stale) = state;
                            let next = async {
                                let chunk = chunks.next().await;
                                if let Some(stale) = &stale {
                                    faults.ended(stale).await;
                                }
                                chunk
                            };
                            let chunk = endpoint.while_alive(next).await?.transpose()?;
                            let state = (chunks, endpoint, faults, stale);
                            Ok::<_, BoxError>(chunk.map(|chunk| (Frame::data(chunk), state)))
                        },
                    )))
                }))
            }
        });
        Client::new(service, "default")
    }
}
