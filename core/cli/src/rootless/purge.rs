//! The part of `luthier down` that runs inside a node's namespaces.
//!
//! It is a process of its own. Its parent has threads, and must outlive the server, whose last act
//! is to kill everything in the namespaces.

use crate::{Context, Outcome, leftover_pods::end_pods, output::remark, own_parts::OwnParts};
use luthier_assembly::{DataDir, ErrorKind};
use luthier_env::Env;
use luthier_rootless::{in_user_scope, is_machine_root};
use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::Duration,
};

/// The first argument of that process. The data directory and the grace limit in seconds follow.
const ARGUMENT: &str = "--purge-namespaces";

/// Removes the pods and the namespaces of the unlocked directory, if it has had any, and gives the
/// user all of its files. Blocks.
pub(crate) fn run(data_dir: &Path, grace_limit: Duration) -> Outcome {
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
        .arg(grace_limit.as_secs().to_string())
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
pub(crate) fn run_if_asked(parts: &OwnParts) -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    arguments.next().filter(|first| first == ARGUMENT)?;
    let data_dir = PathBuf::from(arguments.next()?);
    let grace_limit = Duration::from_secs(arguments.next()?.to_str()?.parse().ok()?);

    // The parent shows the warnings about pods and volumes that did not end.
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();

    Some(match purge(&data_dir, grace_limit, parts) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            remark(&why.to_string());
            ExitCode::FAILURE
        }
    })
}

fn purge(data_dir: &Path, grace_limit: Duration, parts: &OwnParts) -> Outcome {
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
    runtime.block_on(end_pods(&Env::real(), &data, grace_limit, parts))?;
    // A thread may be stuck on a dead mount.
    runtime.shutdown_background();
    Ok(data.destroy_namespaces()?)
}
