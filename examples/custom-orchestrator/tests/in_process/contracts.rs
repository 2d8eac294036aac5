//! The contract tests of the store, scheduler, network and runtime.
//!
//! Each trait crate has a `verify_strict` function. It takes a fixture that creates the
//! implementation under test, and returns a report.

use async_trait::async_trait;
use futures::{FutureExt, future::BoxFuture};
use luthier::{
    env::{
        Cancel, Env,
        contract::{Report, Status},
    },
    net::{AttachTarget, NetworkPlugin, testing::attach},
    runtime::{ContainerConfig, ContainerRuntime, testing::Script},
    store::Store,
};
use luthier_example_custom_orchestrator::{
    FutureRuntime, LeastPodsScheduler, Program, SimpleNetwork, SimpleStore,
};
use std::{sync::Arc, time::Duration};

#[derive(Debug)]
struct StoreFixture {
    env: Env,
}

#[async_trait]
impl luthier::store::testing::Fixture for StoreFixture {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(SimpleStore::default())
    }

    async fn advance(&self, time: Duration) {
        self.env.sleep(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn simple_store_passes_the_store_contract() {
    let env = Env::simulated(1);
    let report = luthier::store::testing::verify_strict(&StoreFixture { env }).await;
    check("Store", &report);
    assert!(
        passed_tests(&report).len() >= 25,
        "too many tests were skipped:\n{report}"
    );
}

#[test]
fn least_pods_scheduler_passes_the_scheduler_contract() {
    let report = luthier::sched::testing::verify_strict(&|| Box::new(LeastPodsScheduler));
    check("Scheduler", &report);
}

#[derive(Debug)]
struct NetworkFixture;

#[async_trait]
impl attach::Fixture for NetworkFixture {
    async fn open(&self) -> Arc<dyn NetworkPlugin> {
        let subnet = "10.1.0.0/24".parse().expect("a valid CIDR");
        Arc::new(SimpleNetwork::new(subnet))
    }

    async fn place(&self, sandbox: &str) -> AttachTarget {
        AttachTarget::Simulated(sandbox.into())
    }

    fn capacity(&self) -> Option<usize> {
        Some(254)
    }
}

#[tokio::test]
async fn simple_network_passes_the_network_contract() {
    let report = attach::verify_strict(&NetworkFixture).await;
    check("NetworkPlugin", &report);
}

#[derive(Debug)]
struct RuntimeFixture {
    env: Env,
    runtime: FutureRuntime,
}

impl RuntimeFixture {
    /// Creates a runtime with a program for each [`Script`], named by its `Debug` output.
    fn new() -> Self {
        let programs: [(&str, Program); 6] = [
            ("Serve", |_, stop| stop.cancelled().map(|()| 0).boxed()),
            ("Stubborn", |_, _| std::future::pending().boxed()),
            ("Exit(0)", exit::<0>),
            ("Exit(3)", exit::<3>),
            ("Exit(7)", exit::<7>),
            ("Speak", exit::<0>),
        ];
        let env = Env::simulated(1);
        let runtime = FutureRuntime::new(env.clone(), programs);
        Self { env, runtime }
    }
}

fn exit<const CODE: i32>(_: Env, _: Cancel) -> BoxFuture<'static, i32> {
    async { CODE }.boxed()
}

#[async_trait]
impl luthier::runtime::testing::Fixture for RuntimeFixture {
    fn env(&self) -> &Env {
        &self.env
    }

    fn runtime(&self) -> Arc<dyn ContainerRuntime> {
        Arc::new(self.runtime.clone())
    }

    fn container(&self, name: &str, script: Script) -> ContainerConfig {
        ContainerConfig::new(name, format!("{script:?}"))
    }

    fn program(&self, _: Script) -> Option<Vec<String>> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn future_runtime_passes_the_runtime_contract() {
    let report = luthier::runtime::testing::verify_strict(|| Arc::new(RuntimeFixture::new())).await;
    check("ContainerRuntime", &report);
    let passed = passed_tests(&report);
    for case in luthier::runtime::testing::strict_test_cases() {
        let is_optional = case.level != "core";
        assert!(
            is_optional || passed.contains(&case.name),
            "core test {} was skipped",
            case.name
        );
    }
}

/// Asserts that no test failed, and prints the results for `cargo xtask contract --table`.
fn check(contract: &str, report: &Report) {
    report.assert_passed();
    for (name, status) in report.results() {
        let cell = if *status == Status::Passed {
            "yes"
        } else {
            "-"
        };
        eprintln!("CLAUSE {contract} | example | {cell} | {name}");
    }
}

fn passed_tests(report: &Report) -> Vec<&'static str> {
    let passed = report
        .results()
        .iter()
        .filter(|(_, status)| *status == Status::Passed);
    passed.map(|(name, _)| *name).collect()
}
