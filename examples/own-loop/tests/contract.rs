//! The `ControlLoop` contract, run against the renewal loop.

use async_trait::async_trait;
use luthier_core::testing::{self, Fixture};
use luthier_env::Env;
use luthier_example_own_loop::{Ledger, Renewal};
use std::sync::{Mutex, PoisonError};

/// A fixture whose ledger starts with one requested certificate.
#[derive(Debug, Default)]
struct RenewalFixture(Mutex<Ledger>);

impl RenewalFixture {
    fn ledger(&self) -> Ledger {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
    fn expiries(&self) -> [Option<luthier_env::MonotonicTime>; 2] {
        ["a", "b"].map(|name| self.ledger().expires(name))
    }
}

#[async_trait]
impl Fixture for RenewalFixture {
    type Loop = Renewal;

    async fn open(&self, _: &Env) -> Renewal {
        let new = Ledger::default();
        new.order("a");
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = new.clone();
        Renewal::new(new)
    }
    async fn change(&self) {
        self.ledger().order("b");
    }
    async fn settled(&self) -> bool {
        let ordered = ["a", "b"].map(|name| self.ledger().is_ordered(name));
        let issued = self.expiries().map(|at| at.is_some());
        issued == ordered
    }
    async fn state(&self) -> String {
        format!("{:?}", self.expiries())
    }
    fn nobody(&self) -> String {
        "unknown.example.org".to_owned()
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_passes_the_control_loop_contract() {
    let report = testing::verify_strict(&RenewalFixture::default()).await;
    report.assert_passed();
    for (name, _) in report.results() {
        eprintln!("CLAUSE ControlLoop | own store | yes | {name}");
    }
}
