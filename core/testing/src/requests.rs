//! The record of a request that a process or another named actor has sent.

use http::request::Parts;
use luthier_apiserver::request::{Info, Query};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, time::Duration};

/// The group of the requests that stand for calls to mocks. No API serves it.
pub(super) const MOCK_GROUP: &str = "mocks.luthier.test";
/// Subresources that stream or proxy, and store nothing.
const STREAMS: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];
/// Groups whose objects are questions, and are never stored.
const REVIEW_GROUPS: [&str; 2] = ["authentication.k8s.io", "authorization.k8s.io"];

/// A request to the API and its outcome, as listed by
/// [`TestCluster::requests`](super::TestCluster::requests).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request {
    /// The time on the cluster's monotonic clock at which it was sent.
    pub time: Duration,
    /// The name of the process or actor.
    pub actor: String,
    /// The verb, as in RBAC. An apply is a `patch`.
    pub verb: String,
    /// The resource with its subresource, such as `pods/status`, or the path if there is none.
    pub resource: String,
    /// The namespace, or empty.
    pub namespace: String,
    /// The name of the object, or empty.
    pub name: String,
    /// The HTTP status, or `None` if no response arrived.
    pub status: Option<u16>,
    /// The reason why the request failed, if it did.
    pub error: Option<String>,
    mock_call: Option<MockCall>,
}

/// An extension of the request that stands for a call to a mock. It holds the call as the program
/// made it, such as `POST cloud.test:80/buckets`, without the query, which may hold a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MockCall(pub(super) String);

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summary = match &self.mock_call {
            Some(MockCall(text)) => text.clone(),
            None => summary(&self.verb, &self.resource, &self.namespace, &self.name),
        };
        write!(
            f,
            "{:.3}s {}: {summary}:",
            self.time.as_secs_f64(),
            self.actor
        )?;
        if let Some(status) = self.status {
            write!(f, " {status}")?;
        }
        self.error
            .iter()
            .try_for_each(|error| write!(f, " {error}"))
    }
}

/// Returns lines for the last `limit` different `requests`, the oldest first. Many operators meet
/// the same 404 or 409 at every reconcile, which would crowd out the failure that matters.
pub(super) fn latest_distinct<'a>(
    requests: impl Iterator<Item = &'a Request>,
    limit: usize,
) -> Vec<String> {
    let mut latest = BTreeMap::<_, (usize, &Request, usize)>::new();
    for (position, request) in requests.enumerate() {
        let target = (
            &request.resource,
            &request.namespace,
            &request.name,
            &request.mock_call,
        );
        let outcome = (request.status, &request.error);
        let key = (&request.actor, &request.verb, target, outcome);
        let times = latest.get(&key).map_or(1, |&(_, _, times)| times + 1);
        latest.insert(key, (position, request, times));
    }

    let mut latest = Vec::from_iter(latest.into_values());
    latest.sort_by_key(|(position, ..)| *position);
    let kept = &latest[latest.len().saturating_sub(limit)..];
    let lines = kept.iter().map(|(_, request, times)| match times {
        1 => request.to_string(),
        _ => format!("{request} ({times} times)"),
    });
    lines.collect()
}

/// The verb and target of a request.
#[derive(Clone, Debug)]
pub(super) struct Call {
    /// For a create, `name` is the name in the body.
    pub(super) info: Info,
    generate_name: String,
    is_dry_run: bool,
    mock_call: Option<MockCall>,
}

impl Call {
    pub(super) fn new(request: &Parts, body: &[u8]) -> Self {
        let query = Query::parse(request.uri.query().unwrap_or_default());
        let mut info = Info::new(&request.method, &request.uri, &query);
        let mut generate_name = String::new();
        if info.verb == "create" && info.name.is_empty() {
            let object: Value = serde_json::from_slice(body).unwrap_or_default();
            let field = |name: &str| object["metadata"][name].as_str().unwrap_or_default();
            (info.name, generate_name) = (field("name").into(), field("generateName").into());
        }
        Self {
            info,
            generate_name,
            is_dry_run: query.some("dryRun").is_some(),
            mock_call: request.extensions.get().cloned(),
        }
    }

    /// Returns the path of its object, or the whole of a call to a mock.
    pub(super) fn target(&self) -> String {
        match &self.mock_call {
            Some(MockCall(text)) => text.clone(),
            None => path_of(&self.info),
        }
    }

