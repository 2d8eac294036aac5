//! The weights and the limits of queues.

use super::{terms::*, *};
use luthier_store::{KeyRange, RangeRequest, Store};

fn queued(queue: &str, cores: i64) -> Unit {
    Unit {
        cores,
        ..unit(Policy::new().with_queue(queue))
    }
}

fn with_queues(server: ServerBuilder<Unit>) -> ServerBuilder<Unit> {
    server
        .with_queue("light", WorkQueue::new())
        .with_queue("heavy", WorkQueue::new().with_weight(3))
        .with_queue("capped", WorkQueue::new().with_limit("cpu", 3))
}

async fn count_running(y: &Yard, queue: &str) -> usize {
    let running = y.running().await;
    running
        .iter()
        .filter(|name| name.starts_with(queue))
        .count()
}

#[test]
fn busy_queues_get_their_weights_although_one_has_all_the_older_work() {
    for configure in [with_queues, |it| {
        with_queues(it).with_overtaking_limit(Duration::ZERO)
    }] {
        yard_with(configure, async |y| {
            y.agent("a", 8).await;
            for queue in ["light", "heavy"] {
                for number in 0..40 {
                    let job = Unit {
                        run_seconds: Some(20 + number % 7),
                        ..queued(queue, 1)
                    };
                    y.create(&format!("{queue}-{number}"), &job).await;
                }
            }
            y.sleep(40).await;

            let mut heavy = 0;
            for _ in 0..20 {
                y.sleep(3).await;
                heavy += count_running(&y, "heavy").await;
            }
            assert!((114..=126).contains(&heavy), "{heavy} of 160");
        });
    }
}

#[test]
fn queue_at_its_limit_keeps_its_order_and_holds_up_no_other() {
    yard_with(with_queues, async |y| {
        y.agent("a", 8).await;
        y.create("huge", &queued("capped", 4)).await;
        y.run("first", &queued("capped", 2)).await;
        y.create("large", &queued("capped", 3)).await;
        y.create("small", &queued("capped", 1)).await;
        y.run("other", &queued("light", 1)).await;
        y.expect_message("huge", "more cpu than the limit of the queue capped")
            .await;
        y.expect_message("small", "the queue capped is at its limit of cpu")
            .await;

        for (ended, next) in [("first", "large"), ("large", "small")] {
            y.client.delete(ended).await.unwrap();
            y.sleep(2).await;
            let mut expected = [next, "other"];
            expected.sort_unstable();
            assert_eq!(y.running().await, expected);
        }
    });
}

#[test]
fn resize_beyond_the_limit_holds_up_no_other_work() {
    yard_with(with_queues, async |y| {
        y.agent("a", 8).await;
        let policy = Policy::new().with_queue("capped").with_kept_place();
        y.run(
            "db",
            &Unit {
                cores: 2,
                ..unit(policy)
            },
        )
        .await;
        y.update("db", |db| db.cores = 4).await.unwrap();
        y.expect_message("db", "more cpu than the limit").await;
        y.run("small", &queued("capped", 1)).await;
    });
}

#[test]
fn large_work_gets_its_room_beside_a_limit_and_a_queue_that_can_get_none() {
    yard_with(
        |server| with_queues(server).with_overtaking_limit(MINUTE),
        async |y| {
            y.agent("a", 3).await;
            y.agent("b", 2).await;
            y.create("hopeless", &queued("light", 4)).await;
            let small = Unit {
                run_seconds: Some(25),
                ..queued("capped", 1)
            };
            y.run("small", &small).await;
            y.create("large", &queued("capped", 3)).await;
            for number in 0..15 {
                y.create(&format!("small-{number}"), &small).await;
                y.sleep(10).await;
            }
            assert_eq!(y.running().await, ["large"]);
        },
    );
}

#[test]
fn next_leader_keeps_a_reservation_beside_younger_urgent_work_of_another_queue() {
    let urgent = |cores| Unit {
        priority: 1,
        ..queued("light", cores)
    };
    let configure = |server| with_queues(server).with_overtaking_limit(MINUTE);
    yard_with(configure, async move |mut y| {
        y.agent("a", 4).await;
        y.run("service", &urgent(1)).await;
        y.create("large", &queued("heavy", 4)).await;
        y.expect_message("large", "reserved").await;
        y.create("small", &queued("heavy", 1)).await;
        y.create("urgent", &urgent(4)).await;
        // The leader stores the reservation with its next tick.
        y.sleep(10).await;

        let server = Server::builder(&y.machines.boot("server"), FIRST);
        y.server = configure(server).start().await.unwrap();
        y.sleep(20).await;
        assert_eq!(y.running().await, ["service"]);
    });
}

#[test]
fn next_leader_keeps_a_reservation_from_overdue_work_whose_queue_has_the_turn() {
    let configure = |server| with_queues(server).with_overtaking_limit(Duration::ZERO);
    yard_with(configure, async move |mut y| {
        y.agent("a", 4).await;
        y.run("service", &queued("heavy", 1)).await;
        y.create("large", &queued("heavy", 4)).await;
        y.expect_message("large", "reserved").await;
        y.create("rival", &queued("light", 4)).await;
        y.create("small", &queued("light", 1)).await;
        y.sleep(10).await;

        let server = Server::builder(&y.machines.boot("server"), FIRST);
        y.server = configure(server).start().await.unwrap();
        y.sleep(20).await;
        assert!(y.get("large").await.message.contains("reserved"));
        assert!(!y.get("rival").await.message.contains("reserved"));
    });
}

