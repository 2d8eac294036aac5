//! Fences, and runs that end when their agents are cut off.

use super::{site::SECOND, terms::*, *};

fn leased() -> Unit {
    unit(Policy::new().with_lease(20 * SECOND))
}

/// Returns a fleet whose work `db` runs on `a`, beside two further agents.
fn with_leased(spec: Unit, test: impl AsyncFnOnce(Yard, Work<Unit>) + Send + 'static) {
    yard(async move |y| {
        y.agent("a", 1).await;
        let db = y.run("db", &spec).await;
        y.agent("b", 1).await;
        y.agent("c", 1).await;
        test(y, db).await;
    });
}

fn is_alive(y: &Yard, work: &Work<Unit>) -> bool {
    let ground = y.ground();
    let run = ground.runs.get(&work.run_id().unwrap());
    run.is_some_and(|run| matches!(run.state, State::Running(_)))
}

#[test]
fn run_ends_by_itself_a_lease_before_it_is_replaced() {
    for is_killed in [false, true] {
        with_leased(leased(), async move |y, first| {
            y.sleep(120).await;
            assert!(is_alive(&y, &first));
            if is_killed {
                y.kill("a");
            } else {
                y.sim.network.isolate("a");
            }
            y.sleep(21).await;
            assert!(!is_alive(&y, &first));
            y.sleep(20).await;
            assert_eq!(y.start_agents(), ["a"]);

            let second = y.nth_run("db", 2).await;
            assert!(second.fence() > first.fence() && second.unconfirmed.is_empty());
            assert_eq!(y.ground().starts[1].1.fence(), second.fence());

            y.sim.network.heal();
            y.agent("a", 1).await;
            y.sleep(30).await;
            assert_eq!(y.ground().runs.len(), 1);
            y.nth_run("db", 2).await;
        });
    }
}

#[test]
fn run_outlasts_a_restart_of_its_agent_and_a_short_silence() {
    with_leased(unit(Policy::new().with_lease(MINUTE)), async |y, db| {
        y.agent("a", 1).await;
        y.sim.network.isolate("a");
        y.sleep(40).await;
        assert_eq!(y.get("db").await.state, State::Pending);
        y.sim.network.heal();
        y.sleep(300).await;

        assert!(is_alive(&y, &db));
        assert_eq!(y.nth_run("db", 1).await.fence(), db.fence());
    });
}

#[test]
fn exit_that_the_lease_has_caused_is_not_final() {
    with_leased(leased(), async |y, _| {
        y.kill("a");
        y.sleep(25).await;
        y.agent("a", 1).await;
        assert_eq!(y.nth_run("db", 2).await.last_exit, None);
    });
}

#[test]
fn run_that_exits_while_it_is_cut_off_is_cleaned_up_at_the_end_of_its_lease() {
    with_leased(leased(), async |y, db| {
        y.sim.network.isolate("a");
        y.exit(&db, 3);
        y.sleep(21).await;
        assert!(y.ground().runs.is_empty());
        y.nth_run("db", 2).await;
    });
}

#[test]
fn removal_of_an_agent_that_is_cut_off_does_not_cut_its_lease_short() {
    with_leased(leased(), async |y, first| {
        y.sim.network.isolate("a");
        y.client.remove_agent("a").await.unwrap();
        y.nth_run("db", 2).await;
        assert!(!is_alive(&y, &first));
    });
}

#[test]
fn full_disk_ends_a_leased_run_and_fails_the_starts_of_only_one_more() {
    let spec = unit(leased().policy.with_kept_place());
    with_leased(spec, async |y, first| {
        y.machines.sicken("a", Sickness::FullDisk);
        y.sleep(300).await;
        assert!(!is_alive(&y, &first));
        y.expect_message("db", "cannot save the lease").await;

        y.machines.cure("a");
        y.nth_run("db", 2).await;
    });
}

#[test]
fn run_is_replaced_although_most_agents_are_silent() {
    with_leased(leased(), async |y, _| {
        y.kill("a");
        y.kill("b");
        assert_eq!(y.nth_run("db", 2).await.agent.unwrap(), "c");
    });
}

#[test]
fn work_with_a_kept_place_shows_the_end_of_its_run_and_waits_for_its_agent() {
    let spec = unit(leased().policy.with_kept_place());
    with_leased(spec, async |y, _| {
        y.kill("a");
        y.sleep(120).await;
        let db = y.get("db").await;
        assert!(
            db.state == State::Pending && db.unconfirmed.is_empty(),
            "{db:?}"
        );

        y.agent("a", 1).await;
        y.nth_run("db", 2).await;
        assert_eq!(y.start_agents(), ["a", "a"]);
    });
}

#[test]
fn new_length_of_the_lease_takes_a_new_run() {
    with_leased(leased(), async |y, _| {
        let longer = Policy::new().with_lease(10 * MINUTE);
        y.update("db", |db| db.policy = longer).await.unwrap();
        y.nth_run("db", 2).await;
        assert!(y.ground().starts[1].1.lease().unwrap().time_left() > 9 * MINUTE);

        let short = unit(Policy::new().with_lease(SECOND));
        assert_fails(
            y.client.create("w", &short).await,
            ErrorKind::Invalid,
            "from 5 s to a day",
        );
    });
}

#[test]
fn fence_grows_across_re_creation_and_two_restores_of_one_backup() {
    yard(async |mut y| {
        y.agent("a", 1).await;
        let backups = [y.back_up().await, y.back_up().await];
        let mut fences = vec![y.run("w", &unit(restarting())).await.fence()];
        for backup in backups {
            y.exit(&y.get("w").await, 1);
            fences.push(y.nth_run("w", 2).await.fence());
            y.restore(backup).await;
            fences.push(y.run("w", &unit(restarting())).await.fence());
        }
        assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    });
}

#[test]
fn containers_refuse_a_run_that_they_could_not_end_with_its_lease() {
    with_leased(leased(), async |y, _| {
        let run = y.ground().starts[0].1.clone();
        let containers = Containers::new(Host::new(&y.sim.env).runtime);
        let error = containers.start_run(&run, &job("web")).await.unwrap_err();
        assert!(error.to_string().contains("outlast its lease"), "{error}");
    });
}
