//! The test's own client during a search. It records the objects that the scenario creates, and
//! can take one of them through another spec first.
//!
//! The object ends with the scenario's spec, so the undisturbed run shows how it must end, and the
//! scenario's own assertions still hold.

use super::{
    schema,
    step::{Action, Step},
};
use crate::{
    Result, TestCluster,
    cluster::WeakCluster,
    faults::{Traffic, resource_of},
    requests::{Call, path_of},
};
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use kube::{Client, client::Body};
use luthier_apiserver::request::Info;
use luthier_env::{Cancel, lock};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The pause after which the operator is taken to have finished with a spec. It is shorter than
/// that of `settle`, which must not return between the two specs.
const QUIET_TIME: Duration = Duration::from_secs(20);
/// An operator may never come to rest on a spec that it cannot satisfy.
const MAX_BUSY_TIME: Duration = Duration::from_secs(120);
const PROCESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
const APPLY: &str = "application/apply-patch+yaml";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub(super) struct Detour {
    client: Client,
    cluster: WeakCluster,
    traffic: Arc<Traffic>,
    plan: Vec<Step>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The request that created each custom object, and its body.
    created: BTreeMap<String, (Info, Value)>,
    /// One token for each object that was created before any process, cancelled when it has the
    /// scenario's spec.
    postponed: Vec<Cancel>,
    /// Whether a step did not fit the object, or the API rejected one of the two specs.
    is_rejected: bool,
}

impl Detour {
    /// Replaces the test's client of `cluster`, and takes the edits in `plan` on itself.
    pub(super) fn install(cluster: &TestCluster, plan: &[Step]) -> Arc<Self> {
        let detour = Arc::new(Self {
            client: cluster.client(),
            cluster: cluster.downgrade(),
            traffic: cluster.faults().traffic().clone(),
            plan: plan.to_vec(),
            state: Mutex::default(),
        });
        let inside = detour.clone();
        let service = tower::service_fn(move |request| inside.clone().send(request));
        let client = Client::new(service, detour.client.default_namespace());
        cluster.faults().replace_test_client(client);
        detour
    }

    pub(super) fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    pub(super) fn is_rejected(&self) -> bool {
        lock(&self.state).is_rejected
    }

    pub(super) fn has_created(&self, subject: &str) -> bool {
        lock(&self.state).created.contains_key(subject)
    }

    /// Returns the changes of the created objects' specs that touch no `fixed` kind and pointer.
    pub(super) async fn spec_changes(&self, fixed: &[(String, String)]) -> Result<Vec<Step>> {
        let created = lock(&self.state).created.clone();
        for (kind, pointer) in fixed {
            let call = format!("with_fixed_field({kind:?}, {pointer:?})");
            if !created.values().any(|(_, object)| object["kind"] == *kind) {
                return Err(format!("{call}: the scenario creates no such custom object").into());
            }
            if !is_within(pointer, "/spec") {
                return Err(format!("{call}: expected a pointer such as \"/spec/size\"").into());
            }
        }

        let mut steps = vec![];
        for (subject, (info, object)) in &created {
            let schema = self.spec_schema(info).await?;
            let mut edits = schema::edits(&schema, &object["spec"]);
            for (_, pointer) in fixed.iter().filter(|(kind, _)| object["kind"] == *kind) {
                edits
                    .retain(|e| !is_within(&e.pointer, pointer) && !is_within(pointer, &e.pointer));
            }
            let actions = edits.into_iter().map(Action::Edit);
            steps.extend(actions.map(|action| Step::new(subject, action)));
        }
        Ok(steps)
    }

