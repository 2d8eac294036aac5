//! Runs real servers and agents under a steady load, and makes one machine after another sick.
//!
//! `xtask/README.md` has the method and the flags.
#![expect(clippy::disallowed_methods, reason = "real processes use real time")]

mod clock;
mod cluster;
mod fault;
mod load;
mod machine;
mod options;
mod pool;
mod report;
mod run;
mod system;

use cluster::Cluster;
use luthier_lab::{Outcome, isolate};
use options::{Half, Options};
use pool::Pool;
use std::{
    env, io,
    process::{self, Command, ExitCode, Stdio},
    thread,
};

/// The variable that names its half to the first process in that half's namespaces.
const HALF_VARIABLE: &str = "LUTHIER_SOAK_HALF";

fn main() -> ExitCode {
    let args = Vec::from_iter(env::args().skip(1));
    let outcome = Options::parse(&args).and_then(|options| match env::var(HALF_VARIABLE) {
        Ok(half) => run_half(half.parse()?, &options),
        Err(_) => run_in_namespaces(&options.halves, &args),
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("soak: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the halves concurrently, each as the first process of a PID and a mount namespace. When
/// that process ends, the kernel kills all others there, and their mounts vanish with them.
fn run_in_namespaces(halves: &[Half], args: &[String]) -> Outcome {
    if !luthier_lab::is_root() {
        return Err("its namespaces and mounts need root".into());
    }

    let mut running = vec![];
    for half in halves {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--mount-proc", "--kill-child"]);
        command.arg(env::current_exe()?).args(args);
        command.env(HALF_VARIABLE, half.to_string());
        let child = command.stdin(Stdio::piped()).spawn();
        let mut child = child.map_err(|e| format!("cannot start unshare: {e}"))?;
        // `wait` would close the pipe, which ends the half.
        running.push((half, child.stdin.take(), child));
    }

    let mut failed = vec![];
    for (half, _pipe, mut child) in running {
        if !child.wait()?.success() {
            failed.push(half.to_string());
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("failed: {}", failed.join(", ")).into())
}

fn run_half(half: Half, options: &Options) -> Outcome {
    // The input ends with the program outside, whichever signal has ended that.
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
    // In the caller's session, a stopped machine would get SIGHUP when the caller's shell exits.
    nix::unistd::setsid()?;
    isolate()?;
    machine::mount_root()?;

    match half {
        Half::Pool => run::run(&Pool::new(&options.job_pool)?, half, options),
        Half::Cluster => run::run(&Cluster::new(&options.luthier)?, half, options),
    }
}
