//! Policies, updates and returning agents while a server of the earlier release is a member.

use super::{pool::*, *};
use ErrorKind::Invalid;
use luthier_store::{Store, StoreExt};
use serde::de::IgnoredAny;

const OTHER: &str = "10.0.0.2:7000";

fn joining(p: &Pool, address: &str) -> ServerBuilder<Sandbox> {
    Server::builder(&p.machines.boot(address), address)
        .with_join(FIRST, &p.server.token(Role::Server))
}

fn restarting() -> Sandbox {
    Sandbox {
        policy: Policy::new().with_restart(Restart::Always),
        ..Sandbox::default()
    }
}

/// Returns whether the stored work has the fields that the earlier release needs to decode it.
async fn is_read_by_earlier(p: &Pool, name: &str) -> bool {
    #[derive(Deserialize)]
    struct Entry {
        #[serde(rename = "spec")]
        _spec: IgnoredAny,
        #[serde(rename = "status")]
        _status: IgnoredAny,
    }

    let stored = p.server.store().get(format!("fleet/work/{name}")).await;
    serde_json::from_slice::<Entry>(&stored.unwrap().unwrap().value).is_ok()
}

#[test]
fn earlier_server_reads_only_work_without_a_policy_or_an_update() {
    pool(async |p| {
        p.run("plain", |_| {}).await;
        p.run("updated", |_| {}).await;
        p.update("updated", |_| {}).await;
        p.client.create("restarting", &restarting()).await.unwrap();

        assert!(is_read_by_earlier(&p, "plain").await);
        assert!(!is_read_by_earlier(&p, "updated").await);
        assert!(!is_read_by_earlier(&p, "restarting").await);
    });
}

#[test]
fn work_of_an_earlier_server_stays_readable_to_it_until_the_last_member_is_upgraded() {
    pool(async |p| {
        let _third = joining(&p, "10.0.0.3:7000").start().await.unwrap();
        let earlier = joining(&p, OTHER).posing_as_earlier();
        earlier.start().await.unwrap().stop().await;
        let spec = serde_json::to_string(&restarting()).unwrap();
        let status = r#"{"agent":null,"state":"Pending","message":"","runs":0,
            "stamp":{"epoch":0,"sequence":0},"strays":[],"is_deleting":false}"#;
        let entry = format!(r#"{{"spec":{spec},"status":{status}}}"#);
        p.server.store().put("fleet/work/w", entry).await.unwrap();
        p.settled("w").await;
        p.sleep(60).await;
        assert!(is_read_by_earlier(&p, "w").await);

        let _upgraded = joining(&p, OTHER).start().await.unwrap();
        p.sleep(35).await;
        assert!(!is_read_by_earlier(&p, "w").await);
        assert_eq!(p.settled("w").await.runs, 1);
    });
}

#[test]
fn policies_and_updates_are_refused_while_an_earlier_server_is_a_member() {
    pool(async |p| {
        let _third = joining(&p, "10.0.0.3:7000").start().await.unwrap();
        let earlier = joining(&p, OTHER).posing_as_earlier();
        earlier.start().await.unwrap().stop().await;

        let plain = p.run("plain", |_| {}).await;
        assert_fails(p.client.create("w", &restarting()).await, Invalid, OTHER);
        assert_fails(p.client.update(&plain, &plain.spec).await, Invalid, OTHER);

        let _upgraded = joining(&p, OTHER).start().await.unwrap();
        p.sleep(5).await;
        p.client.create("w", &restarting()).await.unwrap();
        p.update("plain", |_| {}).await;
    });
}

#[test]
fn earlier_server_refuses_the_folder_of_an_upgraded_one() {
    pool(async |p| {
        let _third = joining(&p, "10.0.0.3:7000").start().await.unwrap();
        let earlier = || joining(&p, OTHER).posing_as_earlier();
        earlier().start().await.unwrap().stop().await;
        joining(&p, OTHER).start().await.unwrap().stop().await;
        p.run("w", |it| *it = restarting()).await;

        let refusal = "luthier-fleet 3, not luthier-fleet 1";
        assert_fails(earlier().start().await, ErrorKind::Failed, refusal);
        let _upgraded = joining(&p, OTHER).start().await.unwrap();
    });
}

#[test]
fn earlier_server_cannot_join_a_fleet_with_policies() {
    pool(async |p| {
        p.run("w", |it| *it = restarting()).await;

        let earlier = joining(&p, OTHER).posing_as_earlier();
        assert_fails(earlier.start().await, Invalid, "the work w has a policy");
        let _current = joining(&p, OTHER).start().await.unwrap();
        p.client.create("x", &restarting()).await.unwrap();
    });
}

#[test]
fn earlier_server_that_has_kept_its_keys_joins_only_once_no_work_has_a_policy() {
    pool(async |p| {
        let _third = joining(&p, "10.0.0.3:7000").start().await.unwrap();
        let earlier = joining(&p, OTHER)
            .posing_as_earlier()
            .start()
            .await
            .unwrap();
        let member = earlier.store().member();
        earlier.stop().await;
        let members = p.server.store().membership().unwrap();
        members.remove_member(member).await.unwrap();
        p.run("w", |it| *it = restarting()).await;

        let machine = p.machines.boot(OTHER);
        let disk = machine.disk("store").unwrap();
        for file in disk.list().unwrap() {
            disk.remove(&file).unwrap();
        }
        let again = Server::builder::<Sandbox>(&machine, OTHER)
            .with_join(FIRST, &p.server.token(Role::Server))
            .posing_as_earlier();
        let mut starting = Box::pin(again.start());
        assert!(p.sim.env.timeout(MINUTE, &mut starting).await.is_err());
        assert_eq!(p.server.store().members().await.unwrap().len(), 2);

        p.client.delete("w").await.unwrap();
        starting.await.unwrap();
    });
}

#[test]
fn run_that_an_earlier_server_may_have_stopped_is_kept_only_by_the_same_agent_process() {
    for (is_restarted, runs) in [(false, 1), (true, 2)] {
        pool(async move |p| {
            let earlier = joining(&p, OTHER).posing_as_earlier();
            let _earlier = earlier.start().await.unwrap();
            p.run("w", |it| it.exit = Some(0)).await;
            p.sim.network.isolate("a");
            p.until("w", |work| work.state == State::Pending).await;

            let _upgraded = joining(&p, OTHER).start().await.unwrap();
            p.sleep(5).await;
            if is_restarted {
                p.boot_agent("a");
            }
            p.sim.network.heal();

            assert_eq!(p.exited("w").await.runs, runs);
        });
    }
}