    /// Returns null if the scenario has deleted the definition.
    async fn spec_schema(&self, info: &Info) -> Result<Value> {
        let path = format!("{DEFINITIONS}/{}.{}", info.resource, info.group);
        let definition: Value = match self.client.request(Request::get(path).body(vec![])?).await {
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Value::Null),
            other => other?,
        };
        let versions = definition["spec"]["versions"].as_array();
        let mut versions = versions.into_iter().flatten();
        let version = versions.find(|version| version["name"] == info.version);
        let schema = version.and_then(|v| v.pointer("/schema/openAPIV3Schema/properties/spec"));
        Ok(schema.cloned().unwrap_or_default())
    }

    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>> {
        if self.has_process() {
            let postponed = lock(&self.state).postponed.clone();
            for restored in postponed {
                restored.cancelled().await;
            }
        }
        let (parts, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        let call = Call::new(&parts, &body);
        if call.is_write() {
            self.traffic.trace(|trace| trace.phase += 1);
        }
        let Some((subject, object)) = self.new_custom_object(&call, &parts, &body) else {
            let request = Request::from_parts(parts, body.into());
            return Ok(self.client.send(request).await?);
        };

        let first = self.edited(&subject, &object);
        let request = with_body(parts.clone(), first.as_ref().unwrap_or(&object));
        let response = self.client.send(request).await?;
        if response.status() != StatusCode::CREATED {
            lock(&self.state).is_rejected |= first.is_some();
            return Ok(response);
        }
        let restore = restoring_request(parts, &call.info, &object)?;
        lock(&self.state)
            .created
            .insert(subject, (call.info, object));
        if first.is_none() {
            return Ok(response);
        }
        if self.has_process() {
            return self.restore(restore).await;
        }

        // The scenario must go on to start the operator, which would otherwise see only one spec.
        let restored = Cancel::new();
        lock(&self.state).postponed.push(restored.clone());
        let cluster = self.cluster()?;
        let task = async move {
            if self.restore(restore).await.is_err() {
                lock(&self.state).is_rejected = true;
            }
            restored.cancel();
        };
        cluster.env().spawn("change of a spec", task).detach();
        Ok(response)
    }

    /// Returns the name and body of a custom object with a spec, if the request may create it.
    fn new_custom_object(
        &self,
        call: &Call,
        parts: &Parts,
        body: &[u8],
    ) -> Option<(String, Value)> {
        let info = &call.info;
        let content_type = parts.headers.get(header::CONTENT_TYPE);
        let creates = info.verb == "create" || content_type.is_some_and(|value| value == APPLY);
        if !creates || !call.is_write() || !info.subresource.is_empty() || info.name.is_empty() {
            return None;
        }
        let kinds = self.cluster.upgrade()?.faults().kinds();
        let mut custom = kinds.iter().filter(|kind| kind.custom);
        custom.find(|kind| kind.group == info.group && kind.plural == info.resource)?;

        let subject = format!("{} {}", resource_of(info), path_of(info));
        let object: Value = serde_json::from_slice(body).ok()?;
        (object["spec"].is_object() && !self.has_created(&subject)).then_some((subject, object))
    }

    /// Returns `object` with the plan's edits, if it has any.
    fn edited(&self, subject: &str, object: &Value) -> Option<Value> {
        let mut edited = None;
        for step in self.plan.iter().filter(|step| step.subject == subject) {
            if let Action::Edit(edit) = &step.action {
                let applied = edit.apply(edited.get_or_insert_with(|| object.clone()));
                lock(&self.state).is_rejected |= applied.is_none();
            }
        }
        edited
    }

    /// Lets the operator act on the first spec, and then on the scenario's.
    async fn restore(&self, request: Request<Body>) -> Result<Response<Body>> {
        let cluster = self.cluster()?.with_timeout(MAX_BUSY_TIME);
        while !self.has_process() {
            cluster.sleep(PROCESS_POLL_INTERVAL).await;
        }
        // Only the end of the run has to be at rest.
        drop(cluster.settle_for(QUIET_TIME).await);
        let response = self.client.send(request).await?;
        lock(&self.state).is_rejected |= !response.status().is_success();
        // Otherwise the scenario could mistake the status of the first spec for that of its own.
        drop(cluster.settle_for(QUIET_TIME).await);
        Ok(response)
    }

    fn has_process(&self) -> bool {
        !self.traffic.lock().processes.is_empty()
    }

    fn cluster(&self) -> Result<TestCluster> {
        Ok(self.cluster.upgrade().ok_or("the cluster has stopped")?)
    }
}

/// Returns the request that gives the spec of `object` to what `creation` has created.
fn restoring_request(mut creation: Parts, info: &Info, object: &Value) -> Result<Request<Body>> {
    // An apply removes the fields that its manager no longer names.
    if creation.method == Method::PATCH {
        return Ok(with_body(creation, object));
    }
    let query = creation.uri.query().unwrap_or_default();
    creation.uri = format!("{}/{}?{query}", creation.uri.path(), info.name).parse()?;
    creation.method = Method::PATCH;
    let content_type = HeaderValue::from_static("application/json-patch+json");
    creation.headers.insert(header::CONTENT_TYPE, content_type);
    let patch = json!([{ "op": "replace", "path": "/spec", "value": object["spec"] }]);
    Ok(with_body(creation, &patch))
}

fn with_body(parts: Parts, body: &Value) -> Request<Body> {
    Request::from_parts(parts, body.to_string().into_bytes().into())
}

/// Returns whether `pointer` names the field `outer` or one inside it.
fn is_within(pointer: &str, outer: &str) -> bool {
    let rest = pointer.strip_prefix(outer);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
