//! Virtual time for tests that use sockets.

/// Pauses the clock of the test's runtime, and from then on advances it in steps of 5 ms.
///
/// In real time, a stall of the machine lets a timeout lapse. Plain paused time does too, because
/// it jumps to the next timer while bytes are in a socket. Here a step takes its real time and
/// then waits until the runtime is idle, so a stall or a long computation counts as one step.
///
/// Call it once, at the start of a test on a current-thread runtime. The clock waits for
/// `Env::blocking`, but not for other threads or processes. This is a macro so that only the
/// caller depends on luthier-env and on tokio with `test-util`.
#[macro_export]
macro_rules! pace_clock {
    () => {{
        const STEP: ::std::time::Duration = ::std::time::Duration::from_millis(5);

        #[allow(clippy::disallowed_methods, reason = "the step must take real time")]
        fn hold_clock() {
            ::std::thread::sleep(STEP);
        }

        ::tokio::time::pause();
        let env = ::luthier_env::Env::real();
        let inside = env.clone();
        let steps = async move {
            // Tokio does not advance paused time while a blocking task runs.
            while inside.blocking(hold_clock).await.is_ok() {
                inside.sleep(STEP).await;
            }
        };
        env.spawn("clock", steps).detach();
    }};
}
