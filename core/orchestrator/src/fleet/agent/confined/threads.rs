//! Threads that poll futures which may block.
//!
//! Those of `Env` would break correct drivers. `Env::thread` has a runtime in which sockets and
//! `block_in_place` panic. The threads of `Env::blocking` exit when idle, which kills the child
//! processes that asked for a signal at their parent's death (`PR_SET_PDEATHSIG`).

use futures::{
    future::BoxFuture,
    task::{ArcWake, waker},
};
use luthier_env::{Env, MonotonicTime, lock};
use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Mutex, mpsc},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
};

const MAX_THREADS: usize = 64;
/// The time for which all threads must have been in one poll before another starts.
const PATIENCE: Duration = Duration::from_millis(100);
/// The pause between two looks for child processes. Waiting for them is left to the driver.
const CHILDREN_INTERVAL: Duration = Duration::from_secs(60);

type Job = Box<dyn FnOnce() + Send>;

/// One thread from the first call on, and another whenever all block. They end with this value, or
/// else after the processes that they have started.
pub(super) struct Threads {
    jobs: mpsc::Sender<Job>,
    shared: Arc<Shared>,
}

struct Shared {
    env: Env,
    queue: Mutex<mpsc::Receiver<Job>>,
    load: Mutex<Load>,
}

#[derive(Default)]
struct Load {
    threads: usize,
    busy: usize,
    last_begun: MonotonicTime,
}

struct Wakeup(Notify);

impl Threads {
    pub(super) fn new(env: &Env) -> Self {
        let (jobs, queue) = mpsc::channel();
        let shared = Shared {
            env: env.clone(),
            queue: Mutex::new(queue),
            load: Mutex::default(),
        };
        Self {
            jobs,
            shared: Arc::new(shared),
        }
    }

    /// Awaits `future` in the context of the caller's runtime, and passes on its panic. It takes a
    /// thread only during a poll. If this call is dropped during one, so is `future` after it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        mut future: BoxFuture<'static, T>,
    ) -> io::Result<T> {
        let wakeup = Arc::new(Wakeup(Notify::new()));
        loop {
            let waker = waker(wakeup.clone());
            let poll = move || {
                (
                    future.as_mut().poll(&mut Context::from_waker(&waker)),
                    future,
                )
            };
            future = match self.call(poll).await? {
                (Poll::Ready(output), _) => return Ok(output),
                (Poll::Pending, future) => future,
            };
            wakeup.0.notified().await;
        }
    }

    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let (begin, mut begun) = oneshot::channel();
        let (finish, mut finished) = oneshot::channel();
        let span = tracing::Span::current();
        let job = move || {
            if begin.send(()).is_ok() {
                let _ = finish.send(span.in_scope(|| catch_unwind(AssertUnwindSafe(call))));
            }
        };

        self.grow_if_stalled()?;
        self.jobs
            .send(Box::new(job))
            .expect("this value should hold the receiver");
        // Only the end of the job wakes this task, since a wake-up costs more than most polls.
        let result = loop {
            match self.shared.env.timeout(PATIENCE, &mut finished).await {
                Ok(result) => break result,
                Err(_) if begun.try_recv().is_ok() => break finished.await,
                Err(_) => self.grow_if_stalled()?,
            }
        };
        let result = result.map_err(io::Error::other)?;
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    fn grow_if_stalled(&self) -> io::Result<()> {
        let mut load = lock(&self.shared.load);
        let is_stalled =
            load.busy == load.threads && self.shared.env.now() >= load.last_begun + PATIENCE;
        if load.threads > 0 && !is_stalled {
            return Ok(());
        }
        if load.threads == MAX_THREADS {
            return Err(io::Error::other(format!(
                "{MAX_THREADS} calls of the driver block their threads"
            )));
        }

        let shared = self.shared.clone();
        let runtime = Handle::current();
        let thread = std::thread::Builder::new().name("fleet driver".to_owned());
        let started = thread.spawn(move || {
            shared.work(&runtime);
            drop((shared, runtime));
            // Runs outlive their agent, and the end of this thread could kill them.
            while has_children() {
                std::thread::park_timeout(CHILDREN_INTERVAL);
            }
        });
        started
            .map_err(|e| io::Error::other(format!("cannot start a thread for the driver: {e}")))?;
        load.threads += 1;
        Ok(())
    }
}

impl Shared {
    fn work(&self, runtime: &Handle) {
        let _inside = runtime.enter();
        loop {
            let Ok(job) = lock(&self.queue).recv() else {
                return;
            };
            let mut load = lock(&self.load);
            load.busy += 1;
            load.last_begun = self.env.now();
            drop(load);

            // An abandoned future may panic as it is dropped.
            let _ = catch_unwind(AssertUnwindSafe(job));
            lock(&self.load).busy -= 1;
        }
    }
}

impl ArcWake for Wakeup {
    fn wake_by_ref(this: &Arc<Self>) {
        this.0.notify_one();
    }
}

/// Returns whether Linux lists this thread as the parent of any process.
fn has_children() -> bool {
    std::fs::read("/proc/thread-self/children").is_ok_and(|list| !list.is_empty())
}
