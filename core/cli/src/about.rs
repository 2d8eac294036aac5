//! `luthier version` and `luthier completion`.

use crate::{Outcome, cli::Cli, output::print};
use clap::CommandFactory;
use clap_complete::Shell;
use std::env::consts::{ARCH, OS};

pub(crate) fn version() -> Outcome {
    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("LUTHIER_COMMIT").unwrap_or("unknown");
    print(&format!(
        "luthier {version}\ncommit: {commit}\nKubernetes API: v1.36\nplatform: {OS}/{ARCH}\n"
    ))
}

pub(crate) fn completion(shell: Shell) -> Outcome {
    // clap_complete panics if its writer fails, as a closed pipe does.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "luthier", &mut script);
    print(&String::from_utf8_lossy(&script))
}
