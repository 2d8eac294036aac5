//! Contract tests for implementations of [`ControlLoop`].
//!
//! Implement a [`Fixture`] that sets up work for your loop, and pass it to [`verify_strict`] under
//! paused tokio time:
//!
//! ```
//! use luthier_core::{Cache, ControlLoop, Ctx, MemoryCache, Next, Sources, testing};
//! use luthier_env::Env;
//! use std::{convert::Infallible, sync::{Arc, Mutex}};
//!
//! /// Counts the letters of each word.
//! #[derive(Clone, Debug)]
//! struct Lengths {
//!     words: Arc<MemoryCache<u32, String>>,
//!     lengths: Arc<MemoryCache<u32, usize>>,
//! }
//!
//! #[async_trait::async_trait]
//! impl ControlLoop for Lengths {
//!     type Key = u32;
//!     type Error = Infallible;
//!     fn name(&self) -> &'static str { "lengths" }
//!     fn sources(&self, s: &mut Sources<u32>) { s.keys(&*self.words); }
//!     async fn reconcile(&self, _: &Ctx, key: &u32) -> Result<Next, Infallible> {
//!         if let Some(word) = self.words.get(key) {
//!             self.lengths.put(*key, word.len());
//!         }
//!         Ok(Next::Done)
//!     }
//! }
//!
//! #[derive(Debug, Default)]
//! struct Words(Mutex<Option<Lengths>>);
//!
//! #[async_trait::async_trait]
//! impl testing::Fixture for Words {
//!     type Loop = Lengths;
//!     async fn open(&self, _: &Env) -> Lengths {
//!         let new = Lengths {
//!             words: Arc::new(MemoryCache::synced()),
//!             lengths: Arc::new(MemoryCache::synced()),
//!         };
//!         new.words.put(1, "cello".into());
//!         *self.0.lock().unwrap() = Some(new.clone());
//!         new
//!     }
//!     async fn change(&self) {
//!         self.0.lock().unwrap().as_ref().unwrap().words.put(1, "viola da gamba".into());
//!     }
//!     async fn settled(&self) -> bool {
//!         let it = self.0.lock().unwrap().clone().unwrap();
//!         it.words.get(&1).map(|w| w.len()) == it.lengths.get(&1).map(|n| *n)
//!     }
//!     async fn state(&self) -> String {
//!         format!("{:?}", self.0.lock().unwrap().as_ref().unwrap().lengths.list())
//!     }
//!     fn nobody(&self) -> u32 { 99 }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time()
//! #     .start_paused(true).build().unwrap().block_on(async {
//! testing::verify_strict(&Words::default()).await.assert_passed();
//! # });
//! ```

mod strict;

use crate::{ControlLoop, Ctx, Next, Options, Retry, Runner, Sources};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{
    Cancel, Env,
    contract::{Report, Status},
    lock,
};
use std::{
    collections::BTreeMap,
    fmt::{self, Debug},
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};
use tokio::sync::mpsc;

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Outcome, clauses};
pub use strict::strict_test_cases;

/// The test environment of one loop. All methods refer to the environment most recently created by
/// [`open`](Self::open).
#[async_trait]
pub trait Fixture: Debug + Send + Sync {
    /// The loop under test.
    type Loop: ControlLoop;

    /// Creates a fresh environment with pending work, and returns a loop for it.
    async fn open(&self, env: &Env) -> Self::Loop;

    /// Changes the desired state, so that the loop has work again.
    async fn change(&self);

    /// Returns whether the actual state matches the desired state.
    async fn settled(&self) -> bool;

    /// Returns the loop's output as text, which must be stable while nothing is written.
    async fn state(&self) -> String;

    /// Returns a key for which no object exists.
    #[doc(alias = "missing_key")]
    fn nobody(&self) -> <Self::Loop as ControlLoop>::Key;
}

/// One test of the contract.
pub struct TestCase<F> {
    /// A description of the required behaviour.
    pub name: &'static str,
    check: for<'a> fn(&'a Env, &'a F) -> BoxFuture<'a, Result<(), String>>,
}

impl<F> Debug for TestCase<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl<F: Fixture> TestCase<F> {
    /// Runs the test.
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub async fn check(&self, env: &Env, fixture: &F) -> Result<(), String> {
        (self.check)(env, fixture).await
    }
}

/// The result of one [`TestCase`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestResult {
    /// The name of the test.
    pub name: &'static str,
    /// The description of the violation, if the test failed.
    pub result: Result<(), String>,
}

impl fmt::Display for TestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => write!(f, "passed: {}", self.name),
            Err(message) => write!(f, "FAILED: {}: {message}", self.name),
        }
    }
}

/// Runs the basic level of the contract in a simulated [`Env`]. Prefer [`verify_strict`].
///
/// Call it under paused tokio time: a failing test waits for ten minutes.
pub async fn verify<F: Fixture>(fixture: &F) -> Report {
    verify_cases(test_cases(), fixture).await
}

