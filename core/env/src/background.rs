//! Work that takes the processor time which nobody else wants.

use crate::{Env, Gone, Mono};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// The one thread of a node in the idle scheduling class. It begins with its first work, and ends with the node.
#[derive(Debug, Default)]
pub(crate) struct IdleThread {
    slices: OnceLock<mpsc::Sender<Slice>>,
    /// Until then it is passed over.
    boosted_until: Mutex<Mono>,
}

type Slice = Box<dyn FnOnce() + Send>;

/// A slice that takes so long has found the machine without idle time.
const STARVED: Duration = Duration::from_millis(50);
/// After that, the work goes on at normal priority so long.
const BOOST: Duration = Duration::from_secs(1);

impl Env {
    /// Runs one slice of long work on a thread that runs when a processor is idle (`SCHED_IDLE` on Linux). In a simulation it runs
    /// at once, in place.
    ///
    /// # Guarantees
    /// Work goes on where the machine is never idle too: after a slice that took 50 ms, those of the next second have normal priority.
    ///
    /// # Assumptions
    /// A slice takes about a millisecond, and no lock that others wait for.
    ///
    /// # Errors
    /// [`Gone`] if it panicked.
    pub async fn background<T: Send + 'static>(
        &self,
        slice: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Gone> {
        let began = self.now();
        if self.is_simulated() || began < *self.idle.boosted_until() {
            return self.blocking(slice).await;
        }
        let done = self.idle.run(slice).await;
        if self.now() - began > STARVED {
            *self.idle.boosted_until() = self.now() + BOOST;
        }
        done
    }
}

impl IdleThread {
    fn boosted_until(&self) -> MutexGuard<'_, Mono> {
        self.boosted_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Gone> {
        let (answer, done) = oneshot::channel();
        let slice = Box::new(move || drop(answer.send(work())));
        self.slices
            .get_or_init(start)
            .send(slice)
            .await
            .map_err(|_| Gone)?;
        done.await.map_err(|_| Gone)
    }
}

fn start() -> mpsc::Sender<Slice> {
    let (slices, mut taken) = mpsc::channel::<Slice>(16);
    let serve = move || {
        #[cfg(target_os = "linux")]
        enter_idle_class();
        while let Some(slice) = taken.blocking_recv() {
            let _ = catch_unwind(AssertUnwindSafe(slice)); // whoever waits for it is told
        }
    };
    // without a thread the channel is closed, which tells them too
    let _ = std::thread::Builder::new()
        .name("background".to_owned())
        .spawn(serve);
    slices
}

/// Where a sandbox forbids it, the thread keeps its priority.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library has no scheduling classes")]
fn enter_idle_class() {
    // SAFETY: `sched_param` is plain integers, and the call only reads it.
    unsafe {
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed());
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    /// Field 41 of proc_pid_stat(5).
    fn is_idle_class() -> bool {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').nth(38) == Some("5")
    }

    #[tokio::test]
    async fn work_runs_in_the_idle_class_after_a_panic_too() {
        let env = Env::real();
        assert_eq!(
            env.background::<()>(|| panic!("on purpose")).await,
            Err(Gone)
        );
        assert_eq!(env.idle.run(is_idle_class).await, Ok(true));
    }

    #[tokio::test]
    #[expect(
        clippy::disallowed_methods,
        reason = "stands for a machine without idle time"
    )]
    async fn work_that_starves_goes_on_at_normal_priority() {
        let env = Env::real();
        let slow = || {
            std::thread::sleep(STARVED);
            is_idle_class()
        };
        assert_eq!(env.background(slow).await, Ok(true));
        assert_eq!(env.background(slow).await, Ok(false));
    }
}
