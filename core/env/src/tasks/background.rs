//! Low-priority work that runs on idle CPU time.

use crate::{Env, MonotonicTime, TaskError, sync::lock};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, OnceLock},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// A node's thread in the idle scheduling class. It starts on first use and exits when the node is
/// dropped.
#[derive(Debug, Default)]
pub(crate) struct IdleThread {
    slices: OnceLock<mpsc::Sender<Slice>>,
    /// Until this time, slices bypass the idle thread and run at normal priority.
    boosted_until: Mutex<MonotonicTime>,
}

type Slice = Box<dyn FnOnce() + Send>;

/// A slice that takes longer than this counts as starved of CPU time.
const STARVATION_THRESHOLD: Duration = Duration::from_millis(50);
/// Duration for which slices run at normal priority after one was starved.
const BOOST_DURATION: Duration = Duration::from_secs(1);

impl Env {
    /// Runs one slice of a long job on a thread that is scheduled only when a CPU is idle
    /// (`SCHED_IDLE` on Linux).
    ///
    /// The thread's I/O has the lowest priority of the best-effort class. In a simulation the slice
    /// runs inline.
    ///
    /// # Guarantees
    /// The job makes progress even on a machine that is never idle: after a slice takes more than
    /// 50 ms, slices run at normal priority for one second.
    ///
    /// # Assumptions
    /// A slice takes about a millisecond and holds no contended lock.
    ///
    /// # Errors
    /// Returns [`TaskError`] if the slice panics.
    pub async fn background<T: Send + 'static>(
        &self,
        slice: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskError> {
        let started = self.now();
        if self.is_simulated() || started < *self.idle.boosted_until() {
            return self.blocking(slice).await;
        }
        let done = self.idle.run(slice).await;
        if self.now() - started > STARVATION_THRESHOLD {
            *self.idle.boosted_until() = self.now() + BOOST_DURATION;
        }
        done
    }
}

impl IdleThread {
    fn boosted_until(&self) -> MutexGuard<'_, MonotonicTime> {
        lock(&self.boosted_until)
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskError> {
        let (result_tx, done) = oneshot::channel();
        let span = tracing::Span::current();
        let slice = Box::new(move || drop(result_tx.send(span.in_scope(work))));
        self.slices
            .get_or_init(start)
            .send(slice)
            .await
            .map_err(|_| TaskError)?;
        done.await.map_err(|_| TaskError)
    }
}

fn start() -> mpsc::Sender<Slice> {
    let (slices, mut receiver) = mpsc::channel::<Slice>(16);
    let serve = move || {
        #[cfg(target_os = "linux")]
        crate::linux::enter_idle_class();
        while let Some(slice) = receiver.blocking_recv() {
            let _ = catch_unwind(AssertUnwindSafe(slice)); // the caller sees the closed channel
        }
    };
    // If the thread cannot be spawned, the channel closes and callers get an error.
    let _ = std::thread::Builder::new()
        .name("background".to_owned())
        .spawn(serve);
    slices
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    /// Returns whether the thread's policy, field 41 of proc_pid_stat(5), is `SCHED_IDLE`.
    fn is_idle_class() -> bool {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').nth(38) == Some("5")
    }

    #[tokio::test]
    async fn background_thread_stays_in_idle_class_after_panic() {
        let env = Env::real();
        assert_eq!(
            env.background::<()>(|| panic!("on purpose")).await,
            Err(TaskError)
        );
        assert_eq!(env.idle.run(is_idle_class).await, Ok(true));
    }

    #[tokio::test]
    #[expect(unsafe_code, reason = "libc has no wrapper for ioprio_get")]
    async fn background_io_has_lowest_best_effort_priority() {
        // Constants from ioprio_get(2).
        const WHO_PROCESS: libc::c_long = 1;
        const THIS_THREAD: libc::c_long = 0;
        const CLASS_SHIFT: u32 = 13;
        const BEST_EFFORT: libc::c_long = 2;

        // SAFETY: the call takes integers.
        let read = || unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_PROCESS, THIS_THREAD) };
        let priority = Env::real().idle.run(read).await.unwrap();
        assert_eq!(priority >> CLASS_SHIFT, BEST_EFFORT);
        assert_eq!(priority % (1 << CLASS_SHIFT), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn starved_work_continues_at_normal_priority() {
        let env = Env::real();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let starved = env.background(move || {
            released.recv().unwrap_err();
            is_idle_class()
        });
        let starve = async {
            env.sleep(STARVATION_THRESHOLD + Duration::from_millis(1))
                .await;
            drop(release);
        };

        let (was_idle, ()) = tokio::join!(starved, starve);
        assert_eq!(was_idle, Ok(true));
        assert_eq!(env.background(is_idle_class).await, Ok(false));
    }
}
