//! The contract of [`ContainerRuntime`] as clauses that any implementation can be held against.
//!
//! Give a [`Fixture`] to [`check`]; it answers a [`TestResult`] for each clause. A clause that needs what the fixture does
//! not have is [`TestResult::NotClaimed`]. That each clause bites is shown by [`lying`]: the same fixture, whose runtime breaks it.

mod isolation;
mod liar;
#[cfg(feature = "simulated")]
mod pretend;
mod shell;
mod test_cases;

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Lie, Verdict, clauses, lying};
pub use liar::{Fault, inject_fault};
#[cfg(feature = "simulated")]
pub use pretend::SimulatedFixture;
pub use shell::ShellFixture;
pub use test_cases::test_cases;

use crate::{ContainerConfig, ContainerId, ContainerRuntime, Error, SandboxConfig, SandboxId};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::Env;
use std::{fmt::Debug, path::PathBuf, sync::Arc, time::Duration};

/// A runtime to hold against the contract, and how to make containers for it that behave in known ways.
#[async_trait]
pub trait Fixture: Debug + Send + Sync {
    /// Where time comes from.
    fn env(&self) -> &Env;

    /// The runtime.
    fn runtime(&self) -> Arc<dyn ContainerRuntime>;

    /// Forgets the runtime as if its agent was killed, and gives what the next agent finds. `None` if nothing outlives it.
    async fn reopen(&self) -> Option<Arc<dyn ContainerRuntime>> {
        None
    }

    /// A container that behaves so.
    fn container(&self, name: &str, script: Script) -> ContainerConfig;

    /// Returns a container that runs a script in a POSIX shell at `/bin/sh`, with `grep`, `head`,
    /// `sleep` and `tr`. The `isolation` clauses need it, and a runtime that declares its
    /// [`Feature`](crate::Feature)s.
    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        let _ = (name, script);
        None
    }

    /// A program, for containers that run, that behaves so.
    fn program(&self, script: Script) -> Option<Vec<String>>;

    /// Waits until a container that was started has begun its [`Script`].
    async fn begun(&self, pod_uid: &str, container: &str) {
        let _ = (pod_uid, container);
    }

    /// A folder for logs, if the runtime writes them.
    fn logs(&self) -> Option<PathBuf> {
        None
    }
}

/// What a container or program does.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Script {
    /// Runs until it is asked to end, then ends with code 0.
    Serve,
    /// Runs until it is killed.
    Stubborn,
    /// Ends at once with this code.
    Exit(i32),
    /// Writes the line `out` to standard output and `err` to standard error, then ends.
    Speak,
    /// Gives back what it is sent, until its input is closed.
    Echo,
    /// There is no such program.
    Missing,
}

impl Script {
    /// The same as a program for a POSIX shell, which writes the line `begun` once it has begun to serve.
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

/// One promise of the contract.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// What must hold.
    pub name: &'static str,
    /// What part of the contract it belongs to: `core`, `exec`, `streams`, `logs`, `restart`, `images`
    /// or `isolation`.
    pub level: &'static str,
    /// How a runtime breaks it.
    pub lie: Fault,
    run: fn(Arc<dyn Fixture>) -> BoxFuture<'static, Outcome>,
}

/// How an implementation stands to a clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// It holds.
    Passed,
    /// It does not, for this reason.
    Failed(String),
    /// The fixture does not have what it is about.
    NotClaimed,
}

/// What ends a clause early.
#[derive(Debug)]
enum Stop {
    Failed(String),
    NotClaimed,
}
type Outcome = std::result::Result<(), Stop>;

impl From<Error> for Stop {
    fn from(e: Error) -> Self {
        Self::Failed(e.to_string())
    }
}

/// A clause may take this long.
const LIMIT: Duration = Duration::from_secs(120);

impl TestCase {
    /// Holds the fixture's runtime against it.
    pub async fn check(&self, fixture: Arc<dyn Fixture>) -> TestResult {
        let env = fixture.env().clone();
        match env.timeout(LIMIT, (self.run)(fixture)).await {
            Ok(Ok(())) => TestResult::Passed,
            Ok(Err(Stop::Failed(why))) => TestResult::Failed(why),
            Ok(Err(Stop::NotClaimed)) => TestResult::NotClaimed,
            Err(_) => TestResult::Failed(format!("not done after {LIMIT:?}")),
        }
    }
}

/// Holds a runtime against all clauses, one after the other. `fixture` is asked for a new one each time.
pub async fn check(mut fixture: impl FnMut() -> Arc<dyn Fixture>) -> Vec<(TestCase, TestResult)> {
    let mut verdicts = Vec::new();
    for clause in test_cases() {
        let verdict = clause.check(fixture()).await;
        verdicts.push((clause, verdict));
    }
    verdicts
}

/// A sandbox of a pod `uid`, with a log folder of its own if there are logs.
async fn sandbox(f: &dyn Fixture, uid: &str) -> std::result::Result<SandboxId, Stop> {
    let mut config = SandboxConfig::new(uid, 0u32).with_name(uid);
    if let Some(logs) = f.logs() {
        config.log_directory = logs.join(uid);
    }
    Ok(f.runtime().create_sandbox(&config).await?.id)
}

/// A container in a sandbox of its own that was started and has begun.
async fn running(
    f: &dyn Fixture,
    uid: &str,
    script: Script,
) -> std::result::Result<(SandboxId, ContainerId), Stop> {
    let (runtime, sandbox) = (f.runtime(), sandbox(f, uid).await?);
    let config = f.container("main", script);
    let id = runtime.create(&sandbox, &config).await?;
    runtime.start(&id).await?;
    if matches!(script, Script::Serve | Script::Stubborn) {
        f.begun(uid, "main").await;
    }
    Ok((sandbox, id))
}
