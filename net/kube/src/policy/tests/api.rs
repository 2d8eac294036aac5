//! An API server in memory that lists and watches, and whose watches can be held back.

use futures::{StreamExt, channel::mpsc};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use kube::{Client, client::Body};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
};

#[derive(Clone, Debug, Default)]
pub(super) struct Server(pub(super) Arc<Mutex<State>>);

#[derive(Debug, Default)]
pub(super) struct State {
    /// The resource and the event of each version.
    log: Vec<(&'static str, Value)>,
    /// The resource of each watch, and the version that it has reached.
    watches: Vec<(String, usize, mpsc::UnboundedSender<Value>)>,
    is_held: bool,
    pub(super) is_down: bool,
    /// The body of each request that is not a GET.
    pub(super) writes: Vec<Value>,
}

impl Server {
    pub(super) fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect_bytes().await.unwrap();
                let (sender, lines) = mpsc::unbounded();
                let mut state = server.0.lock().unwrap();
                let status = match head.method {
                    Method::GET => state.get(&head.uri, sender),
                    _ => {
                        let object: Value = serde_json::from_slice(&body).unwrap();
                        sender.unbounded_send(object.clone()).unwrap();
                        state.writes.push(object);
                        200
                    }
                };
                let frame = |line: Value| Frame::data(format!("{line}\n").into());
                let frames = lines.map(move |line| Ok::<_, Infallible>(frame(line)));
                Response::builder()
                    .status(status)
                    .body(StreamBody::new(frames))
            }
        });
        Client::new(service, "default")
    }

    /// Records an event of the kind `ADDED`, `MODIFIED` or `DELETED`.
    pub(super) fn write(&self, resource: &'static str, kind: &str, mut object: Value) {
        let mut state = self.0.lock().unwrap();
        object["metadata"]["resourceVersion"] = (state.log.len() + 1).to_string().into();
        state
            .log
            .push((resource, json!({ "type": kind, "object": object })));
        state.deliver();
    }

    pub(super) fn hold_watches(&self, is_held: bool) {
        let mut state = self.0.lock().unwrap();
        state.is_held = is_held;
        state.deliver();
    }

    pub(super) fn is_watched(&self, resource: &str) -> bool {
        let state = self.0.lock().unwrap();
        let mut watches = state.watches.iter();
        watches.any(|(watched, _, sender)| watched == resource && !sender.is_closed())
    }
}

impl State {
    fn get(&mut self, uri: &http::Uri, response: mpsc::UnboundedSender<Value>) -> u16 {
        let (prefix, resource) = uri.path().rsplit_once('/').unwrap();
        let query = uri.query().unwrap_or_default().split('&');
        let query = BTreeMap::from_iter(query.filter_map(|pair| pair.split_once('=')));
        if self.is_down || query.contains_key("sendInitialEvents") {
            return 503;
        }
        if query.contains_key("watch") {
            let version = query["resourceVersion"].parse().unwrap();
            self.watches.push((resource.into(), version, response));
            self.deliver();
            return 200;
        }
        let namespace = prefix.split_once("/namespaces/").map(|(_, name)| name);
        let mut objects = BTreeMap::new();
        for (_, event) in self.log.iter().filter(|(r, _)| *r == resource) {
            let meta = &event["object"]["metadata"];
            let key = (meta["namespace"].as_str(), meta["name"].as_str());
            objects.remove(&key);
            if event["type"] != "DELETED" && (namespace.is_none() || namespace == key.0) {
                objects.insert(key, &event["object"]);
            }
        }
        let (version, items) = (self.log.len().to_string(), Vec::from_iter(objects.values()));
        let list = json!({ "metadata": { "resourceVersion": version }, "items": items });
        response.unbounded_send(list).unwrap();
        200
    }

    fn deliver(&mut self) {
        for (resource, version, sender) in self.watches.iter_mut().filter(|_| !self.is_held) {
            for (_, event) in self.log[*version..].iter().filter(|(r, _)| r == resource) {
                let _ = sender.unbounded_send(event.clone());
            }
            *version = self.log.len();
        }
    }
}
