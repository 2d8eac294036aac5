//! The hooks of a search in one run. They record what the scenario and the processes write, and
//! take the steps in which the search acts as another client of the API.

mod admin;
mod children;
mod deletion;
mod detour;
mod foreign;
mod grants;
mod stale;
mod survivors;

pub(crate) use deletion::Wait;

use super::{
    Disturbance,
    candidates::{RequestKind, count},
    objects::{Accepted, Target, Written},
    rights,
    runner::Run,
    step::{Action, Intrusion, NthRequest, Step},
    symptom::Symptom,
    timing::{DELETION_DELAY, POLL_INTERVAL},
};
use crate::{
    Result, TestCluster,
    cluster::WeakCluster,
    faults::{Traffic, resource_of},
    pace::Pace,
    process::Instance,
    report::described,
    requests::Call,
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response, StatusCode, request::Parts};
use kube::{Client, client::Body};
use luthier_apiserver::request::Info;
use luthier_env::{Cancel, Env, MonotonicTime, lock};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    future::pending,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

pub(crate) struct Interceptor {
    /// An administrator whose requests pass no hook.
    client: Client,
    cluster: WeakCluster,
    env: Env,
    pace: Pace,
    pub(super) traffic: Arc<Traffic>,
    plan: Vec<Step>,
    undisturbed: Arc<Observations>,
    /// The phases whose write is put off by [`DELETION_DELAY`].
    delayed_phases: Vec<usize>,
    /// See [`Run::withheld_rights`].
    withheld_rights: Option<rights::Names>,
    /// Cancelled when the rest of the scenario is not needed.
    pub(super) cut: Cancel,
    state: Mutex<State>,
}

/// The facts about a run from which others are planned and steered.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) written: Written,
    answers: deletion::Answers,
    /// For each object of the scenario, the time from its creation to a process's next write.
    reaction_times: BTreeMap<String, Duration>,
    /// The possible changes of specs.
    pub(super) spec_changes: Vec<Step>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) observed: Observations,
    /// The object that each step has met, by the step's index.
    pub(super) hits: BTreeMap<usize, String>,
    /// The end of a run that needs no comparison.
    pub(super) verdict: Option<Verdict>,
    /// The subject of an owner that the search has deleted, and the scenario has not yet.
    pub(super) absent_owner: Option<String>,
    pub(super) broken_invariant: Option<String>,
    /// The number of writes that the scenario has sent.
    phase: usize,
    requests: BTreeMap<RequestKind, usize>,
    instances: BTreeMap<String, Weak<Instance>>,
    /// One token for each action that holds up the scenario, cancelled when it has ended.
    detours: Vec<Cancel>,
    /// The scenario's objects that were created since the latest write of a process.
    unanswered: Vec<String>,
    /// The objects that the scenario is writing, and whether a process has read each meanwhile. A
    /// watch event can overtake the response from which a new object is recorded.
    in_flight: BTreeMap<String, bool>,
    /// The scenario's latest wait that has timed out.
    timeout: Option<(MonotonicTime, String)>,
    stale_list: Option<stale::StaleList>,
    has_left_scenario: bool,
    /// Whether an owner that was created again has got the status and children of the first.
    has_served_successor: bool,
}

pub(super) enum Verdict {
    Passed,
    /// The operator did not react, which may be by design. The text says to what.
    Tolerated(String),
    /// A step could not be taken, for this reason, so that the run means nothing.
    Void(String),
    Bug(Symptom),
}

/// A request of the scenario.
#[derive(Clone)]
struct Outgoing {
    call: Call,
    parts: Parts,
    body: Bytes,
    phase: usize,
}

impl TestCluster {
    /// Returns whether this is one of the disturbed runs of a [search](crate::Builder::explore).
    /// A scenario can use it to keep a deadline, a generation or a count of requests to the
    /// undisturbed ones. A run in which the search shifts counters or delays writes is disturbed.
    pub fn is_disturbed(&self) -> bool {
        let interceptor = self.faults().traffic().interceptor();
        let has_offsets = !self.shared().plan.offsets.is_empty();
        interceptor.is_some_and(|interceptor| has_offsets || !interceptor.plan.is_empty())
    }

    /// Ends a disturbed run without a verdict. The report lists `reason` among what was not tested.
    #[doc(hidden)]
    pub fn abandon_disturbed_run(&self, reason: &str) {
        if let Some(interceptor) = self.faults().traffic().interceptor() {
            interceptor.end(Verdict::Void(reason.to_owned()));
        }
    }
}

