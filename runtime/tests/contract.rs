//! Both runtimes of this crate against the contract, and the contract against liars.

#![allow(clippy::unwrap_used, reason = "tests")]

mod place;

use luthier_runtime::{
    ContainerRuntime, ProcessRuntime,
    testing::{
        Fixture, ShellFixture, SimulatedFixture, TestCase, TestResult, check, inject_fault,
        test_cases,
    },
};
use place::Place;
use std::sync::Arc;

fn failures(verdicts: &[(TestCase, TestResult)]) -> Vec<String> {
    let failed = verdicts
        .iter()
        .filter_map(|(clause, verdict)| match verdict {
            TestResult::Failed(why) => Some(format!("{}: {why}", clause.name)),
            _ => None,
        });
    failed.collect()
}

/// For `cargo xtask contract --table`.
fn tell(implementation: &str, clause: &TestCase, verdict: &TestResult) {
    let verdict = match verdict {
        TestResult::Passed => "yes",
        TestResult::Failed(_) => "NO",
        TestResult::NotClaimed => "-",
    };
    eprintln!(
        "CLAUSE ContainerRuntime | {implementation} | {verdict} | {}",
        clause.name
    );
}

/// Holds the clause against a liar.
async fn catch(clause: &TestCase, honest: Arc<dyn Fixture>) {
    let verdict = clause.check(inject_fault(honest, clause.lie)).await;
    let caught = matches!(verdict, TestResult::Failed(_));
    let (name, lie) = (clause.name, clause.lie);
    assert!(caught, "{name}: {lie:?} got away with {verdict:?}");
    eprintln!("CLAUSE ContainerRuntime | liar | caught | {name}");
}

fn claimed(verdicts: &[(TestCase, TestResult)]) -> usize {
    let claimed = verdicts
        .iter()
        .filter(|(_, v)| *v != TestResult::NotClaimed);
    claimed.count()
}

#[tokio::test(start_paused = true)]
async fn the_simulated_runtime_keeps_the_contract() {
    let verdicts = check(|| Arc::new(SimulatedFixture::new(1))).await;
    for (clause, verdict) in &verdicts {
        tell("simulated", clause, verdict);
    }
    assert_eq!(failures(&verdicts), [""; 0]);
    assert!(claimed(&verdicts) >= 22);
}

#[tokio::test(start_paused = true)]
async fn every_clause_of_the_contract_that_a_simulation_claims_catches_its_liar() {
    for (clause, verdict) in check(|| Arc::new(SimulatedFixture::new(1))).await {
        if verdict != TestResult::NotClaimed {
            catch(&clause, Arc::new(SimulatedFixture::new(1))).await;
        }
    }
}

async fn shells(place: &Place) -> Arc<dyn Fixture> {
    let (env, options) = (place.env.clone(), place.options());
    let open = move || -> futures::future::BoxFuture<'static, _> {
        let (env, options) = (env.clone(), options.clone());
        Box::pin(async move {
            let runtime = ProcessRuntime::open(env, options).await?;
            Ok(Arc::new(runtime) as Arc<dyn ContainerRuntime>)
        })
    };
    let fixture = ShellFixture::new(place.env.clone(), "host:/bin/sh", place.logs(), open);
    Arc::new(fixture.await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_runtime_keeps_the_contract() {
    let mut failed = Vec::new();
    for clause in test_cases() {
        let place = Place::new();
        let verdict = clause.check(shells(&place).await).await;
        tell("process", &clause, &verdict);
        if verdict != TestResult::Passed {
            failed.push((clause.name, verdict));
        }
    }
    assert_eq!(failed, []);
}

/// What a simulation does not claim: with the test above, no clause is left out.
#[test]
fn every_clause_of_the_contract_about_real_programs_catches_its_liar() {
    let mut paused = tokio::runtime::Builder::new_current_thread();
    let paused = paused.enable_time().start_paused(true).build().unwrap();
    let simulated = paused.block_on(check(|| Arc::new(SimulatedFixture::new(1))));
    let real = tokio::runtime::Runtime::new().unwrap();
    real.block_on(async {
        for (clause, _) in simulated
            .iter()
            .filter(|(_, v)| *v == TestResult::NotClaimed)
        {
            let place = Place::new();
            catch(clause, shells(&place).await).await;
        }
    });
}
