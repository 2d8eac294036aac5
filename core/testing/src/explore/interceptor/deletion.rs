//! The early deletion of an owner, and the way of the scenario past its absence.
//!
//! The scenario still waits for the owner, reads it and changes it. Until it deletes the owner
//! itself, it therefore gets the answers of the undisturbed run wherever the cluster has none. So
//! it reaches its end, and returns the state of its mocks.

use super::{Interceptor, Outgoing};
use crate::{
    Result, TestCluster,
    explore::{
        Disturbance,
        objects::Target,
        step::Start,
        timing::{POLL_INTERVAL, WAIT_MARGIN},
    },
};
use bytes::Bytes;
use http::{Response, StatusCode};
use kube::Client;
use luthier_env::MonotonicTime;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

const MAX_ANSWERS: usize = 10_000;

/// The number of writes that the scenario has sent, and a request or the subject of a wait.
type Question = (usize, String);

/// The answers that the scenario has received.
#[derive(Default)]
pub(super) struct Answers {
    responses: BTreeMap<Question, Response<Bytes>>,
    /// The duration of each wait, and the state of the object that ended it.
    waits: BTreeMap<Question, Vec<(Duration, Option<Value>)>>,
}

/// One wait of a scenario. Outside a search it does nothing.
pub(crate) struct Wait {
    interceptor: Option<Arc<Interceptor>>,
    question: Question,
    start: MonotonicTime,
    latest: Option<Value>,
    /// The number of recorded states that it has been offered.
    offered: AtomicUsize,
}

impl Interceptor {
    pub(super) async fn delete_owner(&self, index: usize, subject: &str) -> Result {
        // The scenario's own response may still be on its way.
        let owner = self.undisturbed.written.objects.get(subject);
        let target = &owner
            .ok_or_else(|| format!("{subject} is never created"))?
            .target;
        let is_deleted = self
            .object(subject)
            .is_ok_and(|owner| owner.deleted_in().is_some());
        if is_deleted || self.stored(target).await?.is_none() {
            return Ok(());
        }

        self.announce(format!("delete {subject}"));
        self.state().absent_owner = Some(subject.to_owned());
        self.delete(target).await?;
        self.hit(index, "");
        Ok(())
    }

    pub(super) fn delete_owner_at_rest(self: &Arc<Self>, index: usize, subject: String) {
        let this = self.clone();
        self.spawn_detour(async move {
            this.rest().await?;
            this.delete_owner(index, &subject).await
        });
    }

    /// Sends a write or a get of the scenario, unless it would bring a deleted owner back.
    pub(super) async fn send_around_absence(
        self: &Arc<Self>,
        client: &Client,
        outgoing: &Outgoing,
    ) -> Result<Response<Bytes>> {
        let subject = Target::of(&outgoing.call.info).subject();
        if let [(index, Start::Never)] = self.starts(outgoing)[..] {
            self.announce(format!("leave out {subject}"));
            self.state().absent_owner = Some(subject.clone());
            self.hit(index, "");
        }

        let question = question(outgoing);
        let recorded = self.undisturbed.answers.responses.get(&question);
        let is_absent = self.state().absent_owner == Some(subject);
        if let Some(recorded) = recorded.filter(|_| is_absent) {
            if outgoing.call.info.verb == "delete" && outgoing.call.is_write() {
                self.state().absent_owner = None;
            }
            // A scenario that polls must let time pass.
            self.env.sleep(Duration::from_millis(1)).await;
            return Ok(recorded.clone());
        }

        let response = self.send_with_detour(client, outgoing).await?;
        let mut state = self.state();
        let responses = &mut state.observed.answers.responses;
        if self.plan.is_empty() && responses.len() < MAX_ANSWERS {
            let mut plain = response.clone();
            plain.extensions_mut().clear();
            responses.insert(question, plain);
        }
        let is_excused = state.absent_owner.is_some() && response.status() == StatusCode::NOT_FOUND;
        Ok(recorded.filter(|_| is_excused).cloned().unwrap_or(response))
    }
}

impl Answers {
    pub(super) fn has_succeeded(&self, outgoing: &Outgoing) -> bool {
        let response = self.responses.get(&question(outgoing));
        response.is_some_and(|response| response.status().is_success())
    }
}

fn question(outgoing: &Outgoing) -> Question {
    (outgoing.phase, outgoing.call.to_string())
}

impl Wait {
    pub(crate) fn begin(cluster: &TestCluster, what: &str) -> Self {
        let interceptor = cluster.faults().traffic().interceptor();
        let phase = interceptor
            .as_ref()
            .map_or(0, |interceptor| interceptor.state().phase);
        Self {
            interceptor,
            question: (phase, what.to_owned()),
            start: cluster.env().now(),
            latest: None,
            offered: AtomicUsize::new(0),
        }
    }

    pub(crate) fn observe(&mut self, state: Option<&Value>) {
        if self.recorder().is_some() {
            self.latest = state.cloned();
        }
    }

    /// Records that the wait has ended with the latest state.
    pub(crate) fn record(&self) {
        let Some(interceptor) = self.recorder() else {
            return;
        };
        let answer = (interceptor.env.now() - self.start, self.latest.clone());
        let waits = &mut interceptor.state().observed.answers.waits;
        if waits.len() < MAX_ANSWERS {
            waits.entry(self.question.clone()).or_default().push(answer);
        }
    }

    /// Returns the next state that ended such a wait in the undisturbed run, once this one has
    /// lasted longer and an owner is absent.
    pub(crate) async fn excused(&self) -> Option<Value> {
        if let Some(interceptor) = &self.interceptor
            && interceptor.uses(Disturbance::DeletedOwner)
            && let Some(answers) = interceptor.undisturbed.answers.waits.get(&self.question)
            && let Some((duration, state)) = answers.get(self.offered.load(Relaxed))
        {
            let margin = interceptor.pace.shorten(WAIT_MARGIN);
            interceptor
                .env
                .sleep_until(self.start + *duration + margin)
                .await;
            while interceptor.state().absent_owner.is_none() {
                interceptor.sleep(POLL_INTERVAL).await;
            }
            self.offered.fetch_add(1, Relaxed);
            return state.clone();
        }
        pending().await
    }

    fn recorder(&self) -> Option<&Interceptor> {
        self.interceptor
            .as_deref()
            .filter(|interceptor| interceptor.plan.is_empty())
    }
}
