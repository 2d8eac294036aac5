//! Work that stays with its disk.

use super::{terms::*, *};

fn database() -> Unit {
    unit(restarting().with_kept_place())
}

/// Returns a fleet whose work `db` runs on `a`, beside the larger agent `b`.
fn with_database(test: impl AsyncFnOnce(Yard, Work<Unit>) + Send + 'static) {
    yard(async |y| {
        y.agent("a", 2).await;
        let db = y.run("db", &database()).await;
        y.agent("b", 8).await;
        test(y, db).await;
    });
}

fn cores_of_only_run(y: &Yard) -> i64 {
    let cores = Vec::from_iter(y.ground().runs.values().map(|run| run.cores));
    assert_eq!(cores.len(), 1);
    cores[0]
}

#[test]
fn place_outlasts_an_exit_a_reboot_silence_and_a_drain() {
    with_database(async |y, db| {
        y.exit(&db, 1);
        y.nth_run("db", 2).await;

        y.kill("a");
        y.ground().runs.clear();
        y.expect_message("db", "the agent a, which has its kept place")
            .await;
        y.sleep(300).await;
        y.agent("a", 2).await;
        y.nth_run("db", 3).await;

        let set = async |to| y.client.set_availability("a", to).await.unwrap();
        set(Availability::Draining).await;
        y.expect_message("db", "the drain of a").await;
        y.sleep(120).await;
        assert!(y.ground().runs.is_empty());
        set(Availability::Active).await;
        y.nth_run("db", 4).await;

        assert_eq!(y.start_agents(), ["a"; 4]);
        assert_eq!(y.ground().disks.len(), 1);
    });
}

#[test]
fn place_is_not_preempted_and_keeps_its_room_until_it_is_released() {
    yard(async |y| {
        y.agent("a", 1).await;
        let db = y.run("db", &database()).await;
        y.create(
            "urgent",
            &Unit {
                priority: 9,
                ..unit(Policy::new())
            },
        )
        .await;
        y.sleep(30).await;
        assert_eq!(y.running().await, ["db"]);

        y.exit(&db, 0);
        y.sleep(30).await;
        y.ground().releases_fail = true;
        y.client.delete("db").await.unwrap();
        y.expect_message("db", "cannot release the place on a: the disk is busy")
            .await;
        assert_eq!(y.get("db").await.unconfirmed, ["a"]);
        assert!(y.running().await.is_empty());

        y.ground().releases_fail = false;
        y.nth_run("urgent", 1).await;
        assert!(y.ground().disks.is_empty());
        assert!(y.client.get("db").await.unwrap().is_none());
    });
}

#[test]
fn relocation_releases_one_place_however_often_it_is_repeated() {
    with_database(async |y, db| {
        y.client.relocate(&db).await.unwrap();
        y.nth_run("db", 2).await;
        y.client.relocate(&db).await.unwrap();
        y.sleep(30).await;

        assert_eq!(y.start_agents(), ["a", "b"]);
        let second = y.ground().starts[1].1.place().unwrap().to_owned();
        assert_eq!(y.ground().disks, [second].into());

        let plain = y.run("plain", &unit(Policy::new())).await;
        assert_fails(
            y.client.relocate(&plain).await,
            ErrorKind::Invalid,
            "no kept place",
        );
    });
}

#[test]
fn deletion_keeps_the_disk_and_the_name_until_a_silent_agent_returns() {
    with_database(async |y, _| {
        y.kill("a");
        y.client.delete("db").await.unwrap();
        assert_eq!(
            y.get("db").await.message,
            "waiting for the release of the place on a"
        );
        y.sleep(300).await;
        assert_eq!(y.ground().disks.len(), 1);

        y.agent("a", 2).await;
        assert!(y.ground().disks.is_empty());
        assert!(y.client.get("db").await.unwrap().is_none());
    });
}

#[test]
fn removal_of_the_agent_moves_the_work_and_releases_nothing() {
    with_database(async |y, _| {
        y.client.remove_agent("a").await.unwrap();
        assert_eq!(y.nth_run("db", 2).await.agent.unwrap(), "b");
        assert_eq!(y.ground().disks.len(), 2);
    });
}

#[test]
fn restore_stops_a_run_that_its_backup_lacks_and_keeps_the_disk() {
    yard(async |mut y| {
        y.agent("a", 2).await;
        let backup = y.back_up().await;
        y.run("db", &database()).await;
        y.restore(backup).await;
        y.sleep(60).await;

        assert!(y.ground().runs.is_empty());
        assert_eq!(y.ground().disks.len(), 1);
    });
}

