//! Developer commands: `cargo xtask test`, benchmarks, simulations and code generation.

mod api;
mod background;
mod bench;
mod changes;
#[cfg(test)]
mod ci_tests;
mod conformance;
mod contract;
#[cfg(test)]
mod cycles;
mod differential;
mod differential_controllers;
mod differential_pods;
mod dist;
#[cfg(test)]
mod docs_tests;
#[cfg(test)]
mod doors_tests;
mod features;
mod fuzz;
mod golden;
mod kinds;
#[cfg(test)]
mod layers_tests;
mod lowest_versions;
mod manual;
#[cfg(test)]
mod manual_doors_tests;
#[cfg(test)]
mod manual_tests;
mod outside;
mod platforms;
mod process;
mod readmes;
mod release_checks;
#[cfg(test)]
mod rule_copies_tests;
mod scripts;
mod semver;
mod simulate;
mod soak;
mod test;
#[cfg(test)]
mod test_repository;
mod tools;
mod vm;

use std::process::ExitCode;

/// A subcommand: its name, one-line description and entry point.
struct Command(&'static str, &'static str, fn(&[String]) -> Outcome);
type Outcome = Result<(), String>;

const COMMANDS: &[Command] = &[
    Command(
        "test",
        "check format, lints, tests and replays; --quick [COMMIT]: only what a change affects; --full [--list | PART..]: the checks of a release",
        test::run,
    ),
    Command(
        "test-vm",
        "test the node under systemd and cgroup v2, in qemu: test-vm [--luthier FILE]",
        vm::run,
    ),
    Command(
        "outside",
        "run the README's examples and the tutorials in new projects: outside [path | git | packages] [K8S_OPENAPI_FEATURE]; only the tutorials: outside doors [path | git | packages]; install the binary from git: outside install",
        outside::run,
    ),
    Command(
        "dist",
        "make a release's archive, Debian package and image: dist [--binary FILE] [--target TRIPLE]",
        dist::run,
    ),
    Command(
        "test-dist",
        "install those, and run a pod with each: test-dist [archive] [package] [image]",
        dist::check::run,
    ),
    Command(
        "deny",
        "check the dependencies' advisories, licences and sources with cargo-deny: deny [ARGS]",
        release_checks::deny,
    ),
    Command(
        "msrv",
        "check the workspace with the oldest supported Rust",
        release_checks::msrv,
    ),
    Command(
        "lowest-versions",
        "check the libraries and the binary with the lowest versions that the manifests allow",
        lowest_versions::run,
    ),
    Command(
        "platforms",
        "check the manual's table for macOS and Windows: platforms [TEXT], only the systems or packages that contain TEXT",
        platforms::run,
    ),
    Command(
        "api",
        "compare the public API with its files in api/; --write: record it there",
        api::run,
    ),
    Command(
        "semver",
        "compare the public API with the last release's: semver [COMMIT]",
        semver::run,
    ),
    Command(
        "readmes",
        "write each library crate's README from its manifest",
        readmes::run,
    ),
    Command(
        "manual",
        "run the manual's cargo commands at a small size: manual [TEXT], only those that contain TEXT",
        manual::run,
    ),
    Command(
        "golden",
        "replay recorded Kubernetes exchanges: golden apiserver, golden scheduler",
        golden::run,
    ),
    Command(
        "differential",
        "compare the API server with kube-apiserver: differential [--count N] [--seed N] [--kinds KIND,..]",
        differential::run,
    ),
    Command(
        "differential-controllers",
        "compare the controllers with Kubernetes' on generated histories: differential-controllers [--count N] [--seed N] [--luthier FILE]",
        differential_controllers::run,
    ),
    Command(
        "differential-pods",
        "compare a node with the kubelet on generated pods: differential-pods [--suite servers] [--count N] [--seed N]",
        differential_pods::run,
    ),
    Command(
        "bench",
        "run benchmarks in a release build: bench [NAME..] [--json FILE] [--luthier FILE]",
        bench::run,
    ),
    Command(
        "sweep",
        "run the store's simulator over many seeds: sweep FIRST..END [--threads N] [--log FILE], sweep SEED",
        simulate::store,
    ),
    Command(
        "simulate",
        "simulate a whole cluster under faults: simulate FIRST..END [--threads N], simulate SEED; or a sick fleet: simulate fleet [SEEDS]",
        simulate::cluster_or_fleet,
    ),
    Command(
        "soak",
        "run real servers and agents under lasting faults: soak [pool | cluster] [--minutes N] [--seed N]",
        soak::run,
    ),
    Command(
        "fuzz",
        "fuzz a request decoder with cargo-fuzz: fuzz TARGET [SECONDS] [--keep-corpus]",
        fuzz::run,
    ),
    Command(
        "contract",
        "run each trait's contract tests on every implementation: contract --table",
        contract::run,
    ),
    Command(
        "conformance",
        "run Kubernetes' conformance suite on two nodes: conformance --suite FILE --images DIR",
        conformance::run,
    ),
    Command(
        "kinds",
        "generate the API server's table of kinds from Kubernetes' published API",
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

/// Returns a command for the cargo that built this program.
fn cargo() -> std::process::Command {
    without_package_variables(env!("CARGO"))
}

/// Returns a command without the variables that cargo set for this program. Build scripts track
/// them, so builds from here and from the shell would otherwise invalidate each other.
fn without_package_variables(program: impl AsRef<std::ffi::OsStr>) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}
