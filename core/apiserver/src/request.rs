//! The attributes of a request, parsed from its method, path and query before any other stage.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/request/requestinfo.go`.

mod identity;
mod options;
mod selector;
mod write;

pub use identity::Identity;
pub use options::{DeleteOptions, Policy};
pub(crate) use options::{check_patch_options, check_write_options, integer};
pub use selector::Selector;
pub use write::{Operation, Write};

use http::{HeaderMap, Method, Uri, header};
use luthier_env::lock;
use luthier_object::kinds::Kind;
use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

/// A request without its body.
#[derive(Debug)]
pub struct Request {
    /// The authenticated user.
    pub identity: Identity,
    /// The verb and target.
    pub info: Info,
    /// The decoded query parameters, in order.
    pub query: Query,
    /// The request headers.
    pub headers: HeaderMap,
    /// The version that the client named, if [`in_version`](Self::in_version) has replaced it.
    pub(crate) original_version: Option<String>,
    notes: Arc<Mutex<Notes>>,
    /// The usage that earlier attempts have charged, in billionths, by quota, object and resource.
    pub(crate) charges: Mutex<BTreeMap<[String; 3], i128>>,
}

/// The additions of all stages to the response and to the audit event.
#[derive(Debug, Default)]
struct Notes {
    warnings: Vec<String>,
    annotations: BTreeMap<String, String>,
}

/// The attributes of a request that authorization uses, like Kubernetes' `RequestInfo`.
///
/// ```
/// use luthier_apiserver::request::{Info, Query};
///
/// let uri = "/api/v1/namespaces/default/pods".parse().unwrap();
/// let info = Info::new(&http::Method::GET, &uri, &Query::parse(""));
/// assert_eq!(info.verb, "list");
/// assert_eq!(info.namespace, "default");
/// assert_eq!(info.resource, "pods");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Info {
    /// The verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or
    /// `deletecollection`. For a non-resource path it is the HTTP method in lower case.
    pub verb: String,
    /// The path as received.
    pub path: String,
    /// Whether this is a resource request. If not, the fields below are empty.
    pub is_resource: bool,
    /// API group; empty for the core group.
    pub group: String,
    /// The API version.
    pub version: String,
    /// The plural resource name.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// The path after the subresource, for proxies.
    pub rest: String,
    /// The namespace. For a Namespace object it is the object's own name.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// The field selector of a list, watch or deletecollection, as received.
    pub fields: String,
}

/// The query parameters of a request.
///
/// ```
/// use luthier_apiserver::request::Query;
///
/// let query = Query::parse("watch=true&labelSelector=app%3Dweb");
/// assert!(query.is_on("watch"));
/// assert_eq!(query.get("labelSelector"), Some("app=web"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>, String);

impl Query {
    /// Parses a query string, without its `?`.
    pub fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|p| !p.is_empty());
        let decode = |text: &str| match memchr::memchr2(b'%', b'+', text.as_bytes()) {
            Some(_) => decode(&text.replace('+', " ")),
            None => text.to_owned(),
        };
        Self(
            pairs
                .map(|p| p.split_once('=').unwrap_or((p, "")))
                .map(|(k, v)| (decode(k), decode(v)))
                .collect(),
            text.to_owned(),
        )
    }

    /// Returns the query as it was sent, with its escapes.
    pub(crate) fn raw(&self) -> &str {
        &self.1
    }

    /// Returns the first value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    /// Returns the first value of a parameter, unless it is empty.
    pub fn some(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|v| !v.is_empty())
    }

    /// Returns all values of a parameter.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(k, _)| k == name)
            .map(|(_, v)| v.as_str())
    }

    /// Returns all parameters, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(k, v)| (k.as_str(), v.as_str()))
    }

    /// Returns whether a boolean parameter is present and neither `0` nor `false`.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|v| v != "0" && !v.eq_ignore_ascii_case("false"))
    }
}

