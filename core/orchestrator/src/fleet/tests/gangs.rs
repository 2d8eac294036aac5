//! Works that are bound, restarted and preempted together.

use super::{terms::*, *};

async fn create_gang(y: &Yard, name: &str, size: u32) {
    let member = unit(restarting().with_gang(name, size));
    for rank in 0..size {
        y.create(&format!("{name}-{rank}"), &member).await;
    }
}

/// Returns a fleet in which the gang `g` of three runs on the agents `a`, `b` and `c`.
fn with_gang(test: impl AsyncFnOnce(Yard) + Send + 'static) {
    yard(async |y| {
        for name in ["a", "b", "c"] {
            y.agent(name, 1).await;
        }
        create_gang(&y, "g", 3).await;
        all_run(&y, 1).await;
        test(y).await;
    });
}

async fn all_run(y: &Yard, runs: u64) {
    for rank in 0..3 {
        y.nth_run(&format!("g-{rank}"), runs).await;
    }
}

#[test]
fn gang_takes_no_room_until_all_members_exist_and_fit() {
    yard(async |y| {
        y.agent("a", 2).await;
        let member = unit(Policy::new().with_gang("g", 3));
        y.create("g-0", &member).await;
        y.create("g-1", &member).await;
        y.expect_message("g-1", "the other members of its gang")
            .await;
        y.create("g-2", &member).await;
        y.expect_message("g-2", "its gang does not fit as a whole")
            .await;
        y.run(
            "single",
            &Unit {
                cores: 2,
                ..unit(Policy::new())
            },
        )
        .await;

        y.agent("b", 3).await;
        all_run(&y, 1).await;
    });
}

#[test]
fn members_know_their_ranks_and_the_addresses_of_their_peers() {
    with_gang(async |y| {
        let starts = y.ground().starts.clone();
        for (agent, run) in &starts {
            let own = &run.peers()[run.rank().unwrap()];
            assert!(run.id().starts_with(&own.name) && own.agent == *agent);
            assert_eq!(own.address, Some([10, 1, 0, agent.as_bytes()[0]].into()));
            assert_eq!(run.peers(), starts[0].1.peers());
        }
        assert_eq!(starts[0].1.peers().len(), 3);
    });
}

#[test]
fn exit_or_lost_agent_of_one_member_restarts_all() {
    with_gang(async |y| {
        y.exit(&y.get("g-1").await, 1);
        all_run(&y, 2).await;
        assert_eq!(y.get("g-0").await.restarts, 0);

        y.sim.network.isolate("a");
        y.sleep(60).await;
        assert!(y.running().await.is_empty());
        y.agent("d", 1).await;
        all_run(&y, 3).await;
    });
}

#[test]
fn preemption_of_one_member_frees_the_room_of_all() {
    with_gang(async |y| {
        y.run(
            "urgent",
            &Unit {
                priority: 1,
                ..unit(Policy::new())
            },
        )
        .await;
        y.sleep(10).await;
        assert_eq!(y.ground().runs.len(), 1);

        y.client.delete("urgent").await.unwrap();
        all_run(&y, 2).await;
    });
}

#[test]
fn member_that_has_succeeded_is_left_out_of_a_restart_and_keeps_its_rank() {
    with_gang(async |y| {
        y.exit(&y.get("g-0").await, 0);
        y.sleep(10).await;
        y.client.delete("g-0").await.unwrap();
        y.sleep(10).await;
        y.exit(&y.nth_run("g-1", 1).await, 1);
        y.nth_run("g-1", 2).await;
        let last = y.nth_run("g-2", 2).await.run_id().unwrap();

        let ground = y.ground();
        let (_, run) = ground
            .starts
            .iter()
            .find(|(_, run)| run.id() == last)
            .unwrap();
        assert_eq!((run.rank(), run.peers().len()), (Some(2), 3));
    });
}

#[test]
fn final_failure_of_one_member_ends_the_others() {
    yard(async |y| {
        y.agent("a", 2).await;
        let member = unit(Policy::new().with_gang("g", 2).with_expiry(Duration::ZERO));
        y.create("g-0", &member).await;
        y.run("g-1", &unit(Policy::new().with_gang("g", 2))).await;
        y.exit(&y.nth_run("g-0", 1).await, 7);

        y.expect_message("g-1", "the member g-0 of its gang has failed")
            .await;
        y.sleep(10).await;
        assert_eq!(
            y.get("g-1").await.state,
            State::Exited(Policy::LIMIT_EXIT_CODE)
        );
        assert!(y.ground().runs.is_empty());
    });
}

#[test]
fn member_that_fails_while_its_gang_waits_ends_the_others() {
    yard(async |y| {
        y.agent("a", 2).await;
        let policy = Policy::new().with_gang("g", 2);
        y.create("launcher", &unit(policy.clone().with_deadline(MINUTE)))
            .await;
        y.run("worker", &unit(policy)).await;
        y.client
            .set_availability("a", Availability::Draining)
            .await
            .unwrap();
        y.expect_message("worker", "the member launcher of its gang has failed")
            .await;
    });
}

