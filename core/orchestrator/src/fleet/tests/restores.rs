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
fn only_runs_that_were_updated_since_the_backup_are_replaced() {
    for restarts_agent in [false, true] {
        model(1, async move |mut m| {
            let claim = |seen: &Work<Newer>| Newer::Task {
                task: seen.spec.clone().into(),
                is_offline: true,
            };
            m.agent("a", 4);
            for name in ["idle", "early", "late", "twice"] {
                m.run(name, |t| t.updates_in_place = true).await;
            }
            let seen = m.get("early").await;
            m.newer.update(&seen, &claim(&seen)).await.unwrap();
            m.sleep(1).await;

            let backup = m.back_up().await;
            for name in ["late", "twice"] {
                let seen = m.get(name).await;
                m.newer.update(&seen, &claim(&seen)).await.unwrap();
            }
            m.sleep(1).await;
            assert_eq!(m.ledger().started.len(), 4);

            m.sim.network.isolate("a");
            m.restore(backup).await;
            let seen = m.get("twice").await;
            assert!(seen.is_outdated);
            m.newer.update(&seen, &claim(&seen)).await.unwrap();
            if restarts_agent {
                m.agent("a", 4);
            }
            m.sim.network.rejoin("a");
            m.sleep(60).await;

            for (name, runs) in [("idle", 1), ("early", 1), ("late", 2), ("twice", 2)] {
                let work = m.running(name).await;
                assert_eq!((work.runs, work.is_outdated), (runs, false), "{name}");
                assert_eq!(m.ledger().runs[&work.run_id().unwrap()].spec, work.spec);
            }
            assert_eq!(m.ledger().runs.len(), 4);
        });
    }
}

#[test]
fn stream_to_a_restored_run_waits_for_the_report_of_its_agent() {
    model(1, async |mut m| {
        m.agent("a", 1);
        m.run("web", |_| {}).await;
        let backup = m.back_up().await;
        m.sim.network.isolate("a");
        m.restore(backup).await;

        let opened = m.client.open("web", serde_json::Value::Null).await;
        assert_fails(opened.map(drop), ErrorKind::Unavailable, "not yet reported");

        m.sim.network.rejoin("a");
        let opened = m.client.open("web", serde_json::Value::Null).await;
        assert_fails(opened.map(drop), ErrorKind::Failed, "has no streams");
    });
}
