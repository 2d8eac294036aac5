//! Policies, updates and returning agents while a server of the earlier release is a member.

use super::{pool::*, *};
use ErrorKind::Invalid;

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

        let rolled_back = joining(&p, OTHER).posing_as_earlier();
        let _rolled_back = rolled_back.start().await.unwrap();
        p.sleep(5).await;
        assert_fails(p.client.create("x", &restarting()).await, Invalid, OTHER);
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
