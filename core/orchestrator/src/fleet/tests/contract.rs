//! The driver's contract, on `Containers` and on drivers with one fault each.

use super::*;
use crate::fleet::testing::{Fixture, verify};
use Fault::*;
use async_trait::async_trait;
use luthier_env::{MonotonicTime, contract::Status, lock};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Mutex};

#[async_trait]
impl Fixture<Job> for Host {
    async fn open(&self) -> Result<Box<dyn Driver<Job>>, DriverError> {
        let driver = Containers::new(self.runtime.clone()).with_exec(&Env::simulated(1));
        Ok(Box::new(driver.with_network(self.network.clone())))
    }

    fn lasting(&self) -> Job {
        job("web")
    }

    fn exiting(&self) -> Option<(Job, i32)> {
        Some((job("batch"), 3))
    }

    fn unstartable(&self) -> Option<Job> {
        Some(job("typo"))
    }

    fn updated(&self) -> Option<Job> {
        Some(self.lasting())
    }

    fn request(&self) -> Option<Value> {
        Some(json!({ "exec": { "command": ["cat"] } }))
    }

    async fn instances(&self, id: &str) -> Result<Option<Vec<String>>, DriverError> {
        let pod = self.runtime.view(id).await?;
        let sandboxes = pod.sandboxes.iter().map(|it| format!("{:?}", it.id));
        let containers = pod.containers.iter().map(|it| format!("{:?}", it.id));
        Ok(Some(sandboxes.chain(containers).collect()))
    }
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum Fault {
    ListsForeignRun,
    NeverRuns,
    StartsTwice,
    ForgetsExit,
    RestartsExited,
    KeepsRecord,
    LeaksProcess,
    RejectsAbsent,
    StopsAll,
    HidesFailure,
    AbandonsPartial,
    KeepsPartial,
    ForgetsAtOpen,
    UpdateDoubles,
    UpdatesOnce,
    UpdateRevives,
    UpdateCreates,
    UpdatesOnlyOwn,
    OpensAnyRun,
    KeepsStream,
}

/// The fault that each clause must catch.
const FAULTS: [(Fault, &str); 20] = [
    (ListsForeignRun, "unused_driver_lists_nothing"),
    (NeverRuns, "started_run_stays_running"),
    (StartsTwice, "repeated_start_keeps_a_live_run"),
    (ForgetsExit, "exit_is_listed_until_the_stop"),
    (RestartsExited, "repeated_start_keeps_an_exit"),
    (KeepsRecord, "stopped_run_is_not_listed"),
    (LeaksProcess, "stop_returns_after_the_end"),
    (RejectsAbsent, "stop_of_an_absent_run_succeeds"),
    (StopsAll, "concurrent_runs_are_independent"),
    (HidesFailure, "failed_start_is_reported"),
    (AbandonsPartial, "dropped_start_can_be_completed"),
    (KeepsPartial, "dropped_start_can_be_stopped"),
    (ForgetsAtOpen, "live_run_is_adopted_after_a_restart"),
    (UpdateDoubles, "update_keeps_a_live_run"),
    (UpdatesOnce, "repeated_update_succeeds"),
    (UpdateRevives, "update_keeps_an_exit"),
    (UpdateCreates, "update_starts_no_absent_run"),
    (UpdatesOnlyOwn, "adopted_run_can_be_updated"),
    (OpensAnyRun, "stream_of_an_unknown_run_is_refused"),
    (KeepsStream, "stream_neither_ends_nor_outlasts_its_run"),
];

#[derive(Clone)]
struct Table {
    env: Env,
    fault: Option<Fault>,
    /// The state of each run, and the time at which it exits.
    records: Arc<Mutex<BTreeMap<String, (State, Option<MonotonicTime>)>>>,
    processes: Arc<Mutex<Vec<String>>>,
    /// The image of each run that this process has started or updated.
    images: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Table {
    fn new(env: &Env, fault: Option<Fault>) -> Self {
        Self {
            env: env.clone(),
            fault,
            records: Arc::default(),
            processes: Arc::default(),
            images: Arc::default(),
        }
    }

    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }
}

#[async_trait]
impl Driver<Job> for Table {
    async fn start(&self, id: &str, spec: &Job) -> Result<(), DriverError> {
        if spec.image == "typo" && !self.has(HidesFailure) {
            return Err("no such command".into());
        }
        match self.list().await?.get(id) {
            Some(State::Running(_)) if !self.has(StartsTwice) => return Ok(()),
            Some(State::Exited(_)) if !self.has(RestartsExited) => return Ok(()),
            Some(State::Starting) if self.has(AbandonsPartial) => return Ok(()),
            _ => {}
        }

        lock(&self.records).insert(id.to_owned(), (State::Starting, None));
        self.env.sleep(Duration::from_secs(1)).await;
        if !self.has(NeverRuns) {
            let end = (spec.image == "batch").then(|| self.env.now() + Duration::from_secs(2));
            lock(&self.records).insert(id.to_owned(), (State::Running(vec![]), end));
            lock(&self.processes).push(id.to_owned());
            lock(&self.images).insert(id.to_owned(), spec.image.clone());
        }
        Ok(())
    }

