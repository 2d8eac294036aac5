//! The runs that a restore has lost. The model fails a test in which exclusive runs overlap, an agent
//! is overfilled, or an ID is used twice.

use super::{model::*, *};

#[test]
fn exclusive_work_waits_for_the_confirmation_and_that_for_each_agent() {
    model(1, async |mut m| {
        m.agent("a", 3);
        m.run("kept", |t| t.is_exclusive = true).await;
        m.client
            .set_availability("a", Availability::Cordoned)
            .await
            .unwrap();
        m.create("old", |t| (t.is_exclusive, t.stop_seconds) = (true, 50))
            .await;
        let backup = m.back_up().await;

        m.agent("late", 2);
        let lost = m.running("old").await;
        m.run("new", |t| t.is_exclusive = true).await;
        m.sim.network.isolate("late");
        m.restore(backup).await;
        m.client
            .set_availability("a", Availability::Active)
            .await
            .unwrap();
        m.create("new", |t| t.is_exclusive = true).await;
        m.run("shared", |_| {}).await;

        m.roll_back(|server| server).await;
        m.sleep(20).await;
        for name in ["old", "new"] {
            assert!(m.get(name).await.message.contains("confirm_restore"));
        }

        m.sim.network.rejoin("late");
        m.sleep(10).await;
        assert_fails(
            m.client.confirm_restore().await,
            ErrorKind::Unavailable,
            "(late)",
        );
        m.client.confirm_restore().await.unwrap();
        m.running("new").await;
        m.run("newest", |t| t.is_exclusive = true).await;

        let again = m.running("old").await;
        assert_ne!(again.run_id(), lost.run_id());
        assert_eq!([again.runs, m.running("kept").await.runs], [1, 1]);
    });
}

#[test]
fn confirmation_waits_for_a_silent_agent_until_it_is_removed() {
    model(1, async |mut m| {
        m.agent("a", 1);
        m.run("web", |_| {}).await;
        m.machines.boot("a");
        m.client.confirm_restore().await.unwrap();
        for _ in 0..2 {
            m.restore(m.back_up().await).await;
            assert_fails(
                m.client.confirm_restore().await,
                ErrorKind::Unavailable,
                "(a)",
            );
        }
        m.client.remove_agent("a").await.unwrap();
        m.client.confirm_restore().await.unwrap();
        m.agent("b", 1);
        assert_eq!(m.running("web").await.runs, 2);
    });
}

#[test]
fn room_of_a_lost_run_is_used_only_once_that_has_stopped() {
    model(1, async |mut m| {
        m.agent("a", 1);
        m.run("old", |_| {}).await;
        let backup = m.back_up().await;
        m.delete("old").await;
        m.run("lost", |t| t.stop_seconds = 30).await;

        m.restore(backup).await;
        m.sleep(45).await;
        assert_eq!(m.ledger().started, ["old", "lost", "old"]);
    });
}

#[test]
fn run_that_was_updated_since_the_backup_returns_to_its_spec_without_a_restart() {
    model(1, async |mut m| {
        m.agent("a", 1);
        let seen = m.run("box", |t| t.updates_in_place = true).await;
        let backup = m.back_up().await;
        let spec = Newer::Task {
            task: seen.spec.clone().into(),
            is_offline: true,
        };
        m.newer.update(&seen, &spec).await.unwrap();
        m.sleep(1).await;
        let id = seen.run_id().unwrap();
        assert_eq!(m.ledger().runs[&id].spec, spec);

        m.restore(backup).await;
        m.sleep(10).await;
        assert_eq!(m.ledger().runs[&id].spec, seen.spec);
    });
}
