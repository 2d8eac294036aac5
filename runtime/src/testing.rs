//! Contract tests for implementations of [`ContainerRuntime`].
//!
//! Implement [`Fixture`] for your runtime, or use [`ShellFixture`], and pass it to
//! [`verify_strict`]. A test that needs something the fixture lacks is skipped. Each test is itself
//! shown to fail on a deliberately faulty runtime. [`verify`] runs only the basic level, which is
//! not enough for the kubelet or a fleet.
//!
//! ```
//! # #[cfg(feature = "simulated")]
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true)
//! #     .build().unwrap().block_on(async {
//! use luthier_runtime::testing::{SimulatedFixture, verify_strict};
//! use std::sync::Arc;
//!
//! verify_strict(|| Arc::new(SimulatedFixture::new(1))).await.assert_passed();
//! # });
//! ```

macro_rules! ensure {
    ($holds:expr, $($why:tt)+) => {
        if !$holds {
            return Err(EarlyExit::Failed(format!($($why)+)));
        }
    };
}

mod faulty;
mod isolation;
mod logs;
mod machine;
mod resources;
mod shell;
#[cfg(feature = "simulated")]
mod simulated;
mod strict;
mod test_cases;

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Lie, Verdict, clauses, lying};
pub use faulty::{Fault, inject_fault};
pub use shell::ShellFixture;
#[cfg(feature = "simulated")]
pub use simulated::SimulatedFixture;
pub use test_cases::{strict_test_cases, test_cases};

use crate::{
    ContainerConfig, ContainerId, ContainerRuntime, Error, PullRequest, SandboxConfig, SandboxId,
};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{
    Env,
    contract::{Report, Status},
};
use std::{fmt::Debug, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

/// A runtime under test, and a factory for containers with known behaviour.
#[async_trait]
pub trait Fixture: Debug + Send + Sync {
    /// Returns the environment whose clock the tests use.
    fn env(&self) -> &Env;

    /// Returns the runtime under test.
    fn runtime(&self) -> Arc<dyn ContainerRuntime>;

    /// Drops the runtime as if the agent had been killed, and opens it again. Returns `None` if
    /// containers do not survive a restart.
    async fn reopen(&self) -> Option<Arc<dyn ContainerRuntime>> {
        None
    }

    /// Returns the configuration of a container that runs `script`.
    fn container(&self, name: &str, script: Script) -> ContainerConfig;

    /// Returns a container that runs a script in a POSIX shell at `/bin/sh`, with `grep`, `head`,
    /// `sleep` and `tr`. The `isolation` tests need it, and a runtime that declares its
    /// [`Feature`](crate::Feature)s.
    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        let _ = (name, script);
        None
    }

    /// Returns an exec command that runs `script`, or `None` if that is not supported.
    fn program(&self, script: Script) -> Option<Vec<String>>;

    /// Waits until a started container is running its [`Script`].
    async fn begun(&self, pod_uid: &str, container: &str) {
        let _ = (pod_uid, container);
    }

    /// Returns the directory for logs, if the runtime writes them.
    fn logs(&self) -> Option<PathBuf> {
        None
    }

    /// Like [`reopen`](Self::reopen), but ends all sandboxes and containers in between, without a
    /// record of their exits. Returns `None`, and does nothing, if that is not supported.
    async fn reboot(&self) -> Option<Arc<dyn ContainerRuntime>> {
        None
    }

    /// Returns a request with credentials, for an absent image whose registry requires them.
    fn private_image(&self) -> Option<PullRequest> {
        None
    }

    /// For a runtime that publishes ports, returns a container that listens on TCP port 8080 once
    /// it has [begun](Self::begun), and an address of the node with a free port.
    fn server(&self, name: &str) -> Option<(ContainerConfig, SocketAddr)> {
        let _ = name;
        None
    }
}

/// The behaviour of a test container or exec command.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Script {
    /// Runs until it receives the stop signal, then exits with code 0.
    Serve,
    /// Ignores the stop signal, and runs until it is killed.
    Stubborn,
    /// Exits immediately with this code.
    Exit(i32),
    /// Writes the line `out` to stdout and `err` to stderr, then exits.
    Speak,
    /// Copies stdin to stdout until EOF.
    Echo,
    /// Names an executable that does not exist.
    Missing,
}

impl Script {
    /// Returns the equivalent POSIX shell script. `Serve` and `Stubborn` print the line `begun`
    /// once their signal handling is set up.
    pub fn shell(self) -> String {
        match self {
            Self::Serve => {
                "trap 'exit 0' TERM; echo begun; while :; do sleep 1000 & wait $!; done".into()
            }
            Self::Stubborn => "trap '' TERM; echo begun; while :; do sleep 1000; done".into(),
            Self::Exit(code) => format!("exit {code}"),
            Self::Speak => "echo out; echo err >&2".into(),
            Self::Echo => "cat".into(),
            Self::Missing => "exec /no/such/program".into(),
        }
    }
}