impl Interceptor {
    /// Starts the trace of `cluster`, and hooks into its clients.
    pub(super) fn install(cluster: &TestCluster, run: &Run) -> Arc<Self> {
        let this = Arc::new(Self {
            client: cluster.client(),
            cluster: cluster.downgrade(),
            env: cluster.env().clone(),
            pace: cluster.pace(),
            traffic: cluster.faults().traffic().clone(),
            plan: run.plan.clone(),
            undisturbed: run.undisturbed.clone(),
            delayed_phases: run.delayed_phases.clone(),
            withheld_rights: run.withheld_rights.clone(),
            cut: Cancel::new(),
            state: Mutex::default(),
        });
        this.state()
            .observed
            .written
            .workloads
            .clone_from(&run.explorer.workloads);
        this.traffic.start_trace();
        this.traffic.lock().interceptor = Arc::downgrade(&this);

        let inside = this.clone();
        let send = move |request| {
            inside
                .clone()
                .send_for_scenario(inside.client.clone(), request)
        };
        let client = Client::new(tower::service_fn(send), this.client.default_namespace());
        cluster.faults().replace_test_client(client);
        this
    }

    /// Takes the steps that are due just before this request of a process.
    pub(crate) async fn before_request(
        self: &Arc<Self>,
        process: &str,
        instance: &Arc<Instance>,
        call: &Call,
        request: &mut Parts,
    ) {
        let verb = call.info.verb.clone();
        let resource = resource_of(&call.info);
        let kind = (process.to_owned(), verb.clone(), resource.clone());
        let number = count(&mut self.state().requests, kind);
        let current = NthRequest {
            verb,
            resource,
            number,
        };
        self.state()
            .instances
            .insert(process.to_owned(), Arc::downgrade(instance));
        self.make_list_stale(process, call, request);

        for (index, step) in self.plan.iter().enumerate() {
            if let Action::Before { request, intrusion } = &step.action
                && step.subject == process
                && *request == current
            {
                let result = self
                    .intrude(index, intrusion, Target::of(&call.info))
                    .boxed()
                    .await;
                self.void_on_error(result);
            }
        }
    }

    async fn intrude(
        self: &Arc<Self>,
        index: usize,
        intrusion: &Intrusion,
        target: Target,
    ) -> Result {
        match intrusion {
            Intrusion::Touch => self.touch(index, &target).await,
            Intrusion::Add(mark) => self.add_guarded_mark(index, *mark, target).await,
            Intrusion::Orphan(owner) => self.orphan_children(index, owner).await,
            Intrusion::AddCondition => self.add_condition(index, target).await,
            Intrusion::DeleteOwner(owner) => self.delete_owner(index, owner).await,
            Intrusion::DeleteOwnerAtRest(owner) => {
                self.delete_owner_at_rest(index, owner.clone());
                Ok(())
            }
        }
    }

    /// Records a request of a process that has succeeded.
    pub(crate) fn after_success(&self, call: &Call, status: StatusCode, response: &Value) {
        let info = &call.info;
        if matches!(&*info.verb, "list" | "watch") {
            self.state()
                .observed
                .written
                .listed
                .insert(resource_of(info));
        }
        if call.is_watch() {
            self.state()
                .observed
                .written
                .watched
                .insert(resource_of(info));
        }
        if matches!(&*info.verb, "get" | "list") {
            self.note_read(info);
        }
        if !call.is_write() || call.is_event() || info.resource == "leases" {
            return;
        }

        let time = self.env.now().0;
        let state = &mut *self.state();
        let observed = &mut state.observed;
        let phase = state.phase;
        observed.written.record_process(&Accepted {
            info,
            status,
            response,
            phase,
            time,
        });
        for subject in state.unanswered.drain(..) {
            if let Some(object) = observed.written.objects.get(&subject) {
                observed
                    .reaction_times
                    .entry(subject)
                    .or_insert(time - object.created_at);
            }
        }
    }

    /// Records that a process has received one object, or all of a list.
    pub(crate) fn note_read(&self, read: &Info) {
        let state = &mut *self.state();
        let subject = Target::of(read).subject();
        let prefix = format!("{} {}", resource_of(read), read.namespace);
        for (written, is_read) in &mut state.in_flight {
            *is_read |= *written == subject || read.name.is_empty() && written.starts_with(&prefix);
        }

        let objects = &mut state.observed.written.objects;
        if let Some(object) = objects.get_mut(&subject) {
            object.is_read = true;
        } else if read.name.is_empty() {
            let listed = objects.range_mut(prefix.clone()..);
            for (_, object) in listed.take_while(|(subject, _)| subject.starts_with(&prefix)) {
                object.is_read |=
                    read.namespace.is_empty() || read.namespace == object.target.0.namespace;
            }
        }
    }

