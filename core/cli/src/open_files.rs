//! The process's limit of open files.

use crate::cli::Command;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard one, as Go's runtime does (`syscall/rlimit.go`). A login shell
/// has a soft limit of 1,024, which the API, the store, DNS and the kubelet would have to share.
pub(crate) fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        warn!("cannot raise the limit of open files: {error}");
    }
}

/// Returns whether other programs inherit the limit of `command`, which must then stay as it is.
pub(crate) fn is_passed_on(command: &Command) -> bool {
    match command {
        // To editors and plugins.
        Command::Kubectl(_) => true,
        Command::Up(up) => up.server.node.inherit_limits == Some(true),
        Command::Server(server) => server.node.inherit_limits == Some(true),
        Command::Agent(agent) => agent.node.inherit_limits == Some(true),
        _ => false,
    }
}
