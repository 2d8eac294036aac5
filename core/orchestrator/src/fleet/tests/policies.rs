//! Restarts, deadlines, limits and expiry.

use super::{pool::*, site::SECOND, *};

const OVERDUE: State = State::Exited(Policy::DEADLINE_EXIT_CODE);
const AT_LIMIT: State = State::Exited(Policy::LIMIT_EXIT_CODE);

#[test]
fn exit_is_final_only_once_no_restart_is_allowed() {
    pool(async |p| {
        for (restart, code, runs) in [
            (Restart::Never, 1, 1),
            (Restart::OnFailure, 0, 1),
            (Restart::OnFailure, 1, 3),
            (Restart::Always, 0, 3),
        ] {
            let policy = Policy::new().with_restart(restart).with_restart_limit(2);
            p.create("w", |it| {
                it.exit = Some(code);
                it.policy = policy;
            })
            .await;
            let done = p.exited("w").await;
            assert_eq!((done.state, done.runs), (State::Exited(code), runs));
            p.client.delete("w").await.unwrap();
        }
    });
}

#[test]
fn restart_delay_doubles_to_its_bound_under_any_leader() {
    pool(async |mut p| {
        let policy = Policy::new()
            .with_restart(Restart::Always)
            .with_restart_delay(30 * SECOND, 70 * SECOND);
        p.create("w", |it| {
            it.exit = Some(3);
            it.policy = policy;
        })
        .await;

        for (restarts, delay) in [(1, 30), (2, 60), (3, 70)] {
            let waiting = p.until("w", |work| work.restarts == restarts).await;
            let exited_at = p.sim.env.now();
            assert!(waiting.message.ends_with("exit code 3: out of input"));
            assert_eq!(waiting.last_exit.unwrap().run, waiting.runs);

            p.server = boot_server(&p.machines).await;
            p.settled("w").await;
            assert_eq!(p.seconds_since(exited_at), delay);
        }
    });
}

#[test]
fn deadline_of_a_claim_and_the_expiry_hold_under_any_leader() {
    pool(async |mut p| {
        p.run("w", |_| {}).await;
        p.sleep(70).await;
        p.update("w", |it| {
            it.policy = Policy::new().with_deadline(MINUTE).with_expiry(MINUTE);
        })
        .await;
        let claimed_at = p.sim.env.now();
        p.sleep(10).await;
        p.update("w", |it| it.owner = "ada".into()).await;
        p.server = boot_server(&p.machines).await;

        let done = p.exited("w").await;
        assert_eq!(
            (done.state, done.runs, p.seconds_since(claimed_at)),
            (OVERDUE, 1, 60)
        );
        assert_eq!(done.message, "the deadline of 60s has passed");

        p.server = boot_server(&p.machines).await;
        assert_fails(
            p.client.until("w", |_| false).await,
            ErrorKind::NotFound,
            "",
        );
        assert_eq!(p.seconds_since(claimed_at), 120);
        assert_eq!(p.runs(), []);
    });
}

#[test]
fn renewed_or_cleared_deadline_stops_nothing() {
    pool(async |p| {
        let policy = Policy::new().with_renewable_deadline(20 * SECOND);
        p.create("starting", |it| {
            it.image = "hung".into();
            it.policy = policy.clone();
        })
        .await;
        p.run("renewed", |it| it.policy = policy.clone()).await;
        p.run("cleared", |it| it.policy = policy).await;
        p.update("cleared", |it| it.policy = Policy::new()).await;
        for _ in 0..4 {
            p.sleep(10).await;
            p.update("starting", |_| {}).await;
            p.update("renewed", |_| {}).await;
        }
        assert_eq!(p.runs().len(), 3);

        p.sim.network.isolate("a");
        p.sleep(30).await;
        assert_eq!(p.runs(), [p.get("cleared").await.spec]);
    });
}

