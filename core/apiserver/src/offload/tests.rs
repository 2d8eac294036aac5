//! The threads on which jobs run, and the order of their turns.

use super::*;
use futures::poll;
use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};
use tokio::sync::oneshot;

fn users<const N: usize>() -> [Arc<Share>; N] {
    let pool = Pool::with_threads_per_user(1);
    let env = Env::real();
    std::array::from_fn(|_| pool.share(&env))
}

/// Occupies a user's thread, by a request that has ended, until the sender is dropped.
async fn occupy(user: &Arc<Share>) -> mpsc::Sender<()> {
    let (release, released) = mpsc::channel();
    let (start, started) = oneshot::channel();
    let mut job = Box::pin(user.call(usize::MAX, move || {
        start.send(()).unwrap();
        released.recv().unwrap_err();
    }));
    assert!(poll!(&mut job).is_pending());
    started.await.unwrap();
    release
}

#[tokio::test]
async fn job_leaves_the_runtime_only_for_long_stages() {
    let [user] = users();
    let runtime = thread::current().id();
    let job = async move {
        stage_of(MAX_INLINE_BYTES).await;
        assert_eq!(thread::current().id(), runtime);
        stage_of(MAX_INLINE_BYTES + 1).await;
        assert_ne!(thread::current().id(), runtime);
        tokio::task::yield_now().await;
        assert_eq!(thread::current().id(), runtime);
        stage().await;
        assert_ne!(thread::current().id(), runtime);
    };
    user.run(&mut None::<()>, job.boxed()).await.unwrap();
}

#[tokio::test]
async fn costly_attempt_is_repeated_on_a_thread_and_charged_once() {
    let [user] = users();
    let runtime = thread::current().id();
    let work = || {
        allowance::spend(MAX_INLINE_CEL_COST - 1);
        thread::current().id()
    };
    let job = async move {
        assert_eq!(attempt(work).await, runtime);
        assert_ne!(attempt(work).await, runtime);
        MAX_CEL_COST - allowance::remaining()
    };
    let spent = user.run(&mut None::<()>, job.boxed()).await.unwrap();
    assert_eq!(spent, 2 * (MAX_INLINE_CEL_COST - 1));
}

#[tokio::test]
async fn backlog_of_one_user_holds_no_seats_and_delays_no_other_user() {
    let [busy, other] = users();
    let release = occupy(&busy).await;
    let seats = Arc::new(());
    let queue = |_| {
        Box::pin(async {
            busy.run(&mut Some(seats.clone()), long_stage().boxed())
                .await
        })
    };
    let mut queued = Vec::from_iter((0..40).map(queue));
    for job in &mut queued {
        assert!(poll!(job).is_pending());
    }

    assert_eq!(Arc::strong_count(&seats), 1);
    other.call(usize::MAX, || ()).await.unwrap();
    let rejection = busy.wait_for_room(Duration::ZERO).await.unwrap_err();
    assert_eq!(rejection.code, 429);
    assert!(poll!(&mut queued[0]).is_pending());

    // The last job ends although nothing polls those before it.
    drop(release);
    queued.pop().unwrap().await.unwrap();
}

#[tokio::test]
async fn burst_of_one_user_starts_in_steps_and_delays_no_other_user() {
    let [busy, other] = users();
    let turns = (0..3 * share::MAX_STARTING_TASKS).map(|_| busy.turn_to_start().boxed());
    let mut turns = Vec::from_iter(turns);
    let mut excess = turns.split_off(share::MAX_STARTING_TASKS);
    for turn in &mut excess {
        assert!(poll!(turn).is_pending());
    }
    assert!(other.turn_to_start().now_or_never().is_some());

    for turn in turns {
        assert!(turn.now_or_never().is_some());
    }
    futures::future::join_all(excess).await;
    assert!(busy.turn_to_start().now_or_never().is_some());
}

#[tokio::test]
async fn panic_on_a_thread_reaches_the_caller_and_frees_the_turn() {
    let [user] = users();
    let job = user.call::<()>(usize::MAX, || panic!("on purpose"));
    assert!(AssertUnwindSafe(job).catch_unwind().await.is_err());
    user.call(usize::MAX, || ()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn user_with_slow_polls_leaves_the_runtime_until_its_debt_expires() {
    let env = Env::simulated(1);
    let user = Pool::new(&env).share(&env);
    let slow = || tokio::time::advance(Duration::from_secs(1)).now_or_never();
    user.call(0, slow).await.unwrap();

    assert!(user.call(0, || is_at(Place::Thread)).await.unwrap());
    env.sleep(Duration::from_secs(3)).await;
    assert!(user.call(0, || is_at(Place::Runtime)).await.unwrap());
}

#[tokio::test]
async fn job_that_is_dropped_on_a_thread_compiles_only_what_is_cached() {
    let [user] = users();
    let (release, released) = mpsc::channel::<()>();
    let (start, started) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    let compiles = || luthier_cel::Environment::new().compile("1 < 2").is_ok();
    let mut job = Box::pin(user.call(usize::MAX, move || {
        start.send(compiles()).unwrap();
        released.recv().unwrap_err();
        let results = [
            allowance::exempt(compiles),
            compiles(),
            check_cel_budget().is_ok(),
        ];
        end.send(results).unwrap();
    }));
    assert!(poll!(&mut job).is_pending());
    assert!(started.await.unwrap());

    drop(job);
    drop(release);
    assert_eq!(ended.await.unwrap(), [true, false, false]);
    assert!(user.call(usize::MAX, compiles).await.unwrap());
}

#[tokio::test]
async fn task_has_no_cel_budget_and_returns_to_the_runtime_after_a_long_stage() {
    let runtime = thread::current().id();
    let task = async move {
        shared_stage_of(MAX_INLINE_BYTES + 1).await;
        assert_ne!(thread::current().id(), runtime);
        allowance::spend(MAX_CEL_COST);
        check_cel_budget().unwrap();

        tokio::task::yield_now().await;
        shared_stage_of(MAX_INLINE_BYTES).await;
        assert_eq!(thread::current().id(), runtime);
    };
    run_task(Env::real(), task.boxed()).await;
}
