//! A driver's notices of change, and its details.

use super::{site::SECOND, *};
use futures::{StreamExt, stream::BoxStream};
use luthier_env::lock;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Mutex};
use tokio::sync::Notify;

/// A driver whose runs the test changes.
#[derive(Clone, Default)]
struct Scripted {
    runs: Arc<Mutex<BTreeMap<String, (State, Value)>>>,
    changed: Arc<Notify>,
    fault: Option<Fault>,
}

/// The place where the driver panics.
#[derive(Copy, Clone, PartialEq)]
enum Fault {
    Changes,
    Stream,
    Detail,
}

/// Panics without the panic hook, through which even a caught panic fails a simulation.
fn panic_if(is_faulty: bool, message: &str) {
    if is_faulty {
        std::panic::resume_unwind(Box::new(message.to_owned()));
    }
}

impl Scripted {
    fn join(world: &World) -> Self {
        Self::join_with(world, None)
    }

    fn join_with(world: &World, fault: Option<Fault>) -> Self {
        let driver = Self {
            fault,
            ..Self::default()
        };
        let machine = world.machines.boot("a");
        let agent = Agent::new(&machine, "a", Resources::new(1_000, 0), driver.clone());
        let token = world.server.token(Role::Agent);
        machine
            .env()
            .spawn("agent", async move { agent.run(FIRST, &token).await })
            .detach();
        driver
    }

    fn set(&self, work: &Work<Job>, state: State, detail: Value) {
        lock(&self.runs).insert(work.run_id().unwrap(), (state, detail));
        self.changed.notify_one();
    }
}

#[async_trait::async_trait]
impl Driver<Job> for Scripted {
    async fn start(&self, id: &str, _: &Job) -> Result<(), DriverError> {
        lock(&self.runs).insert(id.to_owned(), (State::Running(vec![]), Value::Null));
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(lock(&self.runs)
            .iter()
            .map(|(id, run)| (id.clone(), run.0.clone()))
            .collect())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let fault = self.fault;
        panic_if(fault == Some(Fault::Changes), "no stream");
        let next = move |changed: Arc<Notify>| async move {
            changed.notified().await;
            panic_if(fault == Some(Fault::Stream), "no notice");
            Some(((), changed))
        };
        futures::stream::unfold(self.changed.clone(), next).boxed()
    }

    fn detail(&self, id: &str) -> Value {
        panic_if(self.fault == Some(Fault::Detail), "no detail");
        lock(&self.runs)[id].1.clone()
    }
}

#[test]
fn readiness_and_the_result_arrive_at_once_and_the_result_stays() {
    simulate(async |world| {
        let (driver, env) = (Scripted::join(&world), &world.sim.env);
        let work = world.run("sum", &job("sum")).await;
        for (state, detail) in [
            (State::Running(vec![]), json!({"ready": true})),
            (State::Running(vec![]), Value::Null),
            (State::Exited(0), json!(42)),
        ] {
            env.sleep(SECOND / 4).await;
            let changed = env.now();
            driver.set(&work, state.clone(), detail.clone());
            assert_eq!(
                world.until("sum", |it| it.detail == detail).await.state,
                state
            );
            assert!(env.now() - changed < SECOND / 20);
        }

        env.sleep(SECOND).await;
        driver.set(&work, State::Exited(0), json!(43));
        env.sleep(5 * SECOND).await;
        assert_eq!(world.get("sum").await.detail, 42);
    });
}

#[test]
fn detail_ends_with_a_run_that_is_given_up() {
    simulate(async |world| {
        let driver = Scripted::join(&world);
        let work = world.run("web", &job("web")).await;
        driver.set(&work, State::Running(vec![]), json!("ready"));
        world.until("web", |it| it.detail == "ready").await;
        world.client.remove_agent("a").await.unwrap();
        assert!(
            world
                .until("web", |it| it.agent.is_none())
                .await
                .detail
                .is_null()
        );
    });
}

#[test]
fn oversized_result_is_refused_and_the_exit_is_recorded() {
    simulate(async |world| {
        let driver = Scripted::join(&world);
        let deep = (0..200).fold(Value::Null, |inner, _| json!([inner]));
        for (name, detail, cause) in [
            ("long", json!("x".repeat(200_000)), "the limit is 16384"),
            ("deep", deep, "32 levels"),
        ] {
            driver.set(
                &world.run(name, &job("sum")).await,
                State::Exited(0),
                detail,
            );
            let work = world.until(name, |it| it.state == State::Exited(0)).await;
            assert!(
                work.detail.is_null() && work.message.contains(cause),
                "{work:?}"
            );
        }
    });
}

#[test]
fn containers_report_their_readiness() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("web", &job("web")).await;
        world.until("web", |it| it.detail["ready"] == true).await;
    });
}

#[test]
fn agent_lists_every_second_after_a_panic_in_changes() {
    for fault in [Fault::Changes, Fault::Stream] {
        simulate(async move |world| {
            let driver = Scripted::join_with(&world, Some(fault));
            for name in ["first", "second"] {
                let work = world.run(name, &job("sum")).await;
                driver.set(&work, State::Exited(0), json!(42));
                world.sim.env.sleep(2 * SECOND).await;
                assert_eq!(world.get(name).await.detail, 42);
            }
        });
    }
}

#[test]
fn panic_in_detail_becomes_the_message_and_the_exit_is_recorded() {
    simulate(async |world| {
        let driver = Scripted::join_with(&world, Some(Fault::Detail));
        let work = world.run("sum", &job("sum")).await;
        driver.set(&work, State::Exited(3), json!(42));
        let work = world.until("sum", |it| it.state == State::Exited(3)).await;
        assert!(work.detail.is_null());
        assert_eq!(
            work.message,
            "the run's detail is refused: the driver panicked: no detail"
        );
    });
}

#[test]
fn drain_keeps_an_exit_that_was_not_yet_reported() {
    simulate(async |world| {
        let (driver, client) = (Scripted::join(&world), &world.client);
        let work = world.run("sum", &job("sum")).await;
        world.sim.env.sleep(SECOND / 4).await;
        // Without a notice, the drain comes before the next list.
        lock(&driver.runs).insert(work.run_id().unwrap(), (State::Exited(0), json!(42)));
        client
            .set_availability("a", Availability::Draining)
            .await
            .unwrap();
        world.sim.env.sleep(5 * SECOND).await;
        let work = world.get("sum").await;
        assert_eq!((work.state, work.detail), (State::Exited(0), json!(42)));
    });
}
