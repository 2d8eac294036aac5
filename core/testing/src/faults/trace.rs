//! The record of what processes send and receive, in the order in which the rules count it.

use crate::requests::Call;
use http::{StatusCode, request::Parts};
use luthier_apiserver::request::{Info, Query};
use serde_json::Value;
use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

/// The number of requests, and of events, that a trace keeps.
const MAX_TRACED: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) requests: Vec<TracedRequest>,
    /// The process and resource of each watch event.
    pub(crate) events: Vec<(String, String)>,
    /// The number of writes that the test itself has sent.
    pub(crate) phase: usize,
    /// The times and texts of what happened besides the processes' requests.
    pub(crate) notes: Vec<(Duration, String)>,
}

#[derive(Debug)]
pub(crate) struct TracedRequest {
    pub(crate) time: Duration,
    pub(crate) actor: String,
    pub(crate) info: Info,
    pub(crate) summary: String,
    /// A hash of the method, the URL and the body.
    pub(crate) fingerprint: u64,
    pub(crate) is_write: bool,
    pub(crate) is_event: bool,
    /// Whether it is a write that may name the version which its object must have.
    pub(crate) is_conditional: bool,
    /// Whether it is a list that any cache may serve, however old.
    pub(crate) accepts_stale: bool,
    /// Whether it asks a mock or a proxied server for a change.
    pub(crate) is_outside_write: bool,
    pub(crate) phase: usize,
    pub(crate) status: Option<u16>,
    /// The resource version that a write left, unless its object is an Event.
    pub(crate) version: String,
    /// The message of an error.
    pub(crate) message: String,
    /// The first field that the API found invalid.
    pub(crate) invalid_field: String,
}

impl Trace {
    /// Adds a request and returns its index, unless the trace is full.
    pub(super) fn add_request(
        &mut self,
        time: Duration,
        actor: &str,
        call: &Call,
        request: &Parts,
        body: &[u8],
    ) -> Option<usize> {
        let index = self.requests.len();
        if index == MAX_TRACED {
            return None;
        }
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let names_version = || String::from_utf8_lossy(body).contains("resourceVersion\"");
        let is_conditional = match &*call.info.verb {
            "update" => true,
            "patch" | "delete" => names_version(),
            _ => false,
        };
        self.requests.push(TracedRequest {
            time,
            is_conditional,
            accepts_stale: accepts_stale(&call.info, request),
            actor: actor.to_owned(),
            info: call.info.clone(),
            summary: call.to_string(),
            fingerprint: hasher.hash_one((&request.method, &request.uri, body)),
            is_write: call.is_write(),
            is_event: call.is_event(),
            is_outside_write: call.info.subresource == "proxy" && !request.method.is_safe(),
            phase: self.phase,
            status: None,
            version: String::new(),
            message: String::new(),
            invalid_field: String::new(),
        });
        Some(index)
    }

    pub(super) fn add_response(
        &mut self,
        index: usize,
        call: &Call,
        status: StatusCode,
        object: &Value,
    ) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let request = &mut self.requests[index];
        request.status = Some(status.as_u16());
        if !status.is_success() {
            request.message = text(&object["message"]);
            request.invalid_field = text(&object["details"]["causes"][0]["field"]);
        } else if !call.is_event() {
            request.version = text(&object["metadata"]["resourceVersion"]);
        }
    }

    pub(super) fn add_note(&mut self, time: Duration, text: String) {
        if self.notes.len() < MAX_TRACED {
            self.notes.push((time, text));
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.requests.len().max(self.events.len()) == MAX_TRACED
    }

    pub(super) fn add_event(&mut self, actor: &str, info: &Info) {
        if self.events.len() < MAX_TRACED {
            self.events.push((actor.to_owned(), resource_of(info)));
        }
    }
}

impl TracedRequest {
    pub(crate) fn is_success(&self) -> bool {
        self.status.is_some_and(|status| status < 300)
    }
}

/// Returns whether a request is a list with the version 0, which means "any".
pub(crate) fn accepts_stale(info: &Info, request: &Parts) -> bool {
    let query = || Query::parse(request.uri.query().unwrap_or_default());
    info.verb == "list" && query().some("resourceVersion") == Some("0")
}

/// Returns the resource as a rule names it, such as `sites.example.com/status`.
pub(crate) fn resource_of(info: &Info) -> String {
    let mut text = info.resource.clone();
    for (separator, part) in [('.', &info.group), ('/', &info.subresource)] {
        if !part.is_empty() {
            text.push(separator);
            text.push_str(part);
        }
    }
    text
}
