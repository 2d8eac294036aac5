//! The two networks of a process that is root only of a node's namespaces.
//!
//! Such a process is on the machine's network. One thread of it, with an async runtime of its own,
//! is in the node's network namespace, and so is everything that its tasks start: sockets, blocking
//! threads and programs. In any other process, all calls here run their work in place.

use std::{cell::Cell, future::pending, panic::resume_unwind};
use tokio::{runtime::Handle, task::JoinHandle};

thread_local! {
    static IS_NODE_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` in the node's network. Dropping the call drops the work.
pub async fn in_node<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let work = Box::pin(work);
    match node_runtime().filter(|_| !IS_NODE_THREAD.get()) {
        Some(runtime) => Spawned(runtime.spawn(work)).output().await,
        None => work.await,
    }
}

/// The way back to the machine's network, for work that runs [`in_node`].
#[derive(Clone, Debug)]
pub struct Machine(Handle);

impl Machine {
    /// Takes the caller's async runtime, which must not be the node's.
    pub fn current() -> Self {
        Self(Handle::current())
    }

    /// Runs `work` on the machine's network. Dropping the call drops the work.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let work = Box::pin(work);
        if IS_NODE_THREAD.get() {
            Spawned(self.0.spawn(work)).output().await
        } else {
            work.await
        }
    }
}

/// A task of the other runtime that ends with its caller.
struct Spawned<T>(JoinHandle<T>);

impl<T> Spawned<T> {
    async fn output(mut self) -> T {
        match (&mut self.0).await.map_err(|error| error.try_into_panic()) {
            Ok(output) => output,
            Err(Ok(panic)) => resume_unwind(panic),
            // The machine's runtime is shutting down, and the caller's worker with it.
            Err(Err(_)) => pending().await,
        }
    }
}

impl<T> Drop for Spawned<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the run directory of the namespaces that this process has entered, if any.
#[cfg(feature = "linux")]
pub(crate) fn run_dir() -> Option<&'static std::path::Path> {
    #[cfg(feature = "rootless")]
    if let Some(namespaces) = luthier_rootless::Namespaces::current() {
        return Some(namespaces.run_dir());
    }
    None
}

/// Returns whether this process has entered a node's namespaces.
#[cfg(feature = "linux")]
pub(crate) fn is_active() -> bool {
    run_dir().is_some()
}

fn node_runtime() -> Option<&'static Handle> {
    #[cfg(feature = "rootless")]
    if let Some(namespaces) = luthier_rootless::Namespaces::current() {
        // It lasts as long as the namespaces do, which is as long as the process.
        static RUNTIME: std::sync::OnceLock<Handle> = std::sync::OnceLock::new();
        return Some(RUNTIME.get_or_init(|| start_node_runtime(namespaces)));
    }
    None
}

/// Panics without a thread or a descriptor to spare, as the start of any runtime does.
#[cfg(feature = "rootless")]
fn start_node_runtime(namespaces: &'static luthier_rootless::Namespaces) -> Handle {
    /// The stack of a main thread, on which a node with root starts its network.
    const STACK_BYTES: usize = 8 << 20;

    let (sender, started) = std::sync::mpsc::channel();
    let run = move || {
        let joined = namespaces.join_network();
        joined.expect("the root of a user namespace should enter its network namespace");
        IS_NODE_THREAD.set(true);

        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build();
        let runtime = runtime.expect("the runtime of the node's network should start");
        let _ = sender.send(runtime.handle().clone());
        runtime.block_on(pending::<()>());
    };

    let thread = std::thread::Builder::new().name("node network".into());
    let thread = thread.stack_size(STACK_BYTES);
    let handle = thread.spawn(run).ok().and_then(|_| started.recv().ok());
    handle.expect("the thread of the node's network should start")
}
