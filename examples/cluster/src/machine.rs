//! The host's name, IP address and shutdown signals.

use luthier::env::{Cancel, Env};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

/// Returns the hostname, converted to a valid node name.
pub(crate) fn name() -> String {
    let name = nix::unistd::gethostname()
        .ok()
        .and_then(|n| n.into_string().ok());
    let name: String = name
        .unwrap_or_default()
        .to_lowercase()
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || c == '.' {
                c
            } else {
                '-'
            }
        })
        .collect();
    let name = name.trim_matches(['-', '.']);
    if name.is_empty() {
        "localhost".to_owned()
    } else {
        name.to_owned()
    }
}

/// Returns the source address of the default route, or loopback if there is none. Sends no packet.
pub(crate) fn address() -> IpAddr {
    let probe = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        socket.local_addr()
    };
    probe().map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip())
}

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
        tracing::error!("cannot install signal handlers: stop the process with SIGKILL");
        return shutdown;
    };
    let trigger = shutdown.clone();
    let wait = async move {
        luthier::env::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        trigger.cancel();
    };
    env.spawn("signals", wait).detach();
    shutdown
}
