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
    /// at once, in place. Its I/O has the lowest priority of the best-effort class.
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
        crate::linux::enter_idle_class();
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
    async fn its_io_is_not_of_the_idle_class() {
        // a child has the priority of the thread that starts it
        let ask = || std::process::Command::new("ionice").output();
        let Ok(said) = Env::real().idle.run(ask).await.unwrap() else {
            return eprintln!("SKIPPED the priority of background I/O: there is no ionice");
        };
        assert_eq!(
            String::from_utf8_lossy(&said.stdout),
            "best-effort: prio 7\n"
        );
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