#[test]
fn place_shares_its_id_with_no_run_and_no_place_that_a_restore_has_lost() {
    with_database(async |mut y, db| {
        let backup = y.back_up().await;
        y.client.relocate(&db).await.unwrap();
        y.nth_run("db", 2).await;
        y.restore(backup).await;
        y.client.relocate(&db).await.unwrap();
        y.sleep(30).await;

        let starts = y.ground().starts.clone();
        let on_b = starts.iter().filter(|(agent, _)| agent == "b");
        let places = Vec::from_iter(on_b.map(|(_, run)| run.place().unwrap()));
        assert!(places.len() == 2 && places[0] != places[1], "{places:?}");
        assert!(starts.iter().all(|(_, run)| run.place() != Some(run.id())));
    });
}

#[test]
fn new_label_and_resize_that_fits_are_applied_to_the_same_run() {
    with_database(async |y, _| {
        y.update("db", |db| db.role = "primary".into())
            .await
            .unwrap();
        y.update("db", |db| db.cores = 2).await.unwrap();
        assert_eq!(cores_of_only_run(&y), 2);
        assert!(!y.nth_run("db", 1).await.is_outdated);

        let neighbour = Unit {
            zone: Some("a".into()),
            ..unit(Policy::new())
        };
        y.create("neighbour", &neighbour).await;
        y.expect_message("neighbour", "Insufficient cpu").await;
        y.update("db", |db| db.cores = 1).await.unwrap();
        assert_eq!(y.running().await, ["db", "neighbour"]);
    });
}

#[test]
fn resize_that_does_not_fit_waits_while_runs_keep_the_last_spec_that_did() {
    with_database(async |y, db| {
        y.run(
            "neighbour",
            &Unit {
                zone: Some("a".into()),
                ..unit(Policy::new())
            },
        )
        .await;
        y.update("db", |db| db.cores = 2).await.unwrap();
        y.expect_message("db", "the agent a lacks room").await;
        y.exit(&db, 1);
        let db = y.nth_run("db", 2).await;
        assert!(db.is_outdated);
        assert_eq!(y.ground().runs[&db.run_id().unwrap()].cores, 1);

        y.client.delete("neighbour").await.unwrap();
        y.sleep(5).await;
        assert_eq!(cores_of_only_run(&y), 2);

        y.update("db", |db| db.zone = Some("b".into()))
            .await
            .unwrap();
        y.expect_message("db", "does not meet its constraints")
            .await;
        y.update("db", |db| db.zone = None).await.unwrap();
        let db = y.nth_run("db", 2).await;
        assert_eq!((db.is_outdated, db.message.as_str()), (false, ""));
    });
}

#[test]
fn update_that_changes_a_fixed_setting_is_refused() {
    with_database(async |y, _| {
        let kept = database().policy;
        for (policy, setting) in [
            (restarting(), "kept place"),
            (kept.clone().with_lease(MINUTE), "lease"),
            (kept.with_queue("default"), "queue"),
        ] {
            let refusal = y.update("db", |db| db.policy = policy).await;
            assert_fails(refusal, ErrorKind::Invalid, &format!("{setting} is fixed"));
        }
    });
}

#[test]
fn fixed_settings_are_refused_while_a_server_without_them_is_a_member() {
    yard(async |y| {
        let token = y.server.token(Role::Server);
        let joining = |address| {
            Server::builder::<Unit>(&y.machines.boot(address), address).with_join(FIRST, &token)
        };
        let _third = joining("10.0.0.3:7000").start().await.unwrap();
        let previous = joining("10.0.0.2:7000").posing_as_previous();
        previous.start().await.unwrap().stop().await;

        y.create("plain", &unit(restarting())).await;
        for policy in [
            Policy::new().with_kept_place(),
            Policy::new().with_lease(MINUTE),
            Policy::new().with_gang("g", 2),
            Policy::new().with_queue("default"),
        ] {
            let refusal = y.client.create("w", &unit(policy)).await;
            assert_fails(
                refusal,
                ErrorKind::Invalid,
                "upgrade or remove 10.0.0.2:7000",
            );
        }

        joining("10.0.0.2:7000").start().await.unwrap().stop().await;
        let rollback = joining("10.0.0.2:7000").posing_as_previous().start().await;
        assert_fails(
            rollback,
            ErrorKind::Failed,
            "luthier-fleet 3, not luthier-fleet 2",
        );
        y.sleep(5).await;
        y.create("db", &database()).await;
        y.sleep(1).await;
        let late = joining("10.0.0.4:7000").posing_as_previous().start();
        assert!(y.sim.env.timeout(MINUTE, Box::pin(late)).await.is_err());
    });
}

#[test]
fn work_waits_for_an_agent_whose_release_knows_kept_places() {
    use luthier_store::StoreExt;

    yard(async |y| {
        let offer = r#"{"cpu":8,"memory":0,"storage":0,"work":9,"others":{},"labels":{},
            "is_failing":false}"#;
        y.server
            .store()
            .put("fleet/hosts/old", offer)
            .await
            .unwrap();
        y.create("db", &database()).await;
        y.expect_message("db", "an agent of a release without kept places")
            .await;
        y.agent("a", 1).await;
        assert_eq!(y.nth_run("db", 1).await.agent.unwrap(), "a");
    });
}