pub(crate) fn decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut i = 0;
    while i < bytes.len() {
        let hex = |i: usize| char::from(*bytes.get(i)?).to_digit(16);
        match (bytes[i], hex(i + 1), hex(i + 2)) {
            (b'%', Some(a), Some(b)) => {
                out.push((a * 16 + b) as u8);
                i += 3;
            }
            (other, ..) => {
                out.push(other);
                i += 1;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Decodes a path. As in Kubernetes it is split afterwards, so that no name contains a slash.
fn decode_path(path: &str) -> Cow<'_, str> {
    if path.contains('%') {
        decode(path).into()
    } else {
        path.into()
    }
}

fn segments(decoded: &str) -> Vec<&str> {
    let mut parts = Vec::with_capacity(8);
    parts.extend(decoded.split('/').filter(|part| !part.is_empty()));
    parts
}

impl Info {
    /// Parses the attributes from a request's method, path and query.
    pub fn new(method: &Method, uri: &Uri, query: &Query) -> Self {
        let mut info = Self {
            // With room for the verb that replaces it in a resource request.
            verb: String::with_capacity("deletecollection".len()),
            path: uri.path().to_owned(),
            ..Self::default()
        };
        info.verb.push_str(method.as_str());
        info.verb.make_ascii_lowercase();

        // An empty segment names nothing, except in the path that a proxy passes on.
        if uri.path().contains("//")
            && let Some((path, _)) = uri.path().split_once("//")
        {
            let mut before = Self::default();
            before.locate(segments(&decode_path(path)).get(2..).unwrap_or_default());
            if !path.starts_with("/api/") || before.subresource != "proxy" {
                return info;
            }
        }
        let path = decode_path(uri.path());
        let parts = segments(&path);
        let rest = match parts.first().copied() {
            Some("api") if parts.len() >= 3 => {
                info.version = parts[1].into();
                &parts[2..]
            }
            Some("apis") if parts.len() >= 4 => {
                info.group = parts[1].into();
                info.version = parts[2].into();
                &parts[3..]
            }
            _ => return info,
        };
        info.is_resource = true;
        let verb = match *method {
            Method::POST => "create",
            Method::GET | Method::HEAD => "get",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        verb.clone_into(&mut info.verb);
        info.locate(rest);
        // Kubernetes authorizes the deprecated `/watch/` paths without their selectors.
        let by_prefix = info.verb == "watch";
        if info.name.is_empty() && info.verb == "get" {
            info.verb = if query.is_on("watch") {
                "watch"
            } else {
                "list"
            }
            .into();
        }
        if info.name.is_empty() && info.verb == "delete" {
            info.verb = "deletecollection".into();
        }
        if let "list" | "watch" | "deletecollection" = info.verb.as_str()
            && let Some(selector) = query.get("fieldSelector").filter(|_| !by_prefix)
        {
            selector.clone_into(&mut info.fields);
            // A rule with resourceNames allows a list or watch of that name, and no more.
            if info.verb != "deletecollection"
                && let Some(name) = info.selected("metadata.name")
                && !matches!(&*name, "." | "..")
                && !name.contains(['/', '%'])
            {
                info.name = name;
            }
        }
        info
    }

    /// Returns the value that the field selector requires of `field`.
    pub(crate) fn selected(&self, field: &str) -> Option<String> {
        let selector = Selector::parse("", &self.fields).ok()?;
        selector.only(field).map(str::to_owned)
    }

    /// Returns whether the path has a form under which `kind` is served.
    ///
    /// Authorization sees the namespace in the path. A cluster-scoped kind ignores it, so
    /// `/namespaces/A/namespaces/B` would be authorized in A and act on B.
    pub(crate) fn is_route_of(&self, kind: &Kind) -> bool {
        let path = decode_path(&self.path);
        // The segments after the version. Most requests are decided without them.
        let parts = || {
            let all = path.split('/').filter(|part| !part.is_empty());
            all.skip(if self.group.is_empty() { 2 } else { 3 })
        };
        let by_prefix = || parts().next() == Some("watch");
        let in_namespace = !self.namespace.is_empty();
        let scope_fits = if kind.namespaced {
            in_namespace || !by_prefix() || self.name.is_empty()
        } else if kind.group.is_empty() && kind.plural == "namespaces" {
            parts().nth(2 + usize::from(by_prefix())) != Some("namespaces")
        } else {
            !in_namespace
        };
        scope_fits && (self.rest.is_empty() || self.subresource == "proxy")
    }

    fn locate(&mut self, mut parts: &[&str]) {
        if parts.len() > 1 && parts[0] == "watch" {
            self.verb = "watch".into();
            parts = &parts[1..];
        }
        if parts.len() > 1 && parts[0] == "namespaces" {
            self.namespace = parts[1].into();
            let own = matches!(parts.get(2).copied(), Some("status" | "finalize"));
            if parts.len() > 2 && !own {
                parts = &parts[2..];
            }
        }
        let part = |i: usize| parts.get(i).copied().unwrap_or_default().to_owned();
        (self.resource, self.name, self.subresource) = (part(0), part(1), part(2));
        self.rest = parts.get(3..).unwrap_or_default().join("/");
    }
}

impl Request {
    /// Creates a request from its parsed parts.
    pub fn new(identity: Identity, info: Info, query: Query, headers: HeaderMap) -> Self {
        Self {
            identity,
            info,
            query,
            headers,
            original_version: None,
            notes: Arc::default(),
            charges: Mutex::default(),
        }
    }

    /// Returns a request by the same client for another target. Both share their warnings and audit
    /// annotations.
    pub(crate) fn retarget(&self, info: Info) -> Self {
        let is_same_resource = info.group == self.info.group && info.resource == self.info.resource;
        Self {
            identity: self.identity.clone(),
            info,
            query: self.query.clone(),
            headers: self.headers.clone(),
            original_version: self.original_version.clone().filter(|_| is_same_resource),
            notes: self.notes.clone(),
            charges: Mutex::default(),
        }
    }

    /// Returns this request in another version of its resource.
    pub(crate) fn in_version(&self, version: &str) -> Self {
        let mut request = self.retarget(self.info.clone());
        let replaced = std::mem::replace(&mut request.info.version, version.to_owned());
        request.original_version.get_or_insert(replaced);
        request
    }

    /// Returns whether the server itself sent this. A client can impersonate its name, but its
    /// request has a path.
    pub(crate) fn is_internal(&self) -> bool {
        self.info.path.is_empty() && self.identity.name == "system:apiserver"
    }

    /// Returns whether this is a server-side apply.
    pub(crate) fn is_apply(&self) -> bool {
        let media = self.header(header::CONTENT_TYPE).unwrap_or_default();
        self.info.verb == "patch" && media.starts_with("application/apply-patch+yaml")
    }

    /// Returns the value of a header, if it is text.
    pub fn header(&self, name: impl header::AsHeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns whether this is a dry run, which must change nothing.
    pub fn dry_run(&self) -> bool {
        self.query.get("dryRun") == Some("All")
    }

    /// Adds a warning to the response.
    pub fn warn(&self, message: impl Into<String>) {
        let message = message.into();
        let all = &mut self.notes().warnings;
        if all.len() < luthier_object::limits::MAX_WARNINGS && !all.contains(&message) {
            all.push(message);
        }
    }

    /// Returns the warnings so far.
    pub fn warnings(&self) -> Vec<String> {
        self.notes().warnings.clone()
    }

    /// Adds an annotation to the request's audit event. The first value of a key stays.
    pub fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        let all = &mut self.notes().annotations;
        all.entry(key.into()).or_insert_with(|| value.into());
    }

    /// Returns the audit annotations so far.
    pub fn annotations(&self) -> BTreeMap<String, String> {
        self.notes().annotations.clone()
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        lock(&self.notes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(method: Method, uri: &str) -> Info {
        let uri: Uri = uri.parse().unwrap();
        Info::new(&method, &uri, &Query::parse(uri.query().unwrap_or("")))
    }

    #[test]
    fn paths_are_read_as_verbs_on_resources() {
        for (method, uri, verb, group, namespace, resource, name, subresource) in [
            (Method::GET, "/api/v1/pods", "list", "", "", "pods", "", ""),
            (
                Method::GET,
                "/api/v1/namespaces/a/pods?watch=1",
                "watch",
                "",
                "a",
                "pods",
                "",
                "",
            ),
            (
                Method::GET,
                "/api/v1/pods?watch=false",
                "list",
                "",
                "",
                "pods",
                "",
                "",
            ),
            (
                Method::GET,
                "/api/v1/namespaces/a",
                "get",
                "",
                "a",
                "namespaces",
                "a",
                "",
            ),
            (
                Method::PUT,
                "/api/v1/namespaces/a/finalize",
                "update",
                "",
                "a",
                "namespaces",
                "a",
                "finalize",
            ),
            (
                Method::POST,
                "/api/v1/namespaces/a/pods/b/binding",
                "create",
                "",
                "a",
                "pods",
                "b",
                "binding",
            ),
            (
                Method::DELETE,
                "/apis/apps/v1/namespaces/a/deployments",
                "deletecollection",
                "apps",
                "a",
                "deployments",
                "",
                "",
            ),
            (
                Method::GET,
                "/api/v1/watch/pods",
                "watch",
                "",
                "",
                "pods",
                "",
                "",
            ),
            (
                Method::GET,
                "/api/v1/pods?fieldSelector=metadata.name%3Dx",
                "list",
                "",
                "",
                "pods",
                "x",
                "",
            ),
        ] {
            let i = info(method, uri);
            let got = (
                &*i.verb,
                &*i.group,
                &*i.namespace,
                &*i.resource,
                &*i.name,
                &*i.subresource,
            );
            assert_eq!(
                got,
                (verb, group, namespace, resource, name, subresource),
                "{uri}"
            );
        }
        let one = "/api/v1/watch/namespaces/a?fieldSelector=status.phase%3DActive";
        assert_eq!(info(Method::GET, one).name, "a");
        assert!(!info(Method::GET, "/apis/apps/v1").is_resource);
        assert_eq!(
            info(Method::GET, "/api/v1/nodes/n/proxy/logs/x").rest,
            "logs/x"
        );
    }
}
