//! What developers run: `cargo xtask test`, and the tools behind it.

mod bench;
mod changes;
mod conformance;
mod contract;
#[cfg(test)]
mod docs_tests;
mod features;
mod fuzz;
mod golden;
mod kinds;
mod simulate;
mod sweep;
mod test;
mod tools;

use std::process::ExitCode;

/// A command by its name, with what it does in a line.
struct Command(&'static str, &'static str, fn(&[String]) -> Outcome);
type Outcome = Result<(), String>;

const COMMANDS: &[Command] = &[
    Command(
        "test",
        "format, lints, tests, docs and replays; test --quick [COMMIT]: only the crates that changed",
        test::run,
    ),
    Command(
        "golden",
        "recorded exchanges with Kubernetes, replayed: golden apiserver, golden scheduler",
        golden::run,
    ),
    Command(
        "bench",
        "figures of this machine, in a release build: bench [NAME..] [--json FILE]",
        bench::run,
    ),
    Command(
        "sweep",
        "the store's simulator over many seeds: sweep FIRST..END [--threads N] [--log FILE], sweep SEED",
        sweep::run,
    ),
    Command(
        "simulate",
        "histories of a whole cluster under faults: simulate FIRST..END [--threads N], simulate SEED",
        simulate::run,
    ),
    Command(
        "fuzz",
        "a cargo-fuzz target of the request decoders: fuzz TARGET [SECONDS]",
        fuzz::run,
    ),
    Command(
        "contract",
        "which implementation keeps which clause of its trait's contract: contract --table",
        contract::run,
    ),
    Command(
        "conformance",
        "Kubernetes' conformance suite on two nodes: conformance --suite FILE --images DIR",
        conformance::run,
    ),
    Command(
        "kinds",
        "the API server's table of kinds, from Kubernetes' published API",
        kinds::run,
    ),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let found = args
        .first()
        .and_then(|name| COMMANDS.iter().find(|c| c.0 == name));
    let Some(Command(name, _, run)) = found else {
        eprintln!("usage: cargo xtask COMMAND\n");
        for Command(name, about, _) in COMMANDS {
            eprintln!("  {name:12} {about}");
        }
        return ExitCode::from(2);
    };
    match run(&args[1..]) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("\nxtask {name}: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Cargo, without the variables that it set for this program. Build scripts watch them, so with them a build here and one from the shell
/// would each undo the other.
fn cargo() -> std::process::Command {
    let mut command = std::process::Command::new(env!("CARGO"));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}
