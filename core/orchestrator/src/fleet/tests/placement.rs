//! Silent agents, failed starts, room and the backlog. The model's driver fails a test in which an
//! agent is overfilled, or a run is stopped without a cause.

use super::{model::*, *};

#[test]
fn nothing_moves_while_most_agents_are_silent_or_returning() {
    model(1, async |m| {
        for name in ["a", "b", "c"] {
            m.agent(name, 4);
            m.sleep(7).await;
            assert_eq!(m.run(name, |_| {}).await.agent.unwrap(), name);
        }
        for silent in [&["s1"][..], &["a", "b"], &["a", "b", "c"]] {
            silent.iter().for_each(|name| m.sim.network.isolate(name));
            m.sleep(30).await;
            for name in silent {
                m.sim.network.rejoin(name);
                m.sleep(8).await;
            }
            m.sleep(15).await;
        }
        assert_eq!(m.ledger().started, ["a", "b", "c"]);
    });
}

#[test]
fn work_moves_at_the_default_agent_timeout() {
    model(1, async |m| {
        m.agent("a", 1);
        m.run("web", |_| {}).await;
        m.agent("b", 1);
        m.sleep(30).await;
        m.sim.network.isolate("a");
        m.sleep(12).await;
        assert_eq!(m.get("web").await.agent.unwrap(), "a");
        m.sleep(4).await;
        assert_eq!(m.get("web").await.agent.unwrap(), "b");
    });
}

#[test]
fn lost_agent_keeps_unreplaced_runs_and_records_their_exits() {
    for has_crashed in [false, true] {
        model(1, async move |m| {
            m.agent("a", 4);
            m.run("db", |t| t.is_exclusive = true).await;
            m.run("large", |t| t.extra_slots = 1).await;
            m.run("pay", |t| (t.is_exclusive, t.run_seconds) = (true, Some(5)))
                .await;
            m.agent("b", 1);
            m.sim.network.isolate("a");
            m.sleep(30).await;
            assert_eq!(m.get("large").await.unconfirmed, ["a"]);
            m.within(1, m.run("other", |_| {})).await;

            m.sim.network.rejoin("a");
            if has_crashed {
                m.agent("a", 4);
            }
            assert_eq!(m.running("db").await.runs, 1);
            assert_eq!(m.running("large").await.runs, 1);
            m.sleep(30).await;
            let pay = m.get("pay").await;
            assert_eq!((pay.state, pay.runs), (State::Exited(0), 1));
        });
    }
}

#[test]
fn work_leaves_a_broken_agent_under_a_scheduler_that_prefers_it() {
    for defect in [Defect::StartFails, Defect::ListHangs, Defect::ListPanics] {
        model(1, async move |mut m| {
            m.roll_back(|server| server.with_scheduler(|| luthier_sched::FirstFit))
                .await;
            m.ledger()
                .defects
                .extend(["a", "b"].map(|name| (name.into(), defect)));
            for name in ["a", "b", "c"] {
                m.agent(name, 4);
                m.sleep(1).await;
            }
            let work = m.within(70, m.run("web", |_| {})).await;
            assert_eq!(work.agent.unwrap(), "c");
            assert!(m.client.agents().await.unwrap()[0].is_live);
        });
    }
}

#[test]
fn work_that_failed_everywhere_returns_to_a_mended_agent() {
    model(1, async |m| {
        m.ledger()
            .defects
            .extend(["a", "b"].map(|name| (name.into(), Defect::StartFails)));
        m.agent("a", 1);
        m.create("web", |_| {}).await;
        m.expect_message("web", "no space").await;
        m.agent("b", 1);
        m.sleep(60).await;

        m.ledger().defects.remove("a");
        m.sleep(450).await;
        assert_eq!(m.within(30, m.running("web")).await.runs, 3);
    });
}

#[test]
fn slow_starts_block_no_other_and_are_dropped_with_their_work() {
    model(1, async |m| {
        m.agent("a", 64);
        let names = Vec::from_iter((0..12).map(|n| format!("slow{n}")));
        for name in &names {
            m.create(name, |t| t.start_seconds = 60).await;
        }
        m.sleep(5).await;
        m.within(30, m.run("quick", |_| {})).await;

        for name in &names {
            m.delete(name).await;
        }
        m.sleep(12).await;
        assert_eq!(m.client.list().await.unwrap().len(), 1);
        m.sleep(60).await;
        assert_eq!(m.ledger().started, ["quick"]);
    });
}

#[test]
fn start_is_dropped_after_the_timeout_of_its_agent() {
    model(1, async |m| {
        m.agent_with::<Task>("a", 1, |agent| agent.with_start_timeout(MINUTE / 12));
        m.create("slow", |t| t.start_seconds = 6).await;
        m.expect_message("slow", "did not return in 5s").await;
    });
}

