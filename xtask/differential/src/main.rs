//! Sends generated requests to Luthier's API server and to kube-apiserver, and reports where their
//! responses differ. `README.md` describes the method.

mod aliases;
mod campaign;
mod case;
mod compare;
mod effects;
mod fixtures;
mod generate;
mod json;
mod known;
mod options;
mod report;
mod saved;
mod servers;
mod session;
mod shrink;
mod subject;
mod users;
mod webhook;

use clap::Parser;
use options::Options;
use std::process::ExitCode;

fn main() -> ExitCode {
    match campaign::run(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("differential: {error}");
            ExitCode::FAILURE
        }
    }
}