    /// Returns whether the request asks to change stored state. The renewal of a Lease does not
    /// count, since a healthy leader renews for ever.
    pub(super) fn is_write(&self) -> bool {
        let info = &self.info;
        let is_update = matches!(&*info.verb, "update" | "patch");
        let is_renewal = is_update && info.group == "coordination.k8s.io";
        let stores = !self.is_dry_run
            && !self.is_stream()
            && !REVIEW_GROUPS.contains(&&*info.group)
            && info.subresource != "token";
        let modifies = is_update || matches!(&*info.verb, "create" | "delete" | "deletecollection");
        info.is_resource && modifies && stores && !is_renewal
    }

    pub(super) fn generates_name(&self) -> bool {
        self.info.name.is_empty() && !self.generate_name.is_empty()
    }

    pub(super) fn is_event(&self) -> bool {
        self.info.resource == "events" && matches!(&*self.info.group, "" | "events.k8s.io")
    }

    pub(super) fn is_watch(&self) -> bool {
        self.info.verb == "watch"
    }

    pub(super) fn is_stream(&self) -> bool {
        STREAMS.contains(&&*self.info.subresource)
    }

    pub(super) fn record(&self, time: Duration, actor: &str) -> Request {
        Request {
            time,
            actor: actor.to_owned(),
            verb: self.info.verb.clone(),
            resource: self.resource(),
            namespace: self.namespace().to_owned(),
            name: self.info.name.clone(),
            status: None,
            error: None,
            mock_call: self.mock_call.clone(),
        }
    }

    fn namespace(&self) -> &str {
        match &*self.info.resource {
            "namespaces" => "",
            _ => &self.info.namespace,
        }
    }

    fn resource(&self) -> String {
        match (self.info.is_resource, &*self.info.subresource) {
            (false, _) => self.info.path.clone(),
            (true, "") => self.info.resource.clone(),
            (true, subresource) => format!("{}/{subresource}", self.info.resource),
        }
    }
}

/// Writes a text that is the same in every run, such as `patch sites/status default/shop`.
impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(MockCall(text)) = &self.mock_call {
            return f.write_str(text);
        }
        let name = match self.info.name.rsplit_once('.') {
            // The name of an Event ends in the time of the system clock.
            Some((object, _)) if self.is_event() => format!("{object}.*"),
            _ if self.generates_name() => format!("{}*", self.generate_name),
            _ => self.info.name.clone(),
        };
        f.write_str(&summary(
            &self.info.verb,
            &self.resource(),
            self.namespace(),
            &name,
        ))
    }
}

/// Returns `NAMESPACE/NAME` or `NAME`, or nothing if the request names no object.
pub(super) fn path_of(info: &Info) -> String {
    if info.name.is_empty() || info.namespace.is_empty() || info.resource == "namespaces" {
        return info.name.clone();
    }
    format!("{}/{}", info.namespace, info.name)
}

fn summary(verb: &str, resource: &str, namespace: &str, name: &str) -> String {
    match (namespace, name) {
        ("", "") => format!("{verb} {resource}"),
        ("", name) => format!("{verb} {resource} {name}"),
        (namespace, "") => format!("{verb} {resource} in {namespace}"),
        (namespace, name) => format!("{verb} {resource} {namespace}/{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_that_change_stored_state_are_writes() {
        let leases = "/apis/coordination.k8s.io/v1/namespaces/a/leases";
        for (method, uri, is_write) in [
            ("POST", "/api/v1/namespaces/a/pods", true),
            ("DELETE", "/api/v1/namespaces/a/pods", true),
            ("POST", "/api/v1/namespaces/a/pods/b/eviction", true),
            ("POST", leases, true),
            ("PUT", &format!("{leases}/b"), false),
            ("GET", "/api/v1/namespaces/a/pods/b", false),
            ("PATCH", "/api/v1/namespaces/a/pods/b?dryRun=All", false),
            ("POST", "/api/v1/namespaces/a/pods/b/exec", false),
            (
                "POST",
                "/api/v1/namespaces/a/serviceaccounts/b/token",
                false,
            ),
            ("POST", "/apis/authentication.k8s.io/v1/tokenreviews", false),
        ] {
            let request = http::Request::builder().method(method).uri(uri);
            let (parts, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(
                Call::new(&parts, b"").is_write(),
                is_write,
                "{method} {uri}"
            );
        }
    }
}
