//! `luthier cni`: the built-in pod network as a CNI plugin.

use crate::output::remark;
use luthier_env::Env;
use luthier_net_cni::Invocation;
use std::process::ExitCode;

/// Returns whether a container runtime started this program as a plugin. It passes no arguments.
pub(crate) fn is_requested() -> bool {
    std::env::var_os("CNI_COMMAND").is_some() && std::env::args_os().len() <= 1
}

/// Runs the command in `CNI_COMMAND`. Must be called outside an async runtime.
pub(crate) fn run() -> ExitCode {
    let invocation = Invocation::from_process();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    match builder.enable_all().build() {
        Ok(runtime) => runtime
            .block_on(async { luthier_assembly::cni::serve(&Env::real(), &invocation).await })
            .print(),
        Err(e) => {
            remark(&format!("luthier: cannot start the async runtime: {e}"));
            ExitCode::FAILURE
        }
    }
}
