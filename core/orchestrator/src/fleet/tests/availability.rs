//! Cordoned and draining agents.

use super::{model::model, *};
use Availability::{Active, Cordoned, Draining};

#[test]
fn cordoned_agent_keeps_its_runs_and_takes_none_even_after_a_silence() {
    model(1, async |fleet| {
        let client = &fleet.client;
        let agents = client.watch_agents();
        fleet.agent("a", 2);
        fleet.run("old", |_| {}).await;
        client.set_availability("a", Cordoned).await.unwrap();
        fleet
            .create("new", |task| (task.priority, task.may_preempt) = (9, true))
            .await;
        fleet.sleep(5).await;

        fleet.machines.boot("a");
        fleet.sleep(20).await;
        let silent = agents.get("a").unwrap();
        assert_eq!((silent.is_live, silent.availability), (false, Cordoned));
        fleet.agent("a", 2);
        fleet.sleep(15).await;
        assert_eq!(fleet.ledger().started, ["old"]);

        client.set_availability("a", Active).await.unwrap();
        fleet.within(5, fleet.running("new")).await;
        assert_eq!(fleet.running("old").await.runs, 1);
    });
}

#[test]
fn drain_moves_exclusive_work_after_its_stop_and_repeats_no_finished_work() {
    model(1, async |fleet| {
        fleet.agent("a", 2);
        fleet
            .run("db", |task| {
                (task.is_exclusive, task.stop_seconds) = (true, 5);
            })
            .await;
        fleet.run("sum", |task| task.run_seconds = Some(1)).await;
        fleet.agent("b", 2);
        fleet.sleep(5).await;

        fleet.client.set_availability("a", Draining).await.unwrap();
        fleet.sleep(2).await;
        assert_eq!(fleet.get("db").await.unconfirmed, ["a"]);
        assert_eq!(
            fleet.within(10, fleet.running("db")).await.agent.unwrap(),
            "b"
        );
        assert_eq!(fleet.ledger().started, ["db", "sum", "db"]);
    });
}

#[test]
fn availability_needs_an_agent_and_ends_with_its_removal() {
    simulate(async |world| {
        let client = &world.client;
        assert_fails(
            client.set_availability("a", Draining).await,
            ErrorKind::NotFound,
            "no such agent",
        );
        let host = Host::new(&world.sim.env);
        let agent = world.agent("a", &host);
        world.run("web", &job("web")).await;
        client.set_availability("a", Draining).await.unwrap();
        world
            .until("web", |it| it.agent.is_none() && it.unconfirmed.is_empty())
            .await;

        client.remove_agent("a").await.unwrap();
        agent.await.unwrap().unwrap_err();
        world.machines.erase_disks("a");
        world.agent("a", &host).detach();
        world.until("web", is_running).await;
    });
}
