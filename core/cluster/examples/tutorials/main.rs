//! The finished programs of the tutorials in `docs/start` and of the README.
//!
//! Each other file here is a whole `src/main.rs`, to be copied into a new project. They share this
//! executable so that the workspace links only one. Its argument names the program:
//!
//! ```text
//! cargo run -p luthier --example tutorials orchestrator dev
//! ```
#![allow(clippy::unwrap_used, reason = "the tutorials unwrap their locks")]

use std::{
    env,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, ExitCode, Termination},
};

/// The name under which this executable is the orchestrator, which reads its own arguments.
const ORCHESTRATOR: &str = "farm";

/// Makes a module of a program, with a function `run` that calls its private `main`.
macro_rules! program {
    ($name:ident) => {
        mod $name {
            pub(super) fn run() -> super::ExitCode {
                super::Termination::report(main())
            }

            include!(concat!(stringify!($name), ".rs"));
        }
    };
}

program!(embedding);
program!(operator);
program!(orchestrator);
program!(readme_controller);
program!(readme_embedding);

const PROGRAMS: [(&str, fn() -> ExitCode); 5] = [
    ("embedding", embedding::run),
    ("operator", operator::run),
    ("orchestrator", restart_as_orchestrator),
    ("readme_controller", readme_controller::run),
    ("readme_embedding", readme_embedding::run),
];

fn main() -> ExitCode {
    // A pod's shim and a task's supervisor are started without the name of a program.
    luthier::cluster::run_if_asked();
    luthier::fleet::processes::run_if_asked();
    if Path::new(&env::args_os().next().unwrap_or_default()).ends_with(ORCHESTRATOR) {
        return orchestrator::run();
    }

    let wanted = env::args().nth(1).unwrap_or_default();
    let Some((_, run)) = PROGRAMS.iter().find(|(name, _)| *name == wanted) else {
        let names = PROGRAMS.map(|(name, _)| name);
        eprintln!("usage: tutorials {}", names.join("|"));
        return ExitCode::FAILURE;
    };
    run()
}

fn restart_as_orchestrator() -> ExitCode {
    let mut command = Command::new(env::current_exe().unwrap());
    let error = command
        .arg0(ORCHESTRATOR)
        .args(env::args_os().skip(2))
        .exec();
    eprintln!("cannot start the orchestrator: {error}");
    ExitCode::FAILURE
}
