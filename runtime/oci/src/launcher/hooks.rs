//! Runs the hooks that libcontainer does not.
#![allow(unsafe_code, reason = "fork has no safe wrapper")]

use super::{Context, causes, program::Invocation};
use libcontainer::{
    container::{ContainerStatus, State},
    hooks::run_hooks,
    oci_spec::runtime::{self as oci, Hook},
};
use luthier_runtime::{confine::SeccompFilter, shim::LaunchContext};
use nix::{
    libc,
    sys::wait::{WaitStatus, waitpid},
    unistd::{self, ForkResult, alarm},
};
use std::{
    convert::Infallible,
    io::{self, PipeReader, Write},
};

/// The `startContainer` hooks of a container.
#[derive(Clone)]
pub(super) struct StartHooks {
    hooks: Vec<Hook>,
    state: State,
}

impl StartHooks {
    pub(super) fn new(context: &LaunchContext<'_>, hooks: Vec<Hook>) -> Self {
        let state = state(context, ContainerStatus::Created);
        Self { hooks, state }
    }

    /// Runs them in turn, confined like the container's program. The caller is the process that is
    /// about to become that program, and `env` is its environment.
    pub(super) fn run(
        &self,
        env: &[String],
        seccomp: Option<&SeccompFilter>,
    ) -> Result<(), String> {
        for hook in &self.hooks {
            let ran = self.run_one(hook, hook.env().as_deref().unwrap_or(env), seccomp);
            ran.context(format_args!(
                "startContainer hook {}",
                hook.path().display()
            ))?;
        }
        Ok(())
    }

    fn run_one(
        &self,
        hook: &Hook,
        env: &[String],
        seccomp: Option<&SeccompFilter>,
    ) -> Result<(), String> {
        let path = hook.path().to_string_lossy().into_owned();
        let args = hook.args().clone().unwrap_or_else(|| vec![path.clone()]);
        let invocation = Invocation::of_path(&path, &args, env)?;

        // The state is far smaller than a pipe's buffer
        let mut state = oci::State::try_from(&self.state).map_err(|e| causes(&e))?;
        state.set_pid(Some(unistd::getpid().as_raw()));
        let state = serde_json::to_vec(&state).context("encode the state")?;
        let (input, mut writer) = io::pipe().context("pipe")?;
        writer.write_all(&state).context("write the state")?;
        drop(writer);

        luthier_env::forking::require_one_thread().context("fork")?;
        // SAFETY: this process has one thread. Those of earlier hooks ended with their hooks.
        match unsafe { unistd::fork() }.context("fork")? {
            ForkResult::Child => {
                let Err(e) = become_hook(hook, &invocation, input, seccomp);
                eprintln!("exec {path}: {e}");
                // SAFETY: _exit has no conditions.
                unsafe { libc::_exit(255) }
            }
            ForkResult::Parent { child } => match waitpid(child, None).context("wait")? {
                WaitStatus::Exited(_, 0) => Ok(()),
                WaitStatus::Exited(_, code) => Err(format!("exit code {code}")),
                other => Err(format!("it timed out or was killed: {other:?}")),
            },
        }
    }
}

fn become_hook(
    hook: &Hook,
    invocation: &Invocation,
    input: PipeReader,
    seccomp: Option<&SeccompFilter>,
) -> io::Result<Infallible> {
    unistd::dup2_stdin(input)?;
    // An alarm outlasts the exec, and its signal ends the hook
    if let Some(seconds @ 1..) = hook.timeout().and_then(|s| u32::try_from(s).ok()) {
        alarm::set(seconds);
    }
    invocation.execute(seccomp, None)
}

/// Runs the `poststop` hooks. A failure is logged, and does not keep the others from running.
pub(super) fn run_after_stop(context: &LaunchContext<'_>, hooks: Vec<Hook>) {
    let state = state(context, ContainerStatus::Stopped);
    for hook in hooks {
        let path = hook.path().clone();
        if let Err(e) = run_hooks(Some(&vec![hook]), Some(&state), None, None, None) {
            eprintln!("poststop hook {}: {}", path.display(), causes(&e));
        }
    }
}

fn state(context: &LaunchContext<'_>, status: ContainerStatus) -> State {
    State::new(context.id, status, None, context.dir.to_owned())
}
