//! Checks that a correct loop passes the contract tests, and that each test detects a faulty loop.
//!
//! `cargo xtask contract --table` builds its table from the output lines that start with `CLAUSE`.

#![allow(clippy::unwrap_used, reason = "tests")]

use async_trait::async_trait;
use luthier_core::{
    Cache, ControlLoop, Ctx, MemoryCache, Next, Sources,
    testing::{self, Fixture, strict_test_cases},
};
use luthier_env::Env;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// An injected fault. Each violates the test case at the same position in the contract.
#[derive(Copy, Clone, Debug, PartialEq)]
enum Fault {
    NeverWrites,
    IgnoresChanges,
    AlwaysWrites,
    FailsOnMissingKey,
    NotCancelSafe,
    Nameless,
    RecordsLaterInput,
    Spins,
    FailsWhenDone,
}

const FAULTS: [Fault; 9] = [
    Fault::NeverWrites,
    Fault::IgnoresChanges,
    Fault::AlwaysWrites,
    Fault::FailsOnMissingKey,
    Fault::NotCancelSafe,
    Fault::Nameless,
    Fault::RecordsLaterInput,
    Fault::Spins,
    Fault::FailsWhenDone,
];

type Numbers = Arc<MemoryCache<u32, u32>>;

/// A loop that copies `want` to `have` and counts its writes.
#[derive(Clone, Debug)]
struct CopyLoop {
    fault: Option<Fault>,
    want: Numbers,
    have: Numbers,
    writes: Numbers,
    started: Numbers,
}

#[derive(Debug, thiserror::Error)]
#[error("key {0} not found")]
struct NotFound(u32);

#[async_trait]
impl ControlLoop for CopyLoop {
    type Key = u32;
    type Error = NotFound;

    fn name(&self) -> &'static str {
        match self.fault {
            Some(Fault::Nameless) => "",
            _ => "copying",
        }
    }

    fn sources(&self, sources: &mut Sources<u32>) {
        match self.fault {
            Some(Fault::IgnoresChanges) => sources.stream(futures::stream::iter([vec![1, 2]])),
            _ => sources.keys(&*self.want),
        };
    }

    async fn reconcile(&self, cx: &Ctx, key: &u32) -> Result<Next, NotFound> {
        let Some(want) = self.want.get(key) else {
            return match self.fault {
                Some(Fault::FailsOnMissingKey) => Err(NotFound(*key)),
                _ => Ok(Next::Done),
            };
        };
        let up_to_date = self.have.get(key) == Some(want.clone());
        let skip = match self.fault {
            Some(Fault::NeverWrites) => true,
            Some(Fault::AlwaysWrites) => false,
            Some(Fault::FailsWhenDone) if up_to_date => return Err(NotFound(*key)),
            Some(Fault::NotCancelSafe | Fault::RecordsLaterInput) => {
                self.started.get(key) == Some(want.clone())
            }
            _ => up_to_date,
        };
        if !skip {
            self.started.put(*key, *want);
            cx.env.sleep(Duration::from_millis(2)).await;
            if self.fault == Some(Fault::RecordsLaterInput) {
                self.started.put(*key, *self.want.get(key).unwrap());
            }
            self.have.put(*key, *want);
            let writes = self.writes.get(key).map_or(0, |n| *n);
            self.writes.put(*key, writes + 1);
        }
        match self.fault {
            Some(Fault::Spins) => Ok(Next::After(Duration::ZERO)),
            _ => Ok(Next::Done),
        }
    }
}

#[derive(Debug)]
struct CopyFixture(Option<Fault>, Mutex<Option<CopyLoop>>);

impl CopyFixture {
    fn current(&self) -> CopyLoop {
        self.1.lock().unwrap().clone().unwrap()
    }
}

#[async_trait]
impl Fixture for CopyFixture {
    type Loop = CopyLoop;

    async fn open(&self, _: &Env) -> CopyLoop {
        let numbers = || Arc::new(MemoryCache::synced());
        let new = CopyLoop {
            fault: self.0,
            want: numbers(),
            have: numbers(),
            writes: numbers(),
            started: numbers(),
        };
        new.want.put(1, 10);
        new.want.put(2, 20);
        *self.1.lock().unwrap() = Some(new.clone());
        new
    }
    async fn change(&self) {
        self.current().want.put(2, 21);
    }
    async fn settled(&self) -> bool {
        self.current().want.list() == self.current().have.list()
    }
    async fn state(&self) -> String {
        format!(
            "{:?}",
            (self.current().have.list(), self.current().writes.list())
        )
    }
    fn nobody(&self) -> u32 {
        99
    }
}

#[tokio::test(start_paused = true)]
async fn contract_passes_for_correct_loop() {
    let report = testing::verify_strict(&CopyFixture(None, Mutex::default())).await;
    report.assert_passed();
    for (name, _) in report.results() {
        eprintln!("CLAUSE ControlLoop | copying | yes | {name}");
    }
}

#[tokio::test(start_paused = true)]
async fn contract_detects_each_faulty_loop() {
    assert_eq!(strict_test_cases::<CopyFixture>().len(), FAULTS.len());
    for (case, fault) in strict_test_cases().iter().zip(FAULTS) {
        let fixture = CopyFixture(Some(fault), Mutex::default());
        let caught = case.check(&Env::simulated(1), &fixture).await;
        assert!(
            caught.is_err(),
            "{fault:?} was not detected by: {}",
            case.name
        );
        eprintln!("CLAUSE ControlLoop | liar | caught | {}", case.name);
    }
}
