//! Specs under several versions of their type, and panics of the user's code.

use super::{model::*, *};
use crate::fleet::spec::Json;
use luthier_store::StoreExt;

#[derive(Clone, Serialize, Deserialize)]
struct Raw(Json);

impl Spec for Raw {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }
}

fn wasm() -> Newer {
    Newer::Wasm {
        module: Task::default(),
    }
}

#[test]
fn spec_keeps_its_bytes_on_a_server_that_knows_only_some_fields() {
    model(1, async |m| {
        let known = serde_json::to_string(&Task::default()).unwrap();
        let sent = known.replace(
            '{',
            r#"{"z": 0.10, "large": 123456789012345678901234567890,"#,
        );
        let token = m.server.token(Role::Client);
        let client = Client::<Raw>::new(&m.machines.boot("raw"), FIRST, &token).unwrap();
        client
            .create("web", &serde_json::from_str(&sent).unwrap())
            .await
            .unwrap();
        m.agent("a", 1);
        m.running("web").await;
        assert_eq!(client.list().await.unwrap()[0].spec.0.get(), sent);
    });
}

#[test]
fn agent_that_cannot_decode_a_spec_reports_that_and_loses_the_work() {
    model(1, async |m| {
        m.agent_with::<Task>("old", 8, |agent| agent);
        m.newer.create("wasm", &wasm()).await.unwrap();
        m.expect_message("wasm", "cannot decode").await;
        m.agent("new", 1);
        m.within(10, m.running("wasm")).await;
    });
}

#[test]
fn undecodable_work_keeps_its_room_and_can_be_deleted_after_a_rollback() {
    model(1, async |mut m| {
        m.agent("a", 1);
        for name in ["bound", "pending"] {
            m.newer.create(name, &wasm()).await.unwrap();
        }
        m.running("bound").await;
        m.server
            .store()
            .put("fleet/work/damaged", "?")
            .await
            .unwrap();
        m.roll_back(|server| server).await;
        m.agent("a", 2);

        m.expect_message("pending", "cannot decode").await;
        m.run("fits", |_| {}).await;
        m.create("waits", |_| {}).await;
        m.expect_message("waits", "Insufficient cpu").await;
        assert_eq!(m.client.list().await.unwrap().len(), 2);
        assert_fails(
            m.client.get("bound").await,
            ErrorKind::Invalid,
            "cannot decode",
        );
        m.delete("bound").await;
        m.running("waits").await;
    });
}

#[test]
fn panic_becomes_the_message_of_its_work_and_delays_no_other() {
    model(1, async |m| {
        m.agent("a", 4);
        let methods = ["describe", "start", "stop"];
        for method in methods {
            m.create(method, |t| t.panics_in = method.into()).await;
        }
        m.running("stop").await;
        m.delete("stop").await;
        for method in methods {
            m.expect_message(method, "panicked: planted").await;
        }
        m.within(1, m.run("sound", |_| {})).await;
    });
}

#[test]
fn container_that_cannot_run_has_the_cause_as_its_message() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.client.create("typo", &job("typo")).await.unwrap();
        let work = world.until("typo", |w| w.state == State::Exited(128)).await;
        assert_eq!(work.message, "StartError: no such command");
    });
}
