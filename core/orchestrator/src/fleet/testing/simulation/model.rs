//! A driver whose runs only take time.

use crate::fleet::{Driver, DriverError, Run, Spec, State};
use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use luthier_env::{Env, lock};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

const KILLED_EXIT_CODE: i32 = 137;

/// The course of one run.
pub(in crate::fleet) struct Behaviour {
    pub(in crate::fleet) start: Duration,
    /// The time that a stop takes, or the message with which it panics.
    pub(in crate::fleet) stop: Result<Duration, &'static str>,
    pub(in crate::fleet) exit: Option<(Duration, i32)>,
    pub(in crate::fleet) updates_in_place: bool,
}

impl Behaviour {
    /// Starts and stops take long enough for faults to interrupt them.
    pub(in crate::fleet) fn new(exit: Option<(Duration, i32)>) -> Self {
        Self {
            start: Duration::from_secs(1),
            stop: Ok(Duration::from_secs(2)),
            exit,
            updates_in_place: false,
        }
    }
}

/// The runs of one machine. Clones share them.
#[derive(Clone)]
pub(in crate::fleet) struct ModelDriver<W> {
    env: Env,
    behaviour: Arc<dyn Fn(&W) -> Behaviour + Send + Sync>,
    runs: Arc<Mutex<BTreeMap<String, (State, Behaviour)>>>,
    exited: Arc<Notify>,
}

impl<W> ModelDriver<W> {
    pub(in crate::fleet) fn new(
        env: &Env,
        behaviour: impl Fn(&W) -> Behaviour + Send + Sync + 'static,
    ) -> Self {
        Self {
            env: env.clone(),
            behaviour: Arc::new(behaviour),
            runs: Arc::default(),
            exited: Arc::default(),
        }
    }

    fn exit(&self, id: &str, code: i32) {
        if let Some((state @ State::Running(_), _)) = lock(&self.runs).get_mut(id) {
            *state = State::Exited(code);
            self.exited.notify_one();
        }
    }
}

#[async_trait]
impl<W: Spec> Driver<W> for ModelDriver<W> {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        if lock(&self.runs).contains_key(id) {
            return Ok(());
        }
        let behaviour = (self.behaviour)(spec);
        self.env.sleep(behaviour.start).await;

        if let Some((lifetime, code)) = behaviour.exit {
            let this = self.clone();
            let id = id.to_owned();
            let run = async move {
                this.env.sleep(lifetime).await;
                this.exit(&id, code);
            };
            self.env.spawn("model run", run).detach();
        }
        lock(&self.runs).insert(id.to_owned(), (State::Running(vec![]), behaviour));
        Ok(())
    }

    async fn start_run(&self, run: &Run, spec: &W) -> Result<(), DriverError> {
        self.start(run.id(), spec).await?;
        if let Some(lease) = run.lease().cloned() {
            // The task belongs to the machine, so it outlives the agent.
            let this = self.clone();
            let id = run.id().to_owned();
            let watch = async move {
                lease.ended().await;
                this.exit(&id, KILLED_EXIT_CODE);
            };
            self.env.spawn("model lease", watch).detach();
        }
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        let stop = lock(&self.runs).get(id).map(|(_, run)| run.stop);
        match stop {
            Some(Ok(time)) => self.env.sleep(time).await,
            Some(Err(message)) => panic!("{message}"),
            None => {}
        }
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let runs = lock(&self.runs);
        Ok(runs
            .iter()
            .map(|(id, (state, _))| (id.clone(), state.clone()))
            .collect())
    }

    async fn update(&self, id: &str, _: &W) -> Result<bool, DriverError> {
        Ok(lock(&self.runs)
            .get(id)
            .is_some_and(|(_, run)| run.updates_in_place))
    }

    fn detail(&self, id: &str) -> Value {
        match lock(&self.runs).get(id) {
            Some((State::Running(_), _)) => json!({ "ready": true }),
            _ => Value::Null,
        }
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let next = |exited: Arc<Notify>| async move {
            exited.notified().await;
            Some(((), exited))
        };
        futures::stream::unfold(self.exited.clone(), next).boxed()
    }
}
