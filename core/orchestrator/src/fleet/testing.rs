//! Contract tests for a [`Driver`]: implement [`Fixture`], and pass it to [`verify`].
//!
//! `docs/sdk/fleet-testing.md` has an example. The tests need no server, and run in real or in
//! virtual time.
//!
//! With the feature `simulated`, `Simulation` tests a whole fleet under seeded faults.

mod clauses;
#[cfg(feature = "simulated")]
pub(super) mod simulation;

#[cfg(feature = "simulated")]
pub use simulation::Simulation;

use super::driver::{Driver, DriverError};
use async_trait::async_trait;
use clauses::{Miss, Trial};
use futures::FutureExt;
use luthier_core::panic_message;
use luthier_env::{
    Env,
    contract::{Report, Status},
    error_chain,
};
use std::{panic::AssertUnwindSafe, time::Duration};

const CLAUSE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_ID_BYTES: usize = 105;

/// A machine without runs, with its driver and some work of the type `W`.
///
/// A test that needs an optional method is skipped without it.
#[async_trait]
pub trait Fixture<W>: Send + Sync {
    /// Creates the driver, as each process of the machine's agent would. The previous driver has
    /// been dropped.
    async fn open(&self) -> Result<Box<dyn Driver<W>>, DriverError>;

    /// Returns work that runs until it is stopped.
    fn lasting(&self) -> W;

    /// Returns work that exits after a few seconds, and its exit code. Prefer a code other than 0.
    fn exiting(&self) -> Option<(W, i32)> {
        None
    }

    /// Returns work that can never start, such as a missing program.
    fn unstartable(&self) -> Option<W> {
        None
    }

    /// Returns a variant of the [lasting](Self::lasting) work that the driver
    /// [applies in place](Driver::update). Without one, the tests update to the same spec, and the
    /// driver may refuse.
    fn updated(&self) -> Option<W> {
        None
    }

    /// Returns a request that [`Driver::open`] accepts for the [lasting](Self::lasting) work. Prefer
    /// one whose stream stays open, such as a followed log.
    fn request(&self) -> Option<serde_json::Value> {
        None
    }

    /// Returns whether runs stay alive when their driver is dropped. The default is `true`.
    fn runs_outlive_driver(&self) -> bool {
        true
    }

    /// Returns what exists of the run `id`, such as the IDs of its processes, without asking the
    /// driver. With the default of `None`, the tests cannot notice a leaked or doubled run.
    async fn instances(&self, id: &str) -> Result<Option<Vec<String>>, DriverError> {
        let _ = id;
        Ok(None)
    }
}

/// Tests the behaviour that an agent relies on, one clause after the other.
///
/// A clause fails if it panics or takes two minutes on the clock of `env`. Its runs are then
/// stopped through a new driver, as after any clause. No other run is touched.
///
/// # Caveats
/// A method that blocks its thread is not detected.
pub async fn verify<W: Send + Sync + 'static>(env: &Env, fixture: &dyn Fixture<W>) -> Report {
    let mut results = vec![];
    for (number, (name, clause)) in Trial::clauses().into_iter().enumerate() {
        // The IDs are as long as possible, and differ only at their end.
        let ids = ["a", "b"].map(|end| format!("{:x>MAX_ID_BYTES$}", format!("-{number}-{end}")));
        let test = async { clause(Trial::open(env, fixture, ids.clone()).await?).await };
        let status = judge(env, test).await;

        let cleaned = judge(env, clean_up(fixture, &ids)).await;
        results.push((
            name,
            if status == Status::Passed {
                cleaned
            } else {
                status
            },
        ));
    }
    Report::from_iter(results)
}

async fn clean_up<W: 'static>(fixture: &dyn Fixture<W>, ids: &[String]) -> Result<(), Miss> {
    let driver = fixture.open().await?;
    for id in driver.list().await?.keys().filter(|id| ids.contains(id)) {
        driver.stop(id).await?;
    }
    Ok(())
}

async fn judge(env: &Env, test: impl Future<Output = Result<(), Miss>>) -> Status {
    let test = AssertUnwindSafe(test).catch_unwind();
    let Ok(ended) = env.timeout(CLAUSE_TIMEOUT, test).await else {
        return Status::Failed(format!(
            "a call did not return, or a run did not reach its state, in {CLAUSE_TIMEOUT:?}"
        ));
    };
    match ended {
        Ok(Ok(())) => Status::Passed,
        Ok(Err(Miss::Skipped(method))) => Status::Skipped(format!("needs Fixture::{method}")),
        Ok(Err(Miss::Failed(error))) => Status::Failed(error_chain(&*error)),
        Err(panic) => Status::Failed(format!("panicked: {}", panic_message(&*panic))),
    }
}
