//! The tests that the strict level adds. Each says why the runner relies on it.

use super::{Fixture, Harness, TestCase, test_cases};
use crate::ControlLoop;
use luthier_env::{Env, lock};
use std::time::Duration;

const IDLE_TIME: Duration = Duration::from_secs(10);
/// Allows a loop to poll every 50 ms.
const MAX_IDLE_RECONCILES: u32 = 200;

/// Returns the tests that [`verify_strict`](super::verify_strict) runs, which begin with
/// [`test_cases`].
pub fn strict_test_cases<F: Fixture>() -> Vec<TestCase<F>> {
    let mut cases = test_cases();
    cases.extend([
        TestCase {
            name: "the loop has a name",
            check: |env, f| Box::pin(has_name(env, f)),
        },
        TestCase {
            name: "a change during a reconcile is not lost",
            check: |env, f| Box::pin(sees_early_change(env, f)),
        },
        TestCase {
            name: "a settled loop is idle",
            check: |env, f| Box::pin(becomes_idle(env, f)),
        },
        TestCase {
            name: "a settled loop reports no error",
            check: |env, f| Box::pin(stops_failing(env, f)),
        },
    ]);
    cases
}

/// The name identifies the loop's metrics, health check and random numbers.
async fn has_name<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    if f.open(env).await.name().is_empty() {
        return Err("the name is empty".to_owned());
    }
    Ok(())
}

/// Events that arrive before or during a reconcile are merged into one more.
async fn sees_early_change<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    for delay in [0, 1, 4, 16, 64, 256, 1024].map(Duration::from_millis) {
        let harness = Harness::open(env, f, None).await;
        env.sleep(delay).await;
        f.change().await;
        let settled = harness.settle().await;
        settled.map_err(|message| format!("changed after {delay:?}: {message}"))?;
    }
    Ok(())
}

/// The runner does not slow down a key whose reconciles succeed.
async fn becomes_idle<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    let harness = Harness::open(env, f, None).await;
    harness.settle().await?;
    let before = lock(&harness.attempt_log).clone();
    env.sleep(IDLE_TIME).await;

    for (key, attempts) in lock(&harness.attempt_log).iter() {
        let times = attempts.times - before.get(key).map_or(0, |a| a.times);
        if times > MAX_IDLE_RECONCILES {
            return Err(format!(
                "{key:?} was reconciled {times} times in {IDLE_TIME:?}"
            ));
        }
    }
    Ok(())
}

/// A key that keeps failing fails a health check, and its back-off delays the next change.
async fn stops_failing<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    let harness = Harness::open(env, f, None).await;
    harness.settle().await?;
    env.sleep(IDLE_TIME).await;
    let keys = Vec::from_iter(lock(&harness.attempt_log).keys().cloned());
    harness.reconcile_again(&keys).await?;

    for (key, attempts) in lock(&harness.attempt_log).iter() {
        if let Some(error) = &attempts.error {
            return Err(format!("{key:?} fails with nothing left to do: {error}"));
        }
    }
    Ok(())
}
