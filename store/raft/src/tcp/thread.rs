//! A thread for a transport's sockets. Those of `Env::thread` have no I/O driver.

use std::io;
use tokio::{
    runtime::{Builder, Handle},
    sync::{mpsc, oneshot},
};

/// A guard whose last clone ends the thread, and with it the remaining tasks.
pub(super) type ThreadGuard = mpsc::Sender<()>;

/// Starts the thread, and returns its runtime.
pub(super) async fn start() -> io::Result<(Handle, ThreadGuard)> {
    let (guard, mut released) = mpsc::channel(1);
    let (report, started) = oneshot::channel();

    // The runtime is built on its thread, because dropping one in a task panics.
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            if report.send(Ok(runtime.handle().clone())).is_ok() {
                runtime.block_on(released.recv());
            }
        }
        Err(error) => drop(report.send(Err(error))),
    };
    std::thread::Builder::new()
        .name("store peers".into())
        .spawn(run)?;

    let runtime = started.await.map_err(io::Error::other)??;
    Ok((runtime, guard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_run_while_the_caller_blocks_and_end_with_the_guard() {
        let (runtime, guard) = start().await.unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            sender.send(()).unwrap();
            std::future::pending::<()>().await;
        });
        assert!(receiver.recv().is_ok());

        drop(guard);
        assert!(receiver.recv().is_err());
    }
}
