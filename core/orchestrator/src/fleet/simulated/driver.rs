//! A driver whose runs suffer the sickness of their machine.

use super::sickness::{Condition, Sickness};
use crate::fleet::{
    driver::{Driver, DriverError},
    run::Run,
    stream::Stream,
    work::{Spec, State},
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use luthier_env::lock;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The code with which a shell reports a missing program.
const FAILED_EXIT_CODE: i32 = 127;

pub(super) struct MachineDriver<W> {
    pub(super) inner: Box<dyn Driver<W>>,
    pub(super) condition: Arc<Condition>,
    /// The runs that have exited without reaching `inner`. They last until a power cut.
    pub(super) failed_runs: Arc<Mutex<BTreeSet<String>>>,
}

impl<W> MachineDriver<W> {
    fn has_failed(&self, id: &str) -> bool {
        lock(&self.failed_runs).contains(id)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<W: Spec> Driver<W> for MachineDriver<W> {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        self.start_run(&Run::new(id), spec).await
    }

    async fn start_run(&self, run: &Run, spec: &W) -> Result<(), DriverError> {
        let id = run.id();
        self.condition.free_of(Sickness::StartsHang).await;
        match self.condition.sickness() {
            _ if self.has_failed(id) => Ok(()),
            Some(Sickness::StartsFail) => Err("the start fails, by a simulated sickness".into()),
            Some(Sickness::RunsFail) if !self.inner.list().await?.contains_key(id) => {
                lock(&self.failed_runs).insert(id.to_owned());
                Ok(())
            }
            _ => self.inner.start_run(run, spec).await,
        }
    }

    async fn release(&self, place: &str) -> Result<(), DriverError> {
        self.inner.release(place).await
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        self.inner.stop(id).await?;
        lock(&self.failed_runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let mut runs = self.inner.list().await?;
        for id in lock(&self.failed_runs).iter() {
            runs.insert(id.clone(), State::Exited(FAILED_EXIT_CODE));
        }
        Ok(runs)
    }

    async fn update(&self, id: &str, spec: &W) -> Result<bool, DriverError> {
        self.inner.update(id, spec).await
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        self.inner.open(id, request).await
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        if self.has_failed(id) {
            return Some("the run fails, by a simulated sickness".to_owned());
        }
        self.inner.exit_message(id)
    }

    fn blames_machine(&self, id: &str) -> bool {
        !self.has_failed(id) && self.inner.blames_machine(id)
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        self.inner.changes()
    }

    fn detail(&self, id: &str) -> Value {
        if self.has_failed(id) {
            return Value::Null;
        }
        self.inner.detail(id)
    }
}
