//! A driver that reports each call of another to the ledger, and fails on request.

use super::ledger::{Defect, Ledger};
use crate::fleet::{Driver, DriverError, Run, Spec, State, Stream};
use async_trait::async_trait;
use futures::stream::BoxStream;
use luthier_env::lock;
use luthier_sched::Resources;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

pub(in crate::fleet) struct Checked<W> {
    pub(in crate::fleet) agent: String,
    pub(in crate::fleet) capacity: Resources,
    pub(in crate::fleet) inner: Arc<dyn Driver<W>>,
    pub(in crate::fleet) ledger: Arc<Mutex<Ledger<W>>>,
}

impl<W: Spec> Checked<W> {
    /// Asks the drivers whether the earlier runs of the work of `id` have ended with their leases.
    /// Their agents may be dead, and list nothing.
    async fn look_at_lapsed_runs(&self, id: &str) {
        let lapsed = lock(&self.ledger).lapsed_runs(id);
        for (earlier, driver) in lapsed {
            if let Ok(listed) = driver.list().await
                && matches!(listed.get(&earlier), None | Some(State::Exited(_)))
            {
                lock(&self.ledger).end_with_lease(&earlier);
            }
        }
    }

    fn defect(&self) -> Option<Defect> {
        lock(&self.ledger).defects.get(self.agent.as_str()).copied()
    }
}

/// It serves agents of any version `V` of the spec's type.
#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<W: Spec, V: Spec> Driver<V> for Checked<W> {
    async fn start(&self, id: &str, spec: &V) -> Result<(), DriverError> {
        self.start_run(&Run::new(id), spec).await
    }

    async fn release(&self, place: &str) -> Result<(), DriverError> {
        lock(&self.ledger).begin_release(&self.agent, place);
        self.inner.release(place).await
    }

    async fn start_run(&self, run: &Run, spec: &V) -> Result<(), DriverError> {
        let id = run.id();
        if self.defect() == Some(Defect::StartFails) {
            lock(&self.ledger).excuse(id);
            return Err("no space left, by a simulated fault".into());
        }
        let spec = convert(spec);
        self.look_at_lapsed_runs(id).await;
        lock(&self.ledger).begin_start(&self.agent, &self.capacity, &self.inner, run, &spec);
        let mut call = StartCall {
            ledger: &self.ledger,
            id,
            has_succeeded: false,
        };
        let result = self.inner.start_run(run, &spec).await;
        call.has_succeeded = result.is_ok();
        result
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.ledger).begin_stop(&self.agent, id);
        self.inner.stop(id).await?;
        lock(&self.ledger).end_run(&self.agent, id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        match self.defect() {
            Some(Defect::ListHangs) => std::future::pending().await,
            // This skips the panic hook, which would fail the simulation.
            Some(Defect::ListPanics) => std::panic::resume_unwind(Box::new("a simulated fault")),
            _ => {}
        }
        let expected = lock(&self.ledger).listable(&self.agent);
        let listed = self.inner.list().await?;
        lock(&self.ledger).listed(&self.agent, &expected, &listed);
        Ok(listed)
    }

    async fn update(&self, id: &str, spec: &V) -> Result<bool, DriverError> {
        let spec: W = convert(spec);
        let is_applied = self.inner.update(id, &spec).await?;
        if is_applied {
            lock(&self.ledger).apply_update(&self.capacity, id, spec);
        }
        Ok(is_applied)
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        self.inner.open(id, request).await
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        self.inner.exit_message(id)
    }

    fn blames_machine(&self, id: &str) -> bool {
        self.inner.blames_machine(id)
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        self.inner.changes()
    }

    fn detail(&self, id: &str) -> Value {
        self.inner.detail(id)
    }
}

/// Records the end of a start, also if it panics or is dropped.
struct StartCall<'a, W: Spec> {
    ledger: &'a Mutex<Ledger<W>>,
    id: &'a str,
    has_succeeded: bool,
}

impl<W: Spec> Drop for StartCall<'_, W> {
    fn drop(&mut self) {
        lock(self.ledger).end_start(self.id, self.has_succeeded);
    }
}

pub(super) fn convert<W: Spec>(spec: &impl Spec) -> W {
    let converted = serde_json::to_string(spec).and_then(|json| serde_json::from_str(&json));
    converted.expect("the spec's type should decode what each of its versions encodes")
}
