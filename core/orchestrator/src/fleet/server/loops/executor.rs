//! The threads of one of the user's loops.
//!
//! A loop spawns tasks, so only a runtime confines all its code. That of `Env::thread` has no sockets
//! and no `block_in_place`.

use luthier_env::{Env, Task, lock};
use std::{io, sync::Mutex};
use tokio::runtime::{Builder, Runtime};

/// The second serves the next term while a reconcile of the last one still blocks.
const THREADS: usize = 2;

/// A runtime that starts with its first task. It outlasts terms, because a factory may keep the
/// connections that its loops have opened.
#[derive(Default)]
pub(super) struct Executor(Mutex<Option<Runtime>>);

impl Executor {
    /// Spawns a task of `env`. In a simulation, which has no threads, it is an ordinary one.
    pub(super) fn spawn(
        &self,
        env: &Env,
        name: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Task<()>> {
        let mut runtime = lock(&self.0);
        if runtime.is_none() && env.os().is_some() {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(THREADS).thread_name("fleet loop");
            *runtime = Some(builder.enable_all().build()?);
        }
        let _inside = runtime.as_ref().map(Runtime::enter);
        Ok(env.spawn(name, work))
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        if let Some(runtime) = lock(&self.0).take() {
            runtime.shutdown_background();
        }
    }
}
