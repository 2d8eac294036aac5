use super::*;
use luthier_env::Cancel;
use std::{future::pending, panic::catch_unwind};

const SECOND: Duration = Duration::from_secs(1);

fn impatient() -> Simulation {
    Simulation::new(3).with_stall_limit(Duration::from_millis(100))
}

fn panic_message(test: fn()) -> String {
    *catch_unwind(test).unwrap_err().downcast().unwrap()
}

#[test]
fn task_panic_fails_run_at_once_with_the_seed() {
    let message = panic_message(|| {
        run(5, async |sim| {
            sim.env.spawn("bad", async { panic!("planted") }).detach();
            pending::<()>().await;
        });
    });
    assert!(message.contains("seed 5") && message.contains("planted"));
}

#[test]
fn own_panic_keeps_its_payload_and_a_caught_one_is_no_failure() {
    let message = panic_message(|| run(1, async |sim| panic!("at {:?}", sim.env.now().0)));
    assert_eq!(message, "at 0ns");
    assert!(run(1, async |_| catch_unwind(|| panic!("caught")).is_err()));
}

#[test]
fn reported_or_ignored_task_panic_lets_the_history_finish() {
    let history = async |sim: Sim| sim.env.spawn("bad", async { panic!("planted") }).await;
    let (result, panic) = run_reporting_panics(1, history);
    assert!(result.is_err() && panic.unwrap().contains("planted"));
    let lenient = Simulation::new(1).with_ignored_panic("plant");
    assert!(lenient.run(history).is_err());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "as code under test does")]
fn panic_in_the_blocking_pool_fails_the_run() {
    let failure = Simulation::new(1).try_run(async |_| {
        let _ = tokio::task::spawn_blocking(|| panic!("planted")).await;
    });
    assert_eq!(failure.unwrap_err().kind(), FailureKind::Panic);
}

#[test]
fn endless_history_fails_by_default_but_a_long_sleep_does_not() {
    let message = panic_message(|| {
        run(1, async |sim| {
            loop {
                sim.env.sleep(SECOND).await;
            }
        });
    });
    assert!(message.contains("has not ended"), "{message}");
    run(1, async |sim| sim.env.sleep(SECOND * 86_400 * 400).await);
}

#[test]
fn self_waking_task_fails_as_a_stall() {
    let failure = impatient().try_run(async |sim| {
        sim.env.sleep(SECOND).await;
        let spin = async {
            loop {
                tokio::task::yield_now().await;
            }
        };
        sim.env.spawn::<()>("spin", spin).detach();
        sim.env.sleep(SECOND).await;
    });
    let failure = failure.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Stall);
    assert_eq!(failure.elapsed(), SECOND);
}

#[test]
fn task_that_never_yields_fails_as_a_stall() {
    let released = Cancel::new();
    let inside = released.clone();
    let failure = impatient().try_run(async move |_| while !inside.is_cancelled() {});
    released.cancel();
    assert_eq!(failure.unwrap_err().kind(), FailureKind::Stall);
}

#[test]
fn blocked_thread_fails_as_a_stall() {
    let (_release, blocked) = mpsc::channel::<()>();
    let failure = impatient().try_run(async move |_| blocked.recv());
    assert_eq!(failure.unwrap_err().kind(), FailureKind::Stall);
}

#[test]
fn socket_fails_with_the_remedy_unless_real_io_is_on() {
    let bind = async |_| tokio::net::TcpListener::bind("127.0.0.1:0").await.is_ok();
    let failure = Simulation::new(1).try_run(bind).unwrap_err();
    assert!(failure.message().contains("with_real_io"), "{failure}");
    assert!(Simulation::new(1).with_real_io().run(bind));
}

#[test]
fn partition_of_a_node_without_traffic_fails() {
    let failure = Simulation::new(1).try_run(async |sim| sim.network.partition("a", "b"));
    assert_eq!(failure.unwrap_err().kind(), FailureKind::UnusedNode);
}

#[test]
fn start_time_and_seed_reach_the_history() {
    let simulation = Simulation::new(1).with_start_time(SystemTime::UNIX_EPOCH + SECOND);
    let history = async |sim: Sim| (sim.env.wall(), fastrand::u64(..));
    let (wall, drawn) = simulation.run(history);
    assert_eq!(wall, WallTime(1_000_000_000));
    assert_eq!(drawn, run(1, history).1);
    assert_ne!(drawn, run(2, history).1);
}