/// One test of the contract.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// The requirement that the test checks.
    pub name: &'static str,
    /// The part of the contract: `core`, `exec`, `streams`, `logs`, `restart`, `images`,
    /// `isolation` or `machine`.
    pub level: &'static str,
    /// The injected fault that makes this test fail.
    #[doc(alias = "fault")]
    pub lie: Fault,
    run: fn(Arc<dyn Fixture>) -> BoxFuture<'static, CaseResult>,
}

/// The result of a [`TestCase`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// The runtime meets the requirement.
    Passed,
    /// The runtime violates the requirement, as the message describes.
    Failed(String),
    /// The test was skipped, because the fixture lacks a feature that it needs.
    #[doc(alias = "Skipped")]
    NotClaimed,
}

/// The reason why a test returns early.
#[derive(Debug)]
enum EarlyExit {
    Failed(String),
    NotClaimed,
}
type CaseResult = std::result::Result<(), EarlyExit>;

impl From<Error> for EarlyExit {
    fn from(e: Error) -> Self {
        Self::Failed(e.to_string())
    }
}

impl From<std::io::Error> for EarlyExit {
    fn from(e: std::io::Error) -> Self {
        Self::Failed(e.to_string())
    }
}

/// The maximum duration of one test.
const CASE_TIMEOUT: Duration = Duration::from_secs(120);

impl TestCase {
    /// Runs this test against the fixture's runtime.
    pub async fn check(&self, fixture: Arc<dyn Fixture>) -> TestResult {
        let env = fixture.env().clone();
        match env.timeout(CASE_TIMEOUT, (self.run)(fixture)).await {
            Ok(Ok(())) => TestResult::Passed,
            Ok(Err(EarlyExit::Failed(why))) => TestResult::Failed(why),
            Ok(Err(EarlyExit::NotClaimed)) => TestResult::NotClaimed,
            Err(_) => TestResult::Failed(format!("timed out after {CASE_TIMEOUT:?}")),
        }
    }
}

/// Runs the basic level of the contract, and calls `fixture` once per test. Prefer
/// [`verify_strict`].
pub async fn verify(fixture: impl FnMut() -> Arc<dyn Fixture>) -> Report {
    report(check(fixture).await)
}

/// Runs the strict level of the contract: the basic level, and what the kubelet and a fleet rely on
/// beyond it. It gains tests when they come to rely on more. Calls `fixture` once per test.
///
/// See the [module documentation](self) for an example.
pub async fn verify_strict(fixture: impl FnMut() -> Arc<dyn Fixture>) -> Report {
    report(check_cases(strict_test_cases(), fixture).await)
}

fn report(results: Vec<(TestCase, TestResult)>) -> Report {
    let status = |result| match result {
        TestResult::Passed => Status::Passed,
        TestResult::Failed(message) => Status::Failed(message),
        TestResult::NotClaimed => Status::Skipped("not supported by the fixture".to_owned()),
    };
    results
        .into_iter()
        .map(|(case, result)| (case.name, status(result)))
        .collect()
}

/// Runs the basic level like [`verify`], and returns each test with its result.
pub async fn check(fixture: impl FnMut() -> Arc<dyn Fixture>) -> Vec<(TestCase, TestResult)> {
    check_cases(test_cases(), fixture).await
}

async fn check_cases(
    cases: Vec<TestCase>,
    mut fixture: impl FnMut() -> Arc<dyn Fixture>,
) -> Vec<(TestCase, TestResult)> {
    let mut results = Vec::new();
    for case in cases {
        let result = case.check(fixture()).await;
        results.push((case, result));
    }
    results
}

/// Creates a sandbox for the pod `uid`, with its own log directory if the runtime writes logs.
async fn sandbox(f: &dyn Fixture, uid: &str) -> std::result::Result<SandboxId, EarlyExit> {
    let config = sandbox_config(f, uid, 0);
    Ok(f.runtime().create_sandbox(&config).await?.id)
}

fn sandbox_config(f: &dyn Fixture, uid: &str, attempt: u32) -> SandboxConfig {
    let mut config = SandboxConfig::new(uid, attempt).with_name(uid);
    if let Some(logs) = f.logs() {
        config.log_directory = logs.join(uid);
    }
    config
}

/// Starts a container in a new sandbox, and waits until a long-running script is ready.
async fn running(
    f: &dyn Fixture,
    uid: &str,
    script: Script,
) -> std::result::Result<(SandboxId, ContainerId), EarlyExit> {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, uid).await?);
    let config = f.container("main", script);
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    if matches!(script, Script::Serve | Script::Stubborn) {
        f.begun(uid, "main").await;
    }
    Ok((sandbox, id))
}
