//! The audit event of one request, which grows from stage to stage.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/audit.go`.

use super::{
    Origin,
    log::Sink,
    policy::{Extent, LEVELS, Level, STAGES, Stage},
};
use crate::{
    extend::Outcome,
    registry::{Call, List, Reply},
    request::{Identity, Info, Request},
    response::{ApiResponse, Attachment},
};
use bytes::Bytes;
use http::header;
use luthier_env::lock;
use luthier_object::{
    body::{self, Validation},
    kinds::Kind,
    limits::abridged,
    schema,
    status::Status,
    tree::Tree,
    wire,
};
use serde_json::Value;
use std::{
    fmt,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
};

const MAX_USER_AGENT_BYTES: usize = 1024;
/// The size above which a list is left out of its event.
const MAX_LIST_BYTES: usize = 8 << 20;

/// The record of a request. Its last event is logged when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Record(Arc<Mutex<Event>>);

struct Event {
    sink: Arc<Sink>,
    extent: Extent,
    tree: Tree,
    /// The source of annotations.
    request: Option<Request>,
    last_stage: Stage,
}

impl Record {
    pub(super) fn begin(
        sink: Arc<Sink>,
        mut extent: Extent,
        origin: Origin<'_>,
        user: Option<&Identity>,
        info: &Info,
    ) -> Self {
        let mut tree = describe(extent.level, origin, info);
        tree.set(tree.root(), "requestReceivedTimestamp", &*sink.time());
        tree.object_at(tree.root(), "user");
        if !info.is_resource {
            extent.level = Level::Metadata;
        }
        // As in Kubernetes, a failed authentication has this one event.
        let mut event = Event {
            sink,
            extent,
            tree,
            request: None,
            last_stage: Stage::ResponseStarted,
        };
        if let Some(user) = user {
            event.set("user", &user.user_info());
            event.log(Stage::RequestReceived);
            event.last_stage = Stage::ResponseComplete;
        }
        Self(Arc::new(Mutex::new(event)))
    }

    pub(crate) fn impersonated(&self, user: &Identity) {
        self.event().set("impersonatedUser", &user.user_info());
    }

    /// Includes the annotations that `request` has at each later stage.
    pub(crate) fn follow(&self, request: &Request) {
        self.event().request = Some(request.retarget(Info::default()));
    }

    /// Records the body of a write. One that cannot be decoded is left out.
    pub(crate) fn request_body(&self, kind: &Kind, request: &Request, body: &Bytes) {
        let event = &mut *self.event();
        let verb = &*request.info.verb;
        // The name of a new object is only in the body.
        if body.is_empty() || event.extent.level < Level::Request && verb != "create" {
            return;
        }
        let object = match verb {
            "create" | "update" => event.decode(kind, request, body),
            _ if wire::is_protobuf(body) => wire::protobuf::delete_options(body).ok(),
            _ => Tree::parse(body.clone())
                .ok()
                .or_else(|| Tree::parse(wire::from_yaml_bytes(body).ok()?.0.into()).ok()),
        };
        if let Some(object) = object.filter(|_| event.extent.level >= Level::Request) {
            event.set_object("requestObject", object);
        }
    }

    pub(crate) fn has_response_object(&self) -> bool {
        self.event().extent.level >= Level::RequestResponse
    }

    /// Records the result of a call. Stored objects are logged in the version in which they are stored.
    pub(crate) fn reply(&self, call: &Call, reply: &Reply) {
        if let Reply::Outcome(Outcome::Success(status)) = reply {
            return self.failed(status);
        }
        let mut event = self.event();
        let object = match reply {
            _ if event.extent.level < Level::RequestResponse => return,
            Reply::Stored(_, object) => object.tree(),
            Reply::Outcome(Outcome::Object(_, object)) => object.clone(),
            Reply::Outcome(Outcome::List(items)) => list_of(&call.kind, &mut items.iter().cloned()),
            Reply::List(List { objects, .. })
                if objects
                    .iter()
                    .map(|object| object.stored().len())
                    .sum::<usize>()
                    > MAX_LIST_BYTES =>
            {
                return call.request.annotate("audit.k8s.io/truncated", "true");
            }
            Reply::List(list) => list_of(
                &call.kind,
                &mut list.objects.iter().map(|object| object.tree()),
            ),
            Reply::Outcome(_) | Reply::Watch(_) => return,
        };
        event.set_object("responseObject", object);
    }

    /// Records the Status that is the response.
    pub(crate) fn failed(&self, status: &Status) {
        let mut event = self.event();
        let mut json = status.to_json();
        if event.extent.level == Level::RequestResponse {
            event.set("responseObject", &json);
        }
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| name != "kind" && name != "apiVersion");
        }
        event.set("responseStatus", &json);
    }

    pub(crate) fn panicked(&self) {
        self.event().last_stage = Stage::Panic;
    }

    /// Records the head of the response. A body that is still to be made keeps the record open.
    pub(crate) fn respond(&self, mut response: ApiResponse, is_long_running: bool) -> ApiResponse {
        let mut event = self.event();
        let tree = &mut event.tree;
        let status = tree.object_at(tree.root(), "responseStatus");
        tree.object_at(status, "metadata");
        tree.set(status, "code", i64::from(response.code));
        if is_long_running && matches!(event.last_stage, Stage::ResponseComplete) {
            event.log(Stage::ResponseStarted);
        }
        response.body.attach(self.clone());
        response
    }

    fn event(&self) -> MutexGuard<'_, Event> {
        lock(&self.0)
    }
}