#[test]
fn restarted_agent_without_a_server_enforces_deadlines_and_keeps_timely_exits() {
    pool(async |mut p| {
        let policy = Policy::new()
            .with_restart(Restart::OnFailure)
            .with_deadline(MINUTE);
        p.run("late", |it| it.policy = policy.clone()).await;
        let timely = p
            .run("timely", |it| {
                it.exit = Some(0);
                it.policy = policy;
            })
            .await;
        p.machines.boot("server");
        p.sleep(30).await;
        p.boot_agent("a");

        p.sleep(29).await;
        assert_eq!(p.runs().len(), 2);
        p.sleep(10).await;
        assert_eq!(p.runs(), [timely.spec]);

        p.sleep(60).await;
        p.server = boot_server(&p.machines).await;
        assert_eq!(p.exited("timely").await.state, State::Exited(0));
        let late = p.exited("late").await;
        assert_eq!((late.state, late.runs), (OVERDUE, 1));
        assert!(late.message.contains("deadline"));
    });
}

#[test]
fn start_limit_counts_the_failures_on_all_agents() {
    pool(async |p| {
        p.create("w", |it| {
            it.image = "typo".into();
            it.place = None;
            it.policy = Policy::new().with_start_limit(5);
        })
        .await;
        let done = p.exited("w").await;
        assert_eq!((done.state, done.runs), (AT_LIMIT, 2));
        assert!(done.message.ends_with("no such image"));
    });
}

#[test]
fn last_run_is_taken_back_after_silence_and_not_repeated_after_a_drain() {
    pool(async |p| {
        let work = p
            .run("w", |it| {
                it.place = None;
                it.policy = Policy::new().with_run_limit(1);
            })
            .await;
        let agent = work.agent.unwrap();
        p.sim.network.isolate(&agent);
        p.sleep(60).await;
        p.sim.network.heal();
        p.settled("w").await;

        p.client
            .set_availability(&agent, Availability::Draining)
            .await
            .unwrap();

        let done = p.exited("w").await;
        assert_eq!((done.state, done.runs), (AT_LIMIT, 1));
    });
}

#[test]
fn run_of_a_silent_agent_is_replaced_after_the_loss_delay() {
    pool(async |p| {
        let work = p
            .run("w", |it| {
                it.place = None;
                it.policy = Policy::new().with_loss_delay(MINUTE);
            })
            .await;
        p.sim.network.isolate(&work.agent.unwrap());
        p.until("w", |work| work.state == State::Pending).await;
        let lost_at = p.sim.env.now();

        assert_eq!(p.settled("w").await.runs, 2);
        assert_eq!(p.seconds_since(lost_at), 60);
    });
}

#[test]
fn cut_that_outlasts_the_deadline_keeps_a_timely_exit_and_its_result() {
    // The deadline passes before the agent counts as lost, and after.
    for seconds in [8, 40] {
        pool(async move |p| {
            let policy = Policy::new().with_deadline(seconds * SECOND);
            p.run("late", |it| it.policy = policy.clone()).await;
            p.run("timely", |it| {
                it.exit = Some(0);
                it.policy = policy;
            })
            .await;
            p.sim.network.isolate("a");
            p.sleep(90).await;
            assert!(p.get("timely").await.message.contains("deadline"));

            p.sim.network.heal();
            let timely = p.exited("timely").await;
            assert_eq!((timely.state, timely.runs), (State::Exited(0), 1));
            assert_eq!(timely.detail, "result");
            assert_eq!(p.exited("late").await.state, OVERDUE);
        });
    }
}

#[test]
fn overdue_work_of_a_dead_agent_ends_at_its_loss_delay_or_the_removal_and_never_moves() {
    pool(async |p| {
        let set_b = async |to| p.client.set_availability("b", to).await.unwrap();
        p.sleep(5).await;
        set_b(Availability::Cordoned).await;
        let policy = Policy::new().with_deadline(8 * SECOND);
        let bounded = policy.clone().with_loss_delay(MINUTE);
        for (name, policy) in [("patient", policy), ("bounded", bounded)] {
            p.run(name, |it| {
                it.place = None;
                it.policy = policy;
            })
            .await;
        }
        set_b(Availability::Active).await;
        p.machines.boot("a");

        assert_eq!(p.exited("bounded").await.state, OVERDUE);
        assert_eq!(p.get("patient").await.state, State::Pending);

        p.client.remove_agent("a").await.unwrap();
        let done = p.exited("patient").await;
        assert_eq!((done.state, done.runs), (OVERDUE, 1));
    });
}