#[test]
fn reserved_room_is_kept_from_a_queue_with_the_turn_while_the_last_run_stops() {
    let configure = |server| with_queues(server).with_overtaking_limit(Duration::ZERO);
    yard_with(configure, async |y| {
        y.agent("b", 1).await;
        y.run("service", &queued("heavy", 1)).await;
        y.agent("a", 4).await;
        y.run("last", &queued("heavy", 1)).await;
        y.create("large", &queued("heavy", 4)).await;
        y.expect_message("large", "reserved").await;
        y.create("small", &queued("light", 1)).await;

        y.client.delete("last").await.unwrap();
        y.sleep(10).await;
        assert_eq!(y.running().await, ["large", "service"]);
    });
}

#[test]
fn next_leader_keeps_the_room_of_victims_for_their_preemptor() {
    let urgent = |queue, cores| Unit {
        priority: 1,
        ..queued(queue, cores)
    };
    yard_with(with_queues, async move |mut y| {
        // The service gives the rival's queue the turn.
        y.agent("b", 1).await;
        y.run("service", &urgent("heavy", 1)).await;
        y.agent("a", 4).await;
        y.run("victim", &queued("light", 2)).await;
        y.ground().hanging.insert("a".to_owned());
        y.create("preemptor", &urgent("heavy", 4)).await;
        y.expect_message("preemptor", "to stop on a").await;
        y.create("rival", &urgent("capped", 2)).await;
        y.sleep(1).await;

        let server = Server::builder(&y.machines.boot("server"), FIRST);
        y.server = with_queues(server).start().await.unwrap();
        y.sleep(20).await;
        assert_eq!(y.get("rival").await.agent, None);

        y.client.delete("preemptor").await.unwrap();
        y.sleep(5).await;
        assert_eq!(y.get("rival").await.agent.as_deref(), Some("a"));
        let notes = RangeRequest::new(KeyRange::prefix("fleet/scheduler/claims/"));
        assert!(y.server.store().range(notes).await.unwrap().kvs.is_empty());
    });
}

#[test]
fn lost_run_is_replaced_although_its_queue_is_at_its_limit() {
    yard_with(with_queues, async |y| {
        y.agent("a", 3).await;
        y.run("w", &queued("capped", 3)).await;
        y.agent("b", 3).await;
        y.kill("a");
        assert_eq!(y.nth_run("w", 2).await.unconfirmed, ["a"]);
    });
}

#[test]
fn gang_counts_against_the_limit_as_a_whole() {
    yard_with(with_queues, async |y| {
        y.agent("a", 8).await;
        y.run("first", &queued("capped", 2)).await;
        for name in ["g-0", "g-1"] {
            y.create(
                name,
                &unit(Policy::new().with_queue("capped").with_gang("g", 2)),
            )
            .await;
        }
        y.expect_message("g-1", "at its limit of cpu").await;
        y.client.delete("first").await.unwrap();
        y.sleep(2).await;
        assert_eq!(y.running().await, ["g-0", "g-1"]);
    });
}

#[test]
fn tenant_has_the_queue_of_its_scope_and_no_other() {
    yard_with(with_queues, async |y| {
        y.agent("a", 8).await;
        let grant = Grant::read_only()
            .with_scope("capped")
            .with_capability(Capability::Write);
        let token = y
            .server
            .issue_token_with(&grant, 10 * MINUTE)
            .await
            .unwrap();
        let tenant = Client::new(&y.machines.boot("tenant"), FIRST, &token).unwrap();

        for queue in ["heavy", "default"] {
            let refusal = tenant.create("w", &queued(queue, 1)).await;
            assert_fails(refusal, ErrorKind::Denied, "cannot use the queue");
        }
        for name in ["v", "w"] {
            tenant
                .create(
                    name,
                    &Unit {
                        cores: 2,
                        ..Unit::default()
                    },
                )
                .await
                .unwrap();
        }
        y.expect_message("capped--w", "at its limit of cpu").await;
    });
}

#[test]
fn negative_request_is_refused_at_creation_and_in_an_update() {
    yard_with(with_queues, async |y| {
        let refusal = y.client.create("w", &queued("capped", -1)).await;
        assert_fails(refusal, ErrorKind::Invalid, "requests -1 of cpu");

        y.agent("a", 1).await;
        y.run("w", &queued("capped", 1)).await;
        let refusal = y.update("w", |work| work.cores = -2).await;
        assert_fails(refusal, ErrorKind::Invalid, "requests -2 of cpu");
    });
}

#[test]
fn undeclared_queue_and_weight_of_zero_are_refused() {
    yard(async |y| {
        let refusal = y.client.create("w", &queued("typo", 1)).await;
        assert_fails(refusal, ErrorKind::Invalid, "declare no queue");

        let server = Server::builder::<Unit>(&y.machines.boot("other"), "10.0.0.2:7000");
        let server = server.with_queue("idle", WorkQueue::new().with_weight(0));
        assert_fails(server.start().await, ErrorKind::Invalid, "its weight is 0");
    });
}
