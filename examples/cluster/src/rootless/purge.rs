//! The part of `luthier down` that runs inside a node's namespaces.
//!
//! It is a process of its own. Its parent has threads, and must outlive the server, whose last act
//! is to kill everything in the namespaces.

use crate::{Context, Outcome, output::remark};
use luthier::{
    DataDir, ErrorKind, Worker,
    env::Env,
    rootless::{in_user_scope, is_machine_root},
};
use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

/// The first argument of that process. The second is the data directory.
const ARGUMENT: &str = "--purge-namespaces";

/// Removes the pods and the namespaces of the unlocked directory, if it has had any, and gives the
/// user all of its files. Blocks.
pub(crate) fn run(data_dir: &Path) -> Outcome {
    // `luthier image` leaves files of subordinate IDs without any namespaces.
    let traces = [
        DataDir::namespaces_record(data_dir),
        data_dir.join("containers"),
    ];
    if is_machine_root() || !traces.iter().any(|path| path.exists()) {
        return Ok(());
    }

    let program = env::current_exe().context("cannot find this program")?;
    // The pods' cgroups can be removed only from the part of the tree that is the user's.
    let mut command = in_user_scope(&program).unwrap_or_else(|| Command::new(&program));
    let output = command
        .arg(ARGUMENT)
        .arg(data_dir)
        .stdin(Stdio::null())
        .output();
    let output = output.context(program.display())?;

    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if !output.status.success() {
        let status = output.status;
        return Err(format!("cannot remove the node's namespaces ({status}): {message}").into());
    }
    if !message.is_empty() {
        remark(&message);
    }
    Ok(())
}

/// Does that work, if this process was started for it.
pub(crate) fn run_if_asked() -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    arguments.next().filter(|first| first == ARGUMENT)?;
    let data_dir = PathBuf::from(arguments.next()?);

    Some(match purge(&data_dir) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            remark(&why.to_string());
            ExitCode::FAILURE
        }
    })
}

fn purge(data_dir: &Path) -> Outcome {
    let data = DataDir::open(data_dir)?;
    match data.enter_namespaces() {
        // No holder runs then, and so no container.
        Err(error) if error.kind() == ErrorKind::Forbidden => {
            remark(&format!(
                "files of subordinate IDs may remain, because {error}"
            ));
            return Ok(());
        }
        entered => entered?,
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(Worker::purge(&Env::real(), &data))?;
    Ok(data.destroy_namespaces()?)
}
