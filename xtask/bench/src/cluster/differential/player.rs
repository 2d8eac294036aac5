//! Plays histories on one system, and records what its clients see.

use super::{
    facts::{RESOURCES, View},
    generate,
    history::{Call, History, Load, StepResult},
    stalls::Stalls,
};
use crate::{
    Outcome,
    cluster::{
        client::Request,
        driver::{Driver, POLL_INTERVAL},
        latencies::Verb,
        manifests,
        phases::Phase,
        plan::Plan,
        watch,
    },
    objects::STEP_TIMEOUT,
    systems::{Parts, Product, System},
};
use futures::future::select;
use http::StatusCode;
use luthier::{
    core::error_chain,
    env::{Env, MonotonicTime},
};
use serde_json::{Value, json};
use std::{
    cell::Cell,
    mem,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// Enough for the pods of the most histories that can run at a time.
const NODES: usize = 8;
/// The time without a change that ends a step. Kubernetes' Job controller batches for a second.
const QUIET_PERIOD: Duration = Duration::from_millis(1500);
/// The time after which a step ends although its namespace has not come to rest.
const MAX_SETTLING_TIME: Duration = Duration::from_secs(40);
/// The least time between the starts of two histories, so that they do not move in step.
const START_INTERVAL: Duration = Duration::from_millis(400);
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(700);

pub(super) struct Player {
    product: Product,
    /// Whether each reaction is printed.
    is_traced: bool,
    driver: Driver,
    view: Arc<Mutex<View>>,
    /// Empty for Kubernetes, whose stalls cannot cause a finding.
    stalls: Arc<Stalls>,
    created: MonotonicTime,
    next_start: Cell<MonotonicTime>,
}

impl Player {
    /// Starts a system with its nodes, and waits until its controllers work.
    pub(super) async fn start(product: Product, is_traced: bool) -> Outcome<Self> {
        eprintln!("{product} ...");
        let env = Env::real();
        let plan = Plan {
            nodes: NODES,
            namespaces: Vec::new(),
            workloads: Vec::new(),
        };
        let system = System::start(&env, product, Parts::All).await?;
        let driver = Driver::start(&env, system, &plan).await?;
        env.timeout(STEP_TIMEOUT, Phase::Nodes.run(&driver))
            .await
            .map_err(|_| format!("{product}: the nodes did not become schedulable"))??;

        let view = Arc::new(Mutex::new(View::default()));
        for (api, resource) in RESOURCES {
            let client = driver.user.clone();
            let view = view.clone();
            let path = format!("{api}/{resource}");
            driver.user.spawn(resource, async move {
                let handle = |change| lock(&view).apply(resource, change, client.env.now());
                watch::follow(&client, resource, &path, "", handle).await
            });
        }

        let stalls = Arc::new(Stalls::default());
        if product == Product::Luthier {
            let client = driver.admin.clone();
            let stalls = stalls.clone();
            driver
                .admin
                .spawn("stalls", async move { stalls.measure(&client).await });
        }

        let player = Self {
            product,
            is_traced,
            driver,
            view,
            stalls,
            created: env.now(),
            next_start: Cell::new(env.now()),
        };
        player.play(&generate::warm_up()).await?;
        Ok(player)
    }

    pub(super) async fn play(&self, history: &History) -> Outcome<Vec<StepResult>> {
        let env = &self.driver.env;
        let start = self.next_start.get().max(env.now());
        self.next_start.set(start + START_INTERVAL);
        env.sleep_until(start).await;

        let mut results = Vec::new();
        for (number, calls) in history.steps.iter().enumerate() {
            // The first step creates the namespace, and the last deletes it.
            let is_inner = number > 0 && number + 1 < history.steps.len();
            let has_traffic = is_inner && history.load == Load::SteadyTraffic;
            let result = self.step(&history.namespace, calls, has_traffic).await;

            // The exit of a process or the failure of a node is the better error.
            self.check_health()?;
            let place = format!("{}, {}, step {number}", self.product, history.namespace);
            let result = result.map_err(|why| format!("{place}: {}", error_chain(&*why)))?;
            if self.is_traced {
                println!("{place}: {result}");
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Returns the part of the time so far in which the machine was stalled, from 0 to 1.
    pub(super) fn stalled_share(&self) -> f64 {
        let now = self.driver.env.now();
        self.stalls
            .between(self.created, now)
            .div_duration_f64(now - self.created)
    }

    /// Returns the time between `from` and `to`, without stalls.
    fn working_time(&self, from: MonotonicTime, to: MonotonicTime) -> Duration {
        (to - from).saturating_sub(self.stalls.between(from, to.max(from)))
    }

    fn check_health(&self) -> Outcome {
        self.driver.system.borrow_mut().memory()?;
        match &self.driver.observed.lock().failure {
            Some(failure) => Err(format!("{}: {failure}", self.product).into()),
            None => Ok(()),
        }
    }

    async fn step(
        &self,
        namespace: &str,
        calls: &[Call],
        has_traffic: bool,
    ) -> Outcome<StepResult> {
        let started = self.driver.env.now();
        let before = lock(&self.view).namespace(namespace).facts.clone();

        let mut codes = Vec::new();
        let work = async {
            for call in calls {
                codes.push(self.perform(namespace, call).await?);
            }
            self.until_at_rest(namespace).await;
            Outcome::<()>::Ok(())
        };
        if has_traffic {
            let work = pin!(work);
            let traffic = pin!(self.send_traffic(namespace));
            select(work, traffic).await.factor_first().0?;
        } else {
            work.await?;
        }

        let mut view = lock(&self.view);
        let state = view.namespace(namespace);
        if let Some(fact) = state.unfinished() {
            eprintln!(
                "{}, {namespace}: {fact} after {MAX_SETTLING_TIME:?}",
                self.product
            );
        }
        let changes = mem::take(&mut state.changed_at).into_iter();
        Ok(StepResult {
            codes,
            before,
            after: state.facts.clone(),
            reactions: changes
                .map(|(fact, at)| (fact, self.working_time(started, at)))
                .collect(),
        })
    }

    /// Performs a call once, and returns its status code if it is a request.
    async fn perform(&self, namespace: &str, call: &Call) -> Outcome<Option<u16>> {
        let code = match call {
            Call::Create { path, object } => self.send(Verb::Create, path, object).await?,
            Call::Patch { path, patch } => self.send(Verb::Patch, path, patch).await?,
            Call::Delete { path, propagation } => {
                let options = json!({ "propagationPolicy": propagation });
                self.send(Verb::Delete, path, &options).await?
            }
            Call::Evict { workload } => {
                let pod = lock(&self.view).first_pod(namespace, &format!("{workload}-"));
                let Some(pod) = pod else { return Ok(None) };
                let mut eviction = manifests::named(&pod);
                eviction["apiVersion"] = json!("policy/v1");
                eviction["kind"] = json!("Eviction");
                let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/eviction");
                self.send(Verb::Create, &path, &eviction).await?
            }
            Call::Pause(time) => {
                let env = &self.driver.env;
                let started = env.now();
                env.sleep(*time).await;
                while self.working_time(started, env.now()) < *time {
                    env.sleep(POLL_INTERVAL).await;
                }
                return Ok(None);
            }
        };
        Ok(Some(code))
    }

    async fn send(&self, verb: Verb, path: &str, body: &Value) -> Outcome<u16> {
        let request = Request::new(verb, "", path).with_body(body);
        let attempt = self.driver.admin.attempt(&request);
        let response = self.driver.env.timeout(STEP_TIMEOUT, attempt).await??;

        // Both systems would agree on an invalid request, and its step would test nothing.
        if [StatusCode::BAD_REQUEST, StatusCode::UNPROCESSABLE_ENTITY].contains(&response.code) {
            let status: Value = response.decode()?;
            return Err(format!("{verb:?} {path} is invalid: {}", status["message"]).into());
        }
        Ok(response.code.as_u16())
    }

    /// Keeps charging the quota and updating a pod, which changes no fact. Returns only on failure.
    async fn send_traffic(&self, namespace: &str) -> Outcome {
        let env = &self.driver.env;
        let config_maps = format!("/api/v1/namespaces/{namespace}/configmaps");
        let config_map = json!({ "metadata": { "generateName": "traffic-" } });
        loop {
            env.sleep(TRAFFIC_INTERVAL / 2).await;
            self.send(Verb::Create, &config_maps, &config_map).await?;

            env.sleep(TRAFFIC_INTERVAL / 2).await;
            let pod = lock(&self.view).first_pod(namespace, "");
            if let Some(pod) = pod {
                let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}");
                let time = env.wall().0.to_string();
                let patch = json!({ "metadata": { "annotations": { "traffic": time } } });
                self.send(Verb::Patch, &path, &patch).await?;
            }
        }
    }

    async fn until_at_rest(&self, namespace: &str) {
        let env = &self.driver.env;
        let deadline = env.now() + MAX_SETTLING_TIME;
        env.sleep(QUIET_PERIOD).await;
        while env.now() < deadline && !self.is_at_rest(namespace) {
            env.sleep(POLL_INTERVAL).await;
        }
    }

    fn is_at_rest(&self, namespace: &str) -> bool {
        let now = self.driver.env.now();
        let mut view = lock(&self.view);
        let state = view.namespace(namespace);
        let is_quiet = state
            .changed_at
            .values()
            .all(|&at| self.working_time(at, now) >= QUIET_PERIOD);
        is_quiet && state.unfinished().is_none()
    }
}

fn lock(view: &Mutex<View>) -> MutexGuard<'_, View> {
    view.lock().unwrap_or_else(PoisonError::into_inner)
}
