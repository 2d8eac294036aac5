//! Distortions of a control loop. Its contract runs it under its one consumer, the runner.

use super::{SECOND, assert_all_caught};
use Distortion::*;
use luthier::{
    async_trait,
    core::{
        Cache, ControlLoop, Ctx, MemoryCache, Next, Retry, Sources,
        testing::{Fixture, verify_strict},
    },
    env::{Env, lock},
};
use std::{
    fmt::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

#[derive(Copy, Clone, Debug)]
enum Distortion {
    Name(&'static str),
    Outcome(fn(&mut Result<Next, Error>)),
    OnError(Retry),
    Priority(i32),
    SkipsSources,
}

const CAUGHT: &[(&str, Distortion)] = named![
    Name(""),
    Outcome(|r| *r = r.and(Ok(Next::Done))),
    Outcome(|r| *r = r.or(Ok(Next::Done))),
    Outcome(|r| *r = Ok(Next::After(Duration::ZERO))),
    Outcome(|r| *r = Err(Error)),
    OnError(Retry::Terminal),
    SkipsSources,
];

const HARMLESS: &[(&str, Distortion)] = named![
    Outcome(|r| *r = r.and(Ok(Next::After(SECOND)))),
    OnError(Retry::After(SECOND)),
    Priority(i32::MIN),
    Priority(i32::MAX),
];

#[tokio::test(start_paused = true)]
async fn each_distortion_of_a_loop_fails_the_contract_or_converges() {
    let report = async |d| verify_strict(&Loops(d, Mutex::default())).await;
    assert_all_caught(CAUGHT, async |d| !report(d).await.passed()).await;
    for (name, distortion) in HARMLESS {
        let report = report(*distortion).await;
        assert!(report.passed(), "{name}: {report}");
    }
}

/// A loop that counts up to a target. It needs both its requeues and its retries to get there.
#[derive(Clone, Debug)]
struct Counter {
    distortion: Distortion,
    target: Arc<MemoryCache<u8, u32>>,
    count: Arc<Mutex<u32>>,
}

#[async_trait]
impl ControlLoop for Counter {
    type Key = u8;
    type Error = Error;

    fn name(&self) -> &'static str {
        match self.distortion {
            Name(name) => name,
            _ => "counter",
        }
    }

    fn sources(&self, sources: &mut Sources<u8>) {
        if !matches!(self.distortion, SkipsSources) {
            sources.keys(&self.target);
        }
    }

    async fn reconcile(&self, _: &Ctx, key: &u8) -> Result<Next, Error> {
        let mut count = lock(&self.count);
        let mut outcome = Ok(Next::Done);
        if self.target.get(key).is_some_and(|target| *count < *target) {
            *count += 1;
            outcome = if *count == 2 {
                Err(Error)
            } else {
                Ok(Next::After(SECOND))
            };
        }
        apply!(self.distortion, Outcome, &mut outcome);
        outcome
    }

    fn on_error(&self, _: &u8, _: &Error) -> Retry {
        match self.distortion {
            OnError(retry) => retry,
            _ => Retry::Backoff,
        }
    }

    fn priority(&self, _: &u8) -> i32 {
        match self.distortion {
            Priority(priority) => priority,
            _ => 0,
        }
    }
}

#[derive(Debug)]
struct Loops(Distortion, Mutex<Option<Counter>>);

impl Loops {
    fn current(&self) -> Counter {
        lock(&self.1).clone().unwrap()
    }
}

#[async_trait]
impl Fixture for Loops {
    type Loop = Counter;

    async fn open(&self, _: &Env) -> Counter {
        let counter = Counter {
            distortion: self.0,
            target: Arc::new(MemoryCache::synced()),
            count: Arc::default(),
        };
        counter.target.put(1, 4);
        lock(&self.1).insert(counter).clone()
    }

    async fn change(&self) {
        self.current().target.put(1, 8);
    }

    async fn settled(&self) -> bool {
        let counter = self.current();
        *counter.target.get(&1).unwrap() == *lock(&counter.count)
    }

    async fn state(&self) -> String {
        lock(&self.current().count).to_string()
    }

    fn nobody(&self) -> u8 {
        0
    }
}
