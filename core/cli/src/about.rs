//! `luthier version` and `luthier completion`.

use crate::{Outcome, cli::Root, output::print, own_parts::OwnParts};
use clap::CommandFactory;
use clap_complete::Shell;
use std::env::consts::{ARCH, OS};

pub(crate) fn version(commit: Option<&str>) -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let commit = commit.unwrap_or("unknown");
    print(&format!(
        "luthier {version}\ncommit: {commit}\nKubernetes API: v1.36\nplatform: {OS}/{ARCH}\n"
    ))
}

pub(crate) fn completion(shell: Shell, parts: &OwnParts) -> Outcome {
    let name = parts.program_name().unwrap_or_else(|| "luthier".to_owned());

    // clap_complete panics if its writer fails, as a closed pipe does.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Root::command(), name, &mut script);
    print(&String::from_utf8_lossy(&script))
}