#[test]
fn exit_that_the_stop_at_a_deadline_causes_is_not_recorded_after_the_agent_restarts() {
    pool(async |mut p| {
        p.run("w", |it| {
            it.image = "graceful".into();
            it.policy = Policy::new().with_deadline(20 * SECOND);
        })
        .await;
        p.machines.boot("server");
        p.sleep(30).await;
        assert_eq!(p.runs()[0].exit, Some(0));

        p.boot_agent("a");
        p.server = boot_server(&p.machines).await;

        assert_eq!(p.exited("w").await.state, OVERDUE);
    });
}

#[test]
fn overdue_work_waits_until_its_driver_lists_whether_the_run_has_exited() {
    for (exit, expected) in [(Some(0), State::Exited(0)), (None, OVERDUE)] {
        pool(async move |p| {
            p.run("w", |it| {
                it.image = "sturdy".into();
                it.exit = exit;
                it.outage = 3..300;
                it.policy = Policy::new().with_deadline(20 * SECOND);
            })
            .await;
            p.sleep(290).await;
            let waiting = p.get("w").await;
            assert!(waiting.message.contains("waiting for the agent to report"));
            assert_eq!(p.runs(), [waiting.spec]);

            let done = p.exited("w").await;
            assert_eq!((done.state, done.runs), (expected, 1));
            assert_eq!(done.detail == "result", exit.is_some());
        });
    }
}

#[test]
fn loss_delay_bounds_the_wait_for_a_driver_that_cannot_list() {
    for (outage, expected) in [(3..60, State::Exited(0)), (3..u64::MAX, OVERDUE)] {
        pool(async move |p| {
            let policy = Policy::new().with_deadline(20 * SECOND);
            p.run("w", |it| {
                it.image = "sturdy".into();
                it.exit = Some(0);
                it.outage = outage;
                it.policy = policy.with_loss_delay(MINUTE);
            })
            .await;
            p.sleep(90).await;

            assert_eq!(p.get("w").await.state, expected);
            assert_eq!(p.runs(), []);
        });
    }
}

#[test]
fn loss_delay_bounds_the_wait_for_a_drained_agent_that_cannot_list() {
    pool(async |p| {
        let policy = Policy::new().with_deadline(20 * SECOND);
        p.run("w", |it| {
            it.image = "sturdy".into();
            it.outage = 3..u64::MAX;
            it.policy = policy.with_loss_delay(MINUTE);
        })
        .await;
        p.sleep(5).await;
        let drain = p.client.set_availability("a", Availability::Draining);
        drain.await.unwrap();
        p.sleep(100).await;

        assert_eq!(p.get("w").await.state, OVERDUE);
        assert_eq!(p.runs(), []);
    });
}

#[test]
fn agent_without_a_server_stops_an_overdue_run_once_its_driver_lists_again() {
    pool(async |p| {
        p.run("w", |it| {
            it.outage = 3..100;
            it.policy = Policy::new().with_deadline(20 * SECOND);
        })
        .await;
        p.sim.network.isolate("a");
        p.sleep(115).await;
        assert_eq!(p.runs(), []);
    });
}

#[test]
fn timely_exit_is_kept_if_the_driver_cannot_list_at_the_deadline() {
    // An outage begins before the exit, or after the agent has seen it.
    for outage in [3..40, 3..120, 10..120] {
        pool(async move |p| {
            p.run("w", |it| {
                it.exit = Some(0);
                it.outage = outage;
                it.policy = Policy::new().with_deadline(20 * SECOND);
            })
            .await;
            p.sim.network.isolate("a");
            p.sleep(130).await;

            p.sim.network.heal();
            assert_eq!(p.exited("w").await.state, State::Exited(0));
        });
    }
}
