//! A scheduler that adds up the time of another's calls. The server's process prints the totals,
//! and the benchmark reads them from that output.

use luthier_env::{Env, lock};
use luthier_lab::Outcome;
use luthier_sched::{
    Decision, Event, Explanation, NodeId, PluginActivity, PodInfo, PodUid, Rejection, Scheduler,
    Snapshot,
};
use serde::{Deserialize, Serialize};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

const LINE_PREFIX: &str = "scheduler ";
const PRINT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// The calls of [`Scheduler::schedule`].
    pub(crate) attempts: u64,
    pub(crate) time: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Timer {
    env: Env,
    totals: Arc<Mutex<Totals>>,
}

#[derive(Debug)]
pub(crate) struct Timed<S> {
    inner: S,
    timer: Timer,
}

impl Totals {
    /// Returns the last totals in a server's output.
    pub(crate) fn read(output: &str) -> Outcome<Self> {
        let parse = |line: &str| serde_json::from_str(line.strip_prefix(LINE_PREFIX)?).ok();
        let totals = output.lines().rev().find_map(parse);
        Ok(totals.ok_or("the server has printed no totals of its scheduler")?)
    }
}

impl Timer {
    /// Starts a task that prints the totals for as long as the process runs.
    pub(crate) fn start(env: &Env) -> Self {
        let timer = Self {
            env: env.clone(),
            totals: Arc::default(),
        };
        env.spawn("totals", timer.clone().print()).detach();
        timer
    }

    pub(crate) fn wrap<S>(&self, inner: S) -> Timed<S> {
        let timer = self.clone();
        Timed { inner, timer }
    }

    async fn print(self) {
        loop {
            let totals = *lock(&self.totals);
            println!("{LINE_PREFIX}{}", serde_json::json!(totals));
            self.env.sleep(PRINT_INTERVAL).await;
        }
    }

    fn time<T>(&self, call: impl FnOnce() -> T) -> T {
        let started = self.env.now();
        let result = call();
        lock(&self.totals).time += self.env.now() - started;
        result
    }
}

impl<S: Scheduler> Scheduler for Timed<S> {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        lock(&self.timer.totals).attempts += 1;
        self.timer.time(|| self.inner.schedule(pods, cluster))
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        self.timer.time(|| self.inner.reserve(pod, node, cluster));
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        self.timer.time(|| self.inner.release(pod, node, cluster));
    }

    // It is not timed, because reading the clock takes longer than the call.
    fn may_help(&self, pod: &PodInfo, why: &Rejection, event: &Event) -> bool {
        self.inner.may_help(pod, why, event)
    }

    fn describe(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        self.timer.time(|| self.inner.describe(pod, why, cluster))
    }

    fn activity(&self) -> PluginActivity {
        self.inner.activity()
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        self.timer.time(|| self.inner.explain(pod, cluster))
    }
}
