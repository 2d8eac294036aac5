//! Updates and deletions by compare-and-swap.

use super::{
    model::{Newer, Task, model},
    pool::*,
    site::SECOND,
    *,
};
use ErrorKind::{Conflict, Invalid, NotFound};
use futures::future::{join, join_all};

fn claim(warm: &Work<Sandbox>) -> Sandbox {
    Sandbox {
        owner: "ada".to_owned(),
        ..warm.spec.clone()
    }
}

#[test]
fn one_of_many_equal_claims_wins_and_keeps_the_run() {
    pool(async |p| {
        let warm = p.run("w", |_| {}).await;
        let claim = claim(&warm);

        let results = join_all((0..20).map(|_| p.client.update(&warm, &claim))).await;

        let (won, lost): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        assert_eq!(won.len(), 1);
        for result in lost {
            assert_fails(result, Conflict, "has changed");
        }
        assert_fails(
            p.client.delete_unchanged(&warm).await,
            Conflict,
            "has changed",
        );
        assert_eq!(p.settled("w").await.runs, 1);
        assert_eq!(p.runs(), [claim]);
    });
}

#[test]
fn winner_without_a_response_learns_that_it_won() {
    pool(async |p| {
        let token = p.server.token(Role::Client);
        let far = Client::<Sandbox>::new(&p.machines.boot("far"), FIRST, &token).unwrap();
        p.sim.network.set("far", "server", |link| {
            link.latency = (SECOND / 4, SECOND / 4);
        });

        for (name, outage) in [("retried", 10), ("repeated", 60)] {
            let warm = p.run(name, |_| {}).await;
            let claim = claim(&warm);
            far.get(name).await.unwrap();
            let cut = async {
                // The read is answered, and the write is on its way.
                p.sim.env.sleep(SECOND * 3 / 8).await;
                p.sim.network.set("server", "far", |link| link.cut = true);
                p.until(name, |work| work.spec == claim).await;
                p.sleep(outage).await;
                p.update(name, |it| it.owner = "bob".into()).await;
                p.sim.network.set("server", "far", |link| link.cut = false);
            };

            let (mut result, ()) = join(far.update(&warm, &claim), cut).await;
            if name == "repeated" {
                assert_fails(result, ErrorKind::Unavailable, "");
                result = far.update(&warm, &claim).await;
            }

            assert_eq!(result.unwrap().spec.owner, "bob");
            assert_fails(far.update(&warm, &claim).await, Conflict, "");
        }
    });
}

#[test]
fn failed_update_keeps_the_run_and_a_refused_one_keeps_its_room() {
    pool(async |p| {
        p.run("w", |it| it.slots = 4).await;
        p.create("rival", |it| it.slots = 4).await;

        p.update("w", |it| it.owner = "nobody".into()).await;
        let failed = p
            .until("w", |work| work.message.contains("no such user"))
            .await;
        assert!(failed.is_outdated && failed.runs == 1);

        p.update("w", |it| {
            it.owner.clear();
            it.image = "next".into();
        })
        .await;
        let replaced = p.settled("w").await;
        assert_eq!((replaced.runs, replaced.message.as_str()), (2, ""));
        assert_eq!(p.runs(), [replaced.spec]);
    });
}

#[test]
fn resized_work_takes_its_former_room_until_the_run_has_stopped() {
    pool(async |p| {
        p.run("w", |it| it.slots = 4).await;
        p.create("rival", |it| it.slots = 2).await;

        p.update("w", |it| it.slots = 1).await;
        p.settled("w").await;
        let rival = p.settled("rival").await;

        p.update("w", |it| it.slots = 3).await;
        p.sleep(20).await;
        assert_eq!(p.runs(), [rival.spec]);
    });
}

#[test]
fn run_of_an_exclusive_spec_never_overlaps_with_the_next() {
    pool(async |p| {
        p.run("w", |it| it.is_exclusive = true).await;
        p.sim.network.isolate("a");

        p.update("w", |it| {
            it.is_exclusive = false;
            it.place = Some("b".into());
        })
        .await;
        p.sleep(60).await;
        assert_eq!(p.get("w").await.runs, 1);

        p.sim.network.heal();
        assert_eq!(p.settled("w").await.agent.unwrap(), "b");
        assert_eq!(p.runs().len(), 1);
    });
}

#[test]
fn run_that_is_taken_back_gets_the_update_that_it_missed() {
    pool(async |p| {
        p.run("w", |_| {}).await;
        p.sim.network.isolate("a");
        p.sleep(60).await;
        let claimed = p.update("w", |it| it.owner = "ada".into()).await;

        p.boot_agent("a");
        p.sim.network.heal();

        assert_eq!(p.settled("w").await.runs, 1);
        assert_eq!(p.runs(), [claimed.spec]);
    });
}

#[test]
fn update_replaces_a_hung_start() {
    pool(async |p| {
        p.create("w", |it| it.image = "hung".into()).await;
        p.sleep(10).await;
        p.update("w", |it| it.image.clear()).await;
        assert_eq!(p.settled("w").await.runs, 2);
    });
}

#[test]
fn finished_work_and_its_namesake_are_not_changed() {
    pool(async |p| {
        p.create("w", |it| it.exit = Some(0)).await;
        let done = p.exited("w").await;
        assert_fails(
            p.client.update(&done, &claim(&done)).await,
            Invalid,
            "has exited",
        );

        p.client.delete_unchanged(&done).await.unwrap();
        let next = p.run("w", |_| {}).await;
        p.client.delete_unchanged(&done).await.unwrap();
        assert_fails(p.client.update(&done, &claim(&done)).await, NotFound, "");
        assert_eq!(p.get("w").await.revision, next.revision);
    });
}

#[test]
fn update_by_an_older_client_keeps_unknown_fields() {
    model(1, async |m| {
        let offline = |task| Newer::Task {
            task,
            is_offline: true,
        };
        m.newer
            .create("w", &offline(Task::default()))
            .await
            .unwrap();
        let mut seen = m
            .client
            .until("w", |work| !work.message.is_empty())
            .await
            .unwrap();
        seen.spec.priority = 7;

        m.client.update(&seen, &seen.spec).await.unwrap();

        assert_eq!(m.get("w").await.spec, offline(seen.spec));
    });
}

#[test]
fn replace_by_an_older_client_drops_unknown_fields() {
    model(1, async |m| {
        let task = |is_offline| Newer::Task {
            task: Task::default(),
            is_offline,
        };
        m.newer.create("w", &task(true)).await.unwrap();
        let seen = m.client.until("w", |work| !work.message.is_empty());
        let seen = seen.await.unwrap();

        m.client.replace(&seen, &seen.spec).await.unwrap();

        assert_eq!(m.get("w").await.spec, task(false));
    });
}

#[test]
fn waiting_work_keeps_its_reason_when_it_ceases_to_be_exclusive() {
    model(1, async |m| {
        m.agent("a", 1);
        m.run("first", |_| {}).await;
        m.create("w", |it| it.is_exclusive = true).await;
        m.expect_message("w", "Insufficient cpu").await;

        let seen = m.client.get("w").await.unwrap().unwrap();
        m.client.update(&seen, &Task::default()).await.unwrap();

        m.within(5, m.expect_message("w", "Insufficient cpu")).await;
    });
}