/// Runs the strict level of the contract: the basic level, and what a [`Runner`] relies on beyond
/// it. It gains tests when the runner comes to rely on more.
///
/// Call it under paused tokio time.
pub async fn verify_strict<F: Fixture>(fixture: &F) -> Report {
    verify_cases(strict_test_cases(), fixture).await
}

async fn verify_cases<F: Fixture>(cases: Vec<TestCase<F>>, fixture: &F) -> Report {
    let results = run_cases(cases, &Env::simulated(1), fixture).await;
    let status =
        |result: Result<(), String>| result.map_or_else(Status::Failed, |()| Status::Passed);
    results
        .into_iter()
        .map(|test| (test.name, status(test.result)))
        .collect()
}

/// Returns the tests that [`verify`] runs.
pub fn test_cases<F: Fixture>() -> Vec<TestCase<F>> {
    vec![
        TestCase {
            name: "converges to the desired state",
            check: |env, f| {
                Box::pin(async move { Harness::open(env, f, None).await.settle().await })
            },
        },
        TestCase {
            name: "a change triggers a reconcile",
            check: |env, f| Box::pin(reacts_to_change(env, f)),
        },
        TestCase {
            name: "reconcile is idempotent",
            check: |env, f| Box::pin(is_idempotent(env, f)),
        },
        TestCase {
            name: "a missing object is not an error",
            check: |env, f| Box::pin(tolerates_missing_object(env, f)),
        },
        TestCase {
            name: "reconcile is cancel safe",
            check: |env, f| Box::pin(is_cancel_safe(env, f)),
        },
    ]
}

/// Runs the basic level and returns the individual results. See also [`verify`].
pub async fn run<F: Fixture>(env: &Env, fixture: &F) -> Vec<TestResult> {
    run_cases(test_cases(), env, fixture).await
}

async fn run_cases<F: Fixture>(cases: Vec<TestCase<F>>, env: &Env, fixture: &F) -> Vec<TestResult> {
    let mut outcomes = vec![];
    for case in cases {
        outcomes.push(TestResult {
            name: case.name,
            result: case.check(env, fixture).await,
        });
    }
    outcomes
}

async fn reacts_to_change<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    let harness = Harness::open(env, f, None).await;
    harness.settle().await?;
    f.change().await;
    harness.settle().await
}

async fn is_idempotent<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    let harness = Harness::open(env, f, None).await;
    harness.settle().await?;
    let keys: Vec<_> = lock(&harness.attempt_log).keys().cloned().collect();
    harness.reconcile_again(&keys).await?; // let the reconciles triggered by the loop's own writes finish
    let before = f.state().await;
    harness.reconcile_again(&keys).await?;
    require_unchanged(&before, &f.state().await)
}

async fn tolerates_missing_object<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    let harness = Harness::open(env, f, None).await;
    harness.settle().await?;
    let before = f.state().await;
    let key = f.nobody();
    harness.reconcile_again(std::slice::from_ref(&key)).await?;
    if let Some(Attempts {
        error: Some(message),
        ..
    }) = lock(&harness.attempt_log).get(&key)
    {
        return Err(message.clone());
    }
    require_unchanged(&before, &f.state().await)
}

async fn is_cancel_safe<F: Fixture>(env: &Env, f: &F) -> Result<(), String> {
    for awaits in 1..=8 {
        let harness = Harness::open(env, f, Some(awaits)).await;
        let settled = harness.settle().await;
        settled.map_err(|message| format!("dropped at await {awaits}: {message}"))?;
    }
    Ok(())
}

fn require_unchanged(before: &str, after: &str) -> Result<(), String> {
    if before == after {
        return Ok(());
    }
    Err(format!("state changed from {before} to {after}"))
}

/// Maximum time for which a test waits for the loop.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A key pauses for a second after this many reconciles. Paused time would otherwise stand still
/// under a loop that keeps triggering itself.
const RECONCILES_PER_PAUSE: u32 = 1000;

/// The number of reconciles of a key, and the error of the last one that completed.
#[derive(Clone, Debug, Default)]
struct Attempts {
    times: u32,
    error: Option<String>,
}

type AttemptLog<K> = Arc<Mutex<BTreeMap<K, Attempts>>>;

/// A loop running in a fresh environment. Dropping the harness stops it.
struct Harness<'a, F: Fixture> {
    env: &'a Env,
    fixture: &'a F,
    attempt_log: AttemptLog<<F::Loop as ControlLoop>::Key>,
    enqueue: mpsc::Sender<Vec<<F::Loop as ControlLoop>::Key>>,
    stop: Cancel,
}