impl Attachment for Record {}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record").finish_non_exhaustive()
    }
}

impl Event {
    fn set(&mut self, field: &str, value: &Value) {
        if let Err(error) =
            self.tree
                .set_json(self.tree.root(), field, value.to_string().as_bytes())
        {
            tracing::warn!(%error, "an audit event lacks its {field}");
        }
    }

    fn set_object(&mut self, field: &str, mut object: Tree) {
        if self.extent.omits_managed_fields {
            let items = object
                .path(&["items"])
                .into_iter()
                .flat_map(|list| object.items(list));
            for metadata in Vec::from_iter(
                items
                    .chain([object.root()])
                    .filter_map(|at| object.get(at, "metadata")),
            ) {
                object.remove(metadata, "managedFields");
            }
        }
        self.tree
            .graft(self.tree.root(), field, &object, object.root());
    }

    /// Decodes an object, and completes `objectRef` from it.
    fn decode(&mut self, kind: &Kind, request: &Request, body: &Bytes) -> Option<Tree> {
        let mut object = body::read(
            kind,
            request.header(header::CONTENT_TYPE),
            body.clone(),
            Validation::Ignore,
            &mut |_| {},
        )
        .ok()?;
        schema::fill(&kind.schema, kind.root, &mut object);
        let reference = self.tree.object_at(self.tree.root(), "objectRef");
        for field in ["name", "uid", "resourceVersion"] {
            if let (None, Some(value)) = (
                self.tree.get(reference, field),
                object.path(&["metadata", field]),
            ) {
                self.tree.graft(reference, field, &object, value);
            }
        }
        Some(object)
    }

    fn log(&mut self, stage: Stage) {
        if self.extent.omits_stage[stage as usize] {
            return;
        }
        let root = self.tree.root();
        let tree = &mut self.tree;
        tree.set(root, "stage", STAGES[stage as usize]);
        tree.set(root, "stageTimestamp", &*self.sink.time());
        for (key, value) in self.request.iter().flat_map(Request::annotations) {
            // The patch of a webhook reveals as much as the body.
            if self.extent.level < Level::Request
                && key.starts_with("patch.webhook.admission.k8s.io/")
            {
                continue;
            }
            let annotations = tree.object_at(root, "annotations");
            tree.set(annotations, &key, &*value);
        }
        let mut line = tree.bytes();
        // A part of a body that was copied as it came must not break the line.
        line.retain(|byte| !matches!(byte, b'\n' | b'\r'));
        self.sink.push(line);
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        self.log(self.last_stage);
    }
}

/// Returns the fields that are known when a request arrives.
fn describe(level: Level, origin: Origin<'_>, info: &Info) -> Tree {
    let mut tree = Tree::object();
    let root = tree.root();
    let fill = |tree: &mut Tree, at, fields: &[(&str, &str)]| {
        for (name, text) in fields.iter().filter(|(_, text)| !text.is_empty()) {
            tree.set(at, name, *text);
        }
    };
    let agent = origin
        .headers
        .get(header::USER_AGENT)
        .map(|agent| String::from_utf8_lossy(agent.as_bytes()))
        .unwrap_or_default();
    let agent = abridged(&agent, MAX_USER_AGENT_BYTES);
    let uri = origin.uri.path_and_query().map_or("/", |uri| uri.as_str());
    fill(
        &mut tree,
        root,
        &[
            ("kind", "Event"),
            ("apiVersion", "audit.k8s.io/v1"),
            ("level", LEVELS[level as usize]),
            ("auditID", origin.id),
            ("stage", STAGES[0]),
            ("requestURI", uri),
            ("verb", &info.verb),
            ("userAgent", &agent),
        ],
    );
    for address in source_addresses(origin) {
        let list = tree.array_at(root, "sourceIPs");
        tree.push(list, &*address.to_string());
    }
    if info.is_resource {
        let at = tree.object_at(root, "objectRef");
        fill(
            &mut tree,
            at,
            &[
                ("resource", &info.resource),
                ("namespace", &info.namespace),
                ("name", &info.name),
                ("apiGroup", &info.group),
                ("apiVersion", &info.version),
                ("subresource", &info.subresource),
            ],
        );
    }
    tree
}

/// Returns the addresses that proxies reported, and last the peer's, which alone can be trusted.
fn source_addresses(origin: Origin<'_>) -> Vec<IpAddr> {
    let header = |name| {
        origin
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let mut all: Vec<IpAddr> = header("x-forwarded-for")
        .split(',')
        .filter_map(|text| text.trim().parse().ok())
        .collect();
    all.extend(
        header("x-real-ip")
            .parse()
            .ok()
            .filter(|real| !all.contains(real)),
    );
    all.extend(
        origin
            .peer
            .map(|peer| peer.to_canonical())
            .filter(|peer| all.last() != Some(peer)),
    );
    all
}

fn list_of(kind: &Kind, items: &mut dyn Iterator<Item = Tree>) -> Tree {
    let mut list = Tree::object();
    list.set(list.root(), "kind", &*format!("{}List", kind.kind));
    list.set(list.root(), "apiVersion", &*kind.api_version());
    let at = list.array_at(list.root(), "items");
    for item in items {
        list.push_copy(at, &item, item.root());
    }
    list
}
