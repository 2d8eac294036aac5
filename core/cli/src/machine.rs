//! Shutdown signals.

use luthier_env::{Cancel, Env};

/// Returns a token that is cancelled on SIGINT, SIGTERM or SIGHUP. After this call, those signals
/// no longer terminate the process.
pub(crate) fn shutdown_signal(env: &Env) -> Cancel {
    use tokio::signal::unix::{SignalKind, signal};
    let shutdown = Cancel::new();
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let [Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)] = kinds.map(signal) else {
        error!("cannot install signal handlers: stop the process with SIGKILL");
        return shutdown;
    };
    let trigger = shutdown.clone();
    let wait = async move {
        luthier_env::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        trigger.cancel();
    };
    env.spawn("signals", wait).detach();
    shutdown
}