#[test]
fn preemptor_keeps_its_room_until_all_victims_have_stopped_under_any_leader() {
    model(1, async |mut m| {
        m.agent("a", 2);
        m.run("quick", |t| t.priority = -1).await;
        m.run("slow", |t| (t.priority, t.stop_seconds) = (-1, 30))
            .await;
        m.create("urgent", |t| (t.may_preempt, t.extra_slots) = (true, 1))
            .await;
        m.expect_message("urgent", "other work to stop on a").await;
        m.sleep(5).await;
        m.roll_back(|server| server).await;

        m.within(30, m.running("urgent")).await;
        assert_eq!(m.ledger().started, ["quick", "slow", "urgent"]);
    });
}

#[test]
fn room_of_deleted_work_goes_by_priority_once_it_has_stopped_and_spares_a_victim() {
    model(1, async |m| {
        m.agent("a", 2);
        m.run("healthy", |_| {}).await;
        m.run("old", |t| (t.priority, t.stop_seconds) = (9, 5))
            .await;
        m.delete("old").await;
        m.run("new", |t| {
            (t.priority, t.may_preempt, t.stop_seconds) = (5, true, 5);
        })
        .await;

        m.delete("new").await;
        m.create("eager", |t| t.may_preempt = true).await;
        m.within(7, m.run("patient", |t| t.priority = 1)).await;
    });
}

#[test]
fn backlog_is_served_by_priority_and_age_under_any_leader() {
    model(1, async |mut m| {
        m.agent("a", 1);
        m.run("first", |_| {}).await;
        for (name, priority) in [("z", 0), ("y", 9), ("x", 0), ("w", 9)] {
            m.create(name, |t| (t.priority, t.run_seconds) = (priority, Some(2)))
                .await;
        }
        m.roll_back(|server| server).await;
        m.sleep(10).await;
        m.delete("first").await;
        for name in ["c", "b", "a"] {
            m.sleep(2).await;
            m.create(name, |t| t.run_seconds = Some(2)).await;
        }
        m.running("a").await;
        assert_eq!(m.ledger().started[1..], ["y", "w", "z", "x", "c", "b", "a"]);
    });
}

#[test]
fn backlog_has_no_limit_by_default() {
    model(1, async |m| {
        let builder = Server::builder::<Task>(&m.machines.boot("s2"), FIRST);
        assert_eq!(builder.backlog_limit(), None);
    });
}

#[test]
fn full_backlog_refuses_new_work_until_some_is_placed() {
    model(1, async |mut m| {
        m.roll_back(|server| server.with_backlog_limit(1)).await;
        m.create("first", |_| {}).await;
        m.create("first", |_| {}).await;
        let refused = m.client.create("second", &Task::default()).await;
        assert_fails(refused, ErrorKind::Unavailable, "limit of 1 works");

        m.agent("a", 2);
        m.run("second", |_| {}).await;
    });
}

#[test]
fn closed_connections_delay_no_call() {
    model(1, async |mut m| {
        for has_restarted in [false, true] {
            futures::future::join_all((0..4).map(|_| m.client.agents())).await;
            if has_restarted {
                m.roll_back(|server| server).await;
            } else {
                m.sleep(70).await;
            }
            let call = m
                .sim
                .env
                .timeout(Duration::from_millis(250), m.client.agents());
            call.await.unwrap().unwrap();
        }
    });
}

#[test]
fn preemptor_finds_another_victim_if_the_first_cannot_be_stopped() {
    model(1, async |m| {
        m.agent("a", 2);
        m.run("stuck", |t| (t.priority, t.panics_in) = (-2, "stop".into()))
            .await;
        m.run("other", |t| t.priority = -1).await;
        m.within(5, m.run("urgent", |t| t.may_preempt = true)).await;
        assert_eq!(m.get("stuck").await.unconfirmed, ["a"]);
    });
}

#[test]
fn binding_and_eviction_are_logged() {
    model(1, async |m| {
        let file = tempfile::NamedTempFile::new().unwrap();
        // With only one subscriber, another test's thread could disable a line for all.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let logger = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        let _logging = tracing::subscriber::set_default(logger.finish());

        m.agent("a", 1);
        m.run("web", |_| {}).await;
        m.agent("b", 1);
        m.sim.network.isolate("a");
        m.sleep(30).await;

        let log = std::fs::read_to_string(file.path()).unwrap();
        for decision in ["bound to", "leaves its agent, which is silent"] {
            let is_match = |line: &str| {
                [decision, "\"web\"", "\"a\""]
                    .iter()
                    .all(|part| line.contains(part))
            };
            assert!(log.lines().any(is_match), "{log}");
        }
    });
}

#[test]
fn slow_start_and_stop_show_in_the_message_and_are_not_repeated() {
    model(1, async |m| {
        m.agent("a", 1);
        m.create("w", |it| {
            it.start_seconds = 100;
            it.stop_seconds = 100;
        })
        .await;
        m.expect_message("w", "start has not returned").await;
        let work = m.running("w").await;
        assert_eq!((work.runs, work.message.as_str()), (1, ""));

        m.delete("w").await;
        m.expect_message("w", "stop has not returned").await;
    });
}
