//! Servers whose clocks differ, while one of them restarts or leaves.

use super::*;
use luthier_env::{SkewedClock, VirtualClock};
use luthier_store::MemoryStore;

const ELECTION: &str = "loops";
const WEEK_NANOS: i64 = 7 * 86_400 * 1_000_000_000;

struct Machine {
    name: &'static str,
    env: Env,
    clock: Arc<SkewedClock>,
    store: Arc<dyn Store>,
}

/// Returns machines that share a store, and whose clocks agree.
fn machines<const N: usize>(names: [&'static str; N]) -> [Machine; N] {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let right = Arc::new(VirtualClock::new(env.wall()));
    names.map(|name| {
        let clock = Arc::new(SkewedClock::new(right.clone(), 0));
        Machine {
            name,
            env: env.node(name, Some(clock.clone())),
            clock,
            store: store.clone(),
        }
    })
}

impl Machine {
    async fn start(&self) -> ServerMonitor {
        let store = self.store.clone();
        ServerMonitor::start(&self.env, store, "test", self.name, &[ELECTION], || None).await
    }

    async fn sleep(&self, seconds: u64) {
        self.env.sleep(Duration::from_secs(seconds)).await;
    }

    fn gives_time_to(&self, monitor: &ServerMonitor) -> bool {
        agree(monitor.time().unwrap().now, self.env.wall())
    }

    /// Checks for `seconds` that `follower` uses this machine's time, and disputes its own clock.
    async fn assert_followed_by(&self, follower: &ServerMonitor, seconds: u64) {
        for tenth in 0..10 * seconds {
            assert!(self.gives_time_to(follower), "after {tenth} tenths");
            assert!(follower.check_clock().is_err(), "after {tenth} tenths");
            self.env.sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn time_in_use_stays_while_its_server_restarts() {
    for offset in [WEEK_NANOS, -WEEK_NANOS] {
        let [right, wrong] = machines(["right", "wrong"]);
        wrong.clock.jump(offset);
        let mut first = right.start().await;
        let second = wrong.start().await;
        right.sleep(10).await;

        for is_killed in [false, true, false] {
            if !is_killed {
                first.stop().await;
            }
            drop(first);
            right.assert_followed_by(&second, 280).await;

            (first, ()) = futures::join!(right.start(), right.assert_followed_by(&second, 30));
            assert!(right.gives_time_to(&first) && first.may_lead(ELECTION));
            assert!(!second.may_lead(ELECTION));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn follower_leads_at_once_and_trusts_its_own_clock_after_a_day() {
    let [gone, staying] = machines(["gone", "staying"]);
    gone.clock.jump(WEEK_NANOS);
    let first = gone.start().await;
    let second = staying.start().await;
    gone.sleep(10).await;

    first.stop().await;
    gone.sleep(1).await;
    assert!(second.may_lead(ELECTION));
    gone.sleep(86_000).await;
    gone.assert_followed_by(&second, 300).await;
    gone.sleep(110).await;
    assert!(staying.gives_time_to(&second) && second.may_lead(ELECTION));

    let first = gone.start().await;
    staying.assert_followed_by(&first, 30).await;
}

#[tokio::test(start_paused = true)]
async fn undisputed_server_follows_a_jump_of_its_clock_once_it_is_alone() {
    for offset in [WEEK_NANOS, -WEEK_NANOS] {
        let [gone, staying] = machines(["gone", "staying"]);
        let first = gone.start().await;
        let second = staying.start().await;
        gone.sleep(10).await;
        first.stop().await;
        gone.sleep(1).await;

        staying.clock.jump(offset);
        for _ in 0..60 {
            let time = second.time().unwrap();
            let walls = [gone.env.wall(), staying.env.wall()];
            assert_eq!(time.now, staying.env.wall());
            assert_eq!(Some(time.passed), walls.into_iter().min());
            assert_eq!(Some(time.latest), walls.into_iter().max());
            gone.sleep(1).await;
        }

        // A second clock shows whether the jump was right.
        let first = gone.start().await;
        gone.assert_followed_by(&second, 30).await;
        assert!(gone.gives_time_to(&first));
    }
}

#[tokio::test(start_paused = true)]
async fn disputed_server_keeps_the_time_in_use_when_its_clock_jumps_again() {
    let [gone, staying] = machines(["gone", "staying"]);
    let first = gone.start().await;
    let second = staying.start().await;
    gone.sleep(10).await;
    staying.clock.jump(WEEK_NANOS);
    gone.sleep(10).await;

    first.stop().await;
    gone.sleep(1).await;
    staying.clock.jump(WEEK_NANOS);
    gone.assert_followed_by(&second, 30).await;
}

#[tokio::test(start_paused = true)]
async fn server_that_returns_with_a_more_distant_time_does_not_give_the_time() {
    let [restarted, staying] = machines(["restarted", "staying"]);
    staying.clock.jump(WEEK_NANOS);
    let first = restarted.start().await;
    let second = staying.start().await;
    staying.sleep(10).await;

    first.stop().await;
    restarted.clock.jump(-2 * WEEK_NANOS);
    let first = restarted.start().await;
    staying.sleep(1).await;

    staying.assert_followed_by(&first, 30).await;
    assert!(staying.gives_time_to(&second) && second.may_lead(ELECTION));
}

#[tokio::test(start_paused = true)]
async fn follower_trusts_its_own_clock_once_the_other_is_no_member() {
    let [removed, staying] = machines(["removed", "staying"]);
    removed.clock.jump(WEEK_NANOS);
    let first = removed.start().await;
    let second = staying.start().await;
    staying.sleep(10).await;
    first.stop().await;
    removed.assert_followed_by(&second, 30).await;

    second.expect_others_unless(|| true);
    assert!(staying.gives_time_to(&second) && second.may_lead(ELECTION));
}

#[tokio::test(start_paused = true)]
async fn outvoted_server_keeps_the_time_when_all_others_restart_at_once() {
    let [a, b, wrong] = machines(["a", "b", "wrong"]);
    wrong.clock.jump(WEEK_NANOS);
    let outvoted = wrong.start().await;
    let others = [a.start().await, b.start().await];
    a.sleep(10).await;
    assert!(outvoted.time().is_err());

    futures::join!(others[0].stop(), others[1].stop());
    a.sleep(1).await;
    a.assert_followed_by(&outvoted, 60).await;

    let returned = b.start().await;
    b.assert_followed_by(&outvoted, 30).await;
    assert!(b.gives_time_to(&returned) && returned.may_lead(ELECTION));
}
