//! The last step of a container's start: finding its program and executing it.

use libcontainer::{
    oci_spec::runtime::Spec,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use luthier_runtime::shim::fresh_signals;
use nix::unistd::{AccessFlags, eaccess};
use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

/// Executes the program with default signal dispositions. Unlike libcontainer's executor, it
/// accepts a program that only its owner or group may execute.
#[derive(Clone)]
pub(super) struct Program;

impl Executor for Program {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let found = find(spec).map(drop);
        found.map_err(ExecutorValidationError::ArgValidationError)
    }

    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (path, args) = find(spec).map_err(ExecutorError::Other)?;
        let error = match fresh_signals() {
            Ok(()) => Command::new(&path).arg0(&args[0]).args(&args[1..]).exec(),
            Err(e) => e,
        };
        // The start has already been reported, so the container's log is the place for this
        eprintln!("exec {}: {error}", path.display());
        Err(ExecutorError::Execution(error.into()))
    }
}

/// Returns the program's path and its arguments, the first of which is its name.
fn find(spec: &Spec) -> Result<(PathBuf, &[String]), String> {
    let process = spec.process().as_ref().ok_or("its spec has no process")?;
    let args = process.args().as_deref().unwrap_or_default();
    let name = args.first();
    let name = name.ok_or("neither the container nor its image has a command")?;
    let check = |path: &Path| match path.is_dir() {
        true => Err(nix::Error::EISDIR),
        false => eaccess(path, AccessFlags::X_OK),
    };
    if name.contains('/') {
        check(Path::new(name)).map_err(|e| format!("executable {name}: {}", e.desc()))?;
        return Ok((name.into(), args));
    }
    let mut env = process.env().iter().flatten();
    let search = env
        .find_map(|v| v.strip_prefix("PATH="))
        .unwrap_or_default();
    let mut paths = search
        .split(':')
        .map(|dir| Path::new(".").join(dir).join(name));
    let path = paths.find(|path| check(path).is_ok());
    let path = path.ok_or_else(|| format!("executable {name} not found in $PATH"))?;
    Ok((path, args))
}
