//! The finished programs of the tutorials in `docs/start` and of the README.
//!
//! Each other file here is a whole `src/main.rs`, to be copied into a new project. They share this
//! executable so that the workspace links only one. Its argument names the program:
//!
//! ```text
//! cargo run -p luthier --example tutorials orchestrator
//! ```
#![allow(clippy::unwrap_used, reason = "the tutorials unwrap their locks")]

use std::process::{ExitCode, Termination};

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
    ("orchestrator", orchestrator::run),
    ("readme_controller", readme_controller::run),
    ("readme_embedding", readme_embedding::run),
];

fn main() -> ExitCode {
    // A pod's shim is started without the name of a program.
    luthier::cluster::run_if_asked();

    let wanted = std::env::args().nth(1).unwrap_or_default();
    let Some((_, run)) = PROGRAMS.iter().find(|(name, _)| *name == wanted) else {
        let names = PROGRAMS.map(|(name, _)| name);
        eprintln!("usage: tutorials {}", names.join("|"));
        return ExitCode::FAILURE;
    };
    run()
}