impl<F: Fixture> Drop for Harness<'_, F> {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl<'a, F: Fixture> Harness<'a, F> {
    /// Starts the loop. With `drop_at`, each key's first reconcile is dropped at that await point.
    async fn open(env: &'a Env, fixture: &'a F, drop_at: Option<u32>) -> Self {
        let (enqueue, injected_keys) = mpsc::channel(1);
        let attempt_log = AttemptLog::default();
        let watched = InstrumentedLoop {
            control: fixture.open(env).await,
            injected_keys: Mutex::new(Some(injected_keys)),
            attempt_log: attempt_log.clone(),
            drop_at,
        };
        let mut runner = Runner::new(env.clone());
        let stop = Cancel::new();
        runner.add(watched, Options::default());
        env.spawn("loop on trial", runner.run(stop.clone()))
            .detach();
        Self {
            env,
            fixture,
            attempt_log,
            enqueue,
            stop,
        }
    }

    async fn settle(&self) -> Result<(), String> {
        let settled = async {
            let mut pause = Duration::from_millis(1);
            while !self.fixture.settled().await {
                self.env.sleep(pause).await;
                pause += pause / 8; // back off, so that a timeout takes few polls
            }
        };
        if self.env.timeout(TIMEOUT, settled).await.is_ok() {
            return Ok(());
        }
        let state = self.fixture.state().await;
        Err(format!(
            "did not converge within {TIMEOUT:?}; the state is {state}"
        ))
    }

    /// Enqueues `keys` and waits until each has been reconciled again.
    async fn reconcile_again(&self, keys: &[<F::Loop as ControlLoop>::Key]) -> Result<(), String> {
        let times = |key| lock(&self.attempt_log).get(key).map_or(0, |t| t.times);
        let before: Vec<u32> = keys.iter().map(times).collect();
        // If the loop has stopped, the wait below times out and reports it.
        let _ = self.enqueue.send(keys.to_vec()).await;
        let reconciled = async {
            let mut pause = Duration::from_millis(1);
            while keys.iter().zip(&before).any(|(k, n)| times(k) == *n) {
                self.env.sleep(pause).await;
                pause += pause / 8;
            }
        };
        let reconciled = self.env.timeout(TIMEOUT, reconciled).await;
        reconciled.map_err(|_| format!("{keys:?} were not reconciled within {TIMEOUT:?}"))
    }
}

/// A wrapper that injects extra keys, records attempts and drops reconciles at a chosen await
/// point.
struct InstrumentedLoop<L: ControlLoop> {
    control: L,
    injected_keys: Mutex<Option<mpsc::Receiver<Vec<L::Key>>>>,
    attempt_log: AttemptLog<L::Key>,
    drop_at: Option<u32>,
}

#[derive(Debug, thiserror::Error)]
enum InstrumentedError<E> {
    #[error("dropped")]
    Dropped,
    #[error(transparent)]
    Inner(E),
}

#[async_trait]
impl<L: ControlLoop> ControlLoop for InstrumentedLoop<L> {
    type Key = L::Key;
    type Error = InstrumentedError<L::Error>;

    fn name(&self) -> &'static str {
        self.control.name()
    }

    fn sources(&self, sources: &mut Sources<L::Key>) {
        self.control.sources(sources);
        if let Some(mut injected_keys) = lock(&self.injected_keys).take() {
            sources.stream(futures::stream::poll_fn(move |cx| {
                injected_keys.poll_recv(cx)
            }));
        }
    }

    async fn reconcile(&self, cx: &Ctx, key: &L::Key) -> Result<Next, Self::Error> {
        let times = lock(&self.attempt_log).get(key).map_or(0, |a| a.times);
        let first = times == 0;
        if !first && times.is_multiple_of(RECONCILES_PER_PAUSE) {
            cx.env.sleep(Duration::from_secs(1)).await;
        }

        let mut awaits = self.drop_at.filter(|_| first);
        let mut work = pin!(self.control.reconcile(cx, key));
        let ended = poll_fn(|cx| match (work.as_mut().poll(cx), &mut awaits) {
            (Poll::Ready(result), _) => Poll::Ready(Some(result)),
            (Poll::Pending, Some(1)) => Poll::Ready(None),
            (Poll::Pending, Some(n)) => {
                *n -= 1;
                Poll::Pending
            }
            (Poll::Pending, None) => Poll::Pending,
        });
        let ended = ended.await;
        let mut attempt_log = lock(&self.attempt_log);
        let attempts = attempt_log.entry(key.clone()).or_default();
        attempts.times += 1;
        let result = ended.ok_or(InstrumentedError::Dropped)?;
        attempts.error = result.as_ref().err().map(ToString::to_string);
        result.map_err(InstrumentedError::Inner)
    }

    fn on_error(&self, key: &L::Key, error: &Self::Error) -> Retry {
        match error {
            InstrumentedError::Dropped => Retry::Backoff,
            InstrumentedError::Inner(e) => self.control.on_error(key, e),
        }
    }

    fn priority(&self, key: &L::Key) -> i32 {
        self.control.priority(key)
    }
}