    async fn update(&self, id: &str, spec: &Job) -> Result<bool, DriverError> {
        let fault = match self.list().await?.get(id) {
            None => UpdateCreates,
            Some(State::Exited(_)) => UpdateRevives,
            Some(_) => UpdateDoubles,
        };
        if self.has(fault) {
            lock(&self.records).remove(id);
            self.start(id, spec).await?;
        }
        match lock(&self.images).insert(id.to_owned(), spec.image.clone()) {
            None if self.has(UpdatesOnlyOwn) => Err("unknown run".into()),
            Some(image) if image == spec.image && self.has(UpdatesOnce) => {
                Err("claimed already".into())
            }
            _ => Ok(true),
        }
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        match self.list().await?.get(id) {
            None if self.has(RejectsAbsent) => panic!("no such run"),
            Some(State::Starting) if self.has(KeepsPartial) => return Ok(()),
            _ => {}
        }
        let is_spared = |run: &str| run != id && !self.has(StopsAll);
        lock(&self.records).retain(|run, _| is_spared(run) || self.has(KeepsRecord));
        lock(&self.processes).retain(|run| is_spared(run) || self.has(LeaksProcess));
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let mut listed = BTreeMap::new();
        for (id, (state, end)) in lock(&self.records).clone() {
            if end.is_none_or(|end| self.env.now() < end) {
                listed.insert(id, state);
            } else if !self.has(ForgetsExit) {
                listed.insert(id, State::Exited(3));
            }
        }
        if self.has(ListsForeignRun) {
            listed.insert("init".to_owned(), State::Running(vec![]));
        }
        Ok(listed)
    }

    async fn open(&self, id: &str, _: Value) -> Result<Stream, DriverError> {
        if !lock(&self.records).contains_key(id) && !self.has(OpensAnyRun) {
            return Err("no such run".into());
        }
        let (near, far) = Stream::pair();
        Ok(if self.has(KeepsStream) {
            Stream::new(tokio::io::join(near, far))
        } else {
            near
        })
    }
}

#[async_trait]
impl Fixture<Job> for Table {
    async fn open(&self) -> Result<Box<dyn Driver<Job>>, DriverError> {
        lock(&self.images).clear();
        if self.has(ForgetsAtOpen) {
            lock(&self.records).clear();
        }
        Ok(Box::new(self.clone()))
    }

    fn updated(&self) -> Option<Job> {
        Some(job("claimed"))
    }

    fn request(&self) -> Option<Value> {
        Some(Value::Null)
    }

    fn lasting(&self) -> Job {
        job("web")
    }

    fn exiting(&self) -> Option<(Job, i32)> {
        Some((job("batch"), 3))
    }

    fn unstartable(&self) -> Option<Job> {
        Some(job("typo"))
    }

    async fn instances(&self, id: &str) -> Result<Option<Vec<String>>, DriverError> {
        let mut processes = lock(&self.processes).clone();
        processes.retain(|run| run == id);
        Ok(Some(processes))
    }
}

#[tokio::test(start_paused = true)]
async fn correct_drivers_pass_every_clause_and_keep_no_run() {
    let env = Env::simulated(1);
    for fixture in [
        &Host::new(&env) as &dyn Fixture<Job>,
        &Table::new(&env, None),
    ] {
        let report = verify(&env, fixture).await;
        assert_eq!(
            report.results(),
            FAULTS.map(|(_, clause)| (clause, Status::Passed))
        );
        let driver = fixture.open().await.unwrap();
        assert!(driver.list().await.unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn each_clause_catches_its_faulty_driver() {
    let env = Env::simulated(1);
    for (fault, clause) in FAULTS {
        let report = verify(&env, &Table::new(&env, Some(fault)))
            .await
            .to_string();
        assert!(
            report.contains(&format!("FAILED: {clause}")),
            "{fault:?}:\n{report}"
        );
    }
}