    /// Sends a request of the test's own client, or of an actor that is no process.
    pub(crate) fn send_for_scenario(
        self: Arc<Self>,
        client: Client,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>>> {
        Box::pin(async move {
            self.finish_detours().await;
            let (parts, body) = request.into_parts();
            let body = body.collect_bytes().await?;
            let call = Call::new(&parts, &body);
            if call.is_write() {
                self.begin_phase(&call).await;
            }

            let has_marks =
                self.uses(Disturbance::ForeignFinalizer) || self.uses(Disturbance::ForeignFields);
            let client = if has_marks {
                foreign::hide_marks(client, &call)
            } else {
                client
            };
            let phase = self.state().phase;
            let outgoing = Outgoing {
                call,
                parts,
                body,
                phase,
            };
            if !outgoing.call.is_write()
                && (outgoing.call.info.verb != "get" || outgoing.call.is_stream())
            {
                return Ok(client.send(outgoing.request()).await?);
            }
            let response = self.send_around_absence(&client, &outgoing).await?;
            Ok(response.map(Body::from))
        })
    }

    /// Counts a write of the scenario. Never returns if the plan ends the scenario here.
    async fn begin_phase(&self, write: &Call) {
        let next = self.state().phase + 1;
        if self.delayed_phases.contains(&next) {
            self.sleep(DELETION_DELAY).await;
        }
        if self.plan.iter().any(|step| step.cut() == Some(next)) {
            self.cut.cancel();
            pending::<()>().await;
        }
        self.state().phase = next;
        self.traffic.trace(|trace| trace.phase = next);
        self.traffic.note(format!("scenario: {write}"));
    }

    /// Sends a request of the scenario as it is, and records what it has written.
    async fn send_recorded(&self, client: &Client, outgoing: &Outgoing) -> Result<Response<Bytes>> {
        if !outgoing.call.is_write() {
            return admin::collect(client, outgoing.request()).await;
        }
        let info = &outgoing.call.info;
        let subject = Target::of(info).subject();
        self.state().in_flight.insert(subject.clone(), false);
        let response = admin::collect(client, outgoing.request()).await;
        let is_read = self.state().in_flight.remove(&subject) == Some(true);
        let response = response?;
        let status = response.status();
        if !status.is_success() {
            return Ok(response);
        }

        let kinds = self.cluster()?.faults().kinds();
        let is_custom = kinds
            .iter()
            .any(|kind| kind.custom && kind.group == info.group && kind.plural == info.resource);
        // A definition is large, and no step needs its content.
        if info.resource != "customresourcedefinitions" {
            let write = Accepted {
                info,
                status,
                response: &serde_json::from_slice(response.body()).unwrap_or_default(),
                phase: outgoing.phase,
                time: self.env.now().0,
            };
            let mut state = self.state();
            state
                .observed
                .written
                .record_scenario(&write, &outgoing.object());
            if let Some(object) = state.observed.written.objects.get_mut(&subject) {
                object.is_read |= is_read;
            }
            if is_custom && status == StatusCode::CREATED {
                state.observed.written.custom.insert(resource_of(info));
                state.unanswered.push(subject);
            }
        }
        Ok(response)
    }

    /// Takes the step that follows the scenario, if the plan has one, and ends the run with it.
    pub(super) async fn run_experiment(&self) {
        for (index, step) in self.plan.iter().enumerate() {
            if self.state().verdict.is_some() {
                return;
            }
            let result = match &step.action {
                Action::Drift { drift, .. } => {
                    self.disturb_child(index, &step.subject, drift).await
                }
                Action::RestartStale { number } => {
                    self.restart_stale(index, &step.subject, *number).await
                }
                _ => continue,
            };
            self.void_on_error(result.map(|verdict| self.end(verdict)));
        }
    }

    /// Returns whether the search has made a change that the scenario's invariants do not expect.
    pub(super) fn has_left_scenario(&self) -> bool {
        self.state().has_left_scenario
    }

    pub(crate) fn note_timeout(&self, what: &str) {
        self.state().timeout = Some((self.env.now(), what.to_owned()));
    }

    /// Returns the subject of the wait that has just timed out, if one has.
    pub(super) fn recent_timeout(&self) -> Option<String> {
        let (time, what) = self.state().timeout.clone()?;
        (self.env.now() - time <= POLL_INTERVAL).then_some(what)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn uses(&self, kind: Disturbance) -> bool {
        self.plan.iter().any(|step| step.disturbance() == kind)
    }

    /// Records that the step `index` has taken effect on `object`.
    fn hit(&self, index: usize, object: impl Into<String>) {
        self.state().hits.insert(index, object.into());
    }

    /// Adds an action to the timeline, and suspends the scenario's invariants.
    fn announce(&self, action: String) {
        self.state().has_left_scenario = true;
        self.traffic.note(format!("search: {action}"));
    }

    fn end(&self, verdict: Verdict) {
        self.state().verdict.get_or_insert(verdict);
        self.cut.cancel();
    }

    fn void_on_error(&self, result: Result) {
        if let Err(error) = result {
            self.end(Verdict::Void(described(&*error)));
        }
    }

    fn cluster(&self) -> Result<TestCluster> {
        Ok(self.cluster.upgrade().ok_or("the cluster has stopped")?)
    }
}

impl Outgoing {
    fn request(&self) -> Request<Body> {
        Request::from_parts(self.parts.clone(), self.body.clone().into())
    }

    /// Returns the body, which for an apply may be YAML, or null.
    fn object(&self) -> Value {
        let yaml = |_| luthier_yaml::from_str(&String::from_utf8_lossy(&self.body));
        serde_json::from_slice(&self.body)
            .or_else(yaml)
            .unwrap_or_default()
    }

    fn with_object(&self, object: &Value) -> Self {
        let mut changed = self.clone();
        changed.parts.headers.remove(http::header::CONTENT_LENGTH);
        changed.body = object.to_string().into();
        changed
    }
}