#[test]
fn restart_does_not_mix_a_gang_with_the_next_of_its_name() {
    with_gang(async |y| {
        for rank in 0..3 {
            y.create(
                &format!("next-{rank}"),
                &unit(restarting().with_gang("g", 3)),
            )
            .await;
        }
        y.exit(&y.get("g-0").await, 1);
        y.sleep(30).await;

        let starts = y.ground().starts.clone();
        assert_eq!(starts.len(), 6);
        for (_, run) in starts {
            assert!(
                run.peers()
                    .iter()
                    .all(|peer| peer.name[..1] == run.id()[..1]),
                "{run:?}"
            );
        }
    });
}

#[test]
fn deletion_of_one_member_stops_the_others_until_it_is_replaced() {
    with_gang(async |y| {
        y.client.delete("g-2").await.unwrap();
        y.expect_message("g-0", "the other members of its gang")
            .await;
        y.sleep(10).await;
        assert!(y.ground().runs.is_empty());

        y.run("g-2", &unit(restarting().with_gang("g", 3))).await;
        y.nth_run("g-0", 2).await;
    });
}

#[test]
fn gang_leaves_an_agent_that_cannot_start_a_member() {
    yard(async |y| {
        y.ground().broken.insert("a".into());
        y.agent("a", 8).await;
        y.agent("b", 3).await;
        create_gang(&y, "g", 3).await;
        y.sleep(60).await;
        assert_eq!(y.running().await.len(), 3);
    });
}

#[test]
fn gang_that_fits_only_on_a_broken_agent_waits_there_for_its_recovery() {
    yard(async |y| {
        y.ground().broken.insert("a".into());
        y.agent("a", 3).await;
        create_gang(&y, "g", 3).await;
        y.sleep(120).await;
        let member = y.get("g-0").await;
        assert!(
            member.runs <= 4 && member.message.contains("no such device"),
            "{member:?}"
        );

        y.ground().broken.clear();
        y.sleep(60).await;
        assert_eq!(y.running().await.len(), 3);
    });
}

#[test]
fn gang_that_has_returned_to_a_broken_agent_seeks_another_within_ten_minutes() {
    yard(async |y| {
        y.ground().broken.insert("a".into());
        y.agent("a", 1).await;
        y.agent("b", 1).await;
        create_gang(&y, "g", 2).await;
        y.sleep(60).await;

        y.agent("c", 1).await;
        y.sleep(600).await;
        assert_eq!(y.running().await.len(), 2);
    });
}

#[test]
fn gang_returns_to_the_agent_of_a_failure_once_a_stop_elsewhere_hangs() {
    yard(async |y| {
        y.agent("a", 1).await;
        y.agent("b", 1).await;
        create_gang(&y, "g", 2).await;
        let failing = y.nth_run("g-0", 1).await;
        let peer = y.nth_run("g-1", 1).await;
        y.ground().hanging.extend(peer.agent);
        y.agent("c", 1).await;
        y.sleep(5).await;

        y.exit(&failing, 1);
        y.sleep(90).await;
        assert_eq!(y.running().await, ["g-0", "g-1"]);
    });
}

#[test]
fn overdue_gang_is_not_overtaken_for_ever() {
    yard_with(
        |server| server.with_overtaking_limit(MINUTE),
        async |y| {
            for name in ["a", "b", "c"] {
                y.agent(name, 1).await;
            }
            let small = Unit {
                run_seconds: Some(25),
                ..unit(Policy::new())
            };
            y.run("small", &small).await;
            create_gang(&y, "g", 3).await;
            for number in 0..15 {
                y.create(&format!("small-{number}"), &small).await;
                y.sleep(10).await;
            }
            assert_eq!(y.running().await, ["g-0", "g-1", "g-2"]);
        },
    );
}

#[test]
fn largest_gang_runs_and_a_larger_one_is_refused_with_the_limit() {
    yard(async |y| {
        y.agent("a", 64).await;
        create_gang(&y, "g", Policy::MAX_GANG_SIZE).await;
        y.sleep(20).await;
        assert_eq!(y.running().await.len(), 64);

        let gang = |size| Policy::new().with_gang("h", size);
        for (member, text) in [
            (unit(gang(65)), "1 to 64 members, not 65"),
            (unit(gang(0)), "1 to 64 members, not 0"),
            (
                Unit {
                    role: "x".repeat(9_000),
                    ..unit(gang(64))
                },
                "in a gang of 64 is 8192",
            ),
            (unit(gang(2).with_kept_place()), "cannot have kept places"),
        ] {
            assert_fails(
                y.client.create("h", &member).await,
                ErrorKind::Invalid,
                text,
            );
        }
    });
}
