//! The signals that ask a program to stop.

use std::io;

/// Waits for SIGTERM, with which a kubelet or systemd stops a program, or for Ctrl-C. Pass it to
/// [`Operator::run_until`](crate::Operator::run_until).
///
/// # Caveats
/// The first poll installs handlers for the rest of the process's life, so call it only in `main`.
///
/// # Errors
/// Fails, and logs the cause, if a handler cannot be installed.
pub async fn shutdown_signal() -> io::Result<()> {
    let received = luthier_env::select! {
        received = terminate() => received,
        received = tokio::signal::ctrl_c() => received,
    };
    received.inspect_err(|error| tracing::error!(%error, "cannot handle signals"))
}

#[cfg(unix)]
async fn terminate() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    signal(SignalKind::terminate())?.recv().await;
    Ok(())
}

#[cfg(not(unix))]
async fn terminate() -> io::Result<()> {
    std::future::pending().await
}
