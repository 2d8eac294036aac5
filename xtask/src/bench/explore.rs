//! `cargo xtask bench explore`: the runs per CPU-second of `luthier explore`, beside those of the
//! library in a test's debug build. Both search one program with the same steps.

use super::{release_build, split_binary};
use crate::{
    Outcome,
    process::{capture, root, succeed},
};
use serde_json::Value;
use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

const PACKAGE: &str = "luthier-example-controller";
const FOLDER: &str = "examples/custom-controller";
const TEST_BINARY: &str = "in_process";
const TEST: &str = "explore::search_of_the_built_program_finds_nothing";
/// The unit of the times in `/proc` (proc_pid_stat(5)).
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn run(args: &[String]) -> Outcome {
    let (luthier, others) = split_binary(args)?;
    let [test, operator] = match Vec::from_iter(others.iter().map(String::as_str))[..] {
        [] => build_test()?,
        ["--library", test, operator] => [existing(test)?, existing(operator)?],
        _ => return Err("expected only --luthier FILE and --library TEST OPERATOR".to_owned()),
    };
    if luthier.is_none() {
        succeed(&mut release_build())?;
    }
    let luthier = luthier.unwrap_or_else(|| root().join("target/release/luthier"));

    let mut library = Command::new(test);
    library.args(["--exact", TEST, "--nocapture"]);
    library.env(luthier_lab::FULL_RUN_VARIABLE, "1");
    let library_rate = measure("the library, debug build", &mut library)?;

    let mut command = Command::new(luthier);
    command.args(["explore", "scenario", "--"]).arg(operator);
    let command_rate = measure("luthier explore", &mut command)?;

    println!("ratio: {:.1}", command_rate / library_rate);
    Ok(())
}

/// Builds the test and its operator with the workspace's profile, and returns their paths.
fn build_test() -> Result<[PathBuf; 2], String> {
    let mut build = crate::cargo();
    build.args(["test", "--no-run", "--package", PACKAGE]);
    build.args(["--test", TEST_BINARY]);
    build.arg("--message-format=json-render-diagnostics");
    let artifacts = capture(build.current_dir(root()).stderr(Stdio::inherit()))?;
    Ok([
        executable(&artifacts, TEST_BINARY)?,
        executable(&artifacts, PACKAGE)?,
    ])
}

fn existing(file: &str) -> Result<PathBuf, String> {
    fs::canonicalize(file).map_err(|e| format!("{file}: {e}"))
}

/// Returns the program of a target, from cargo's messages.
fn executable(artifacts: &str, target: &str) -> Result<PathBuf, String> {
    let messages = artifacts.lines().flat_map(serde_json::from_str::<Value>);
    messages
        .filter(|message| message["target"]["name"] == target)
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .ok_or_else(|| format!("cargo has not built {target}"))
}

/// Runs a search, prints its figures, and returns its disturbed runs per CPU-second.
fn measure(name: &str, search: &mut Command) -> Result<f64, String> {
    let before = cpu_seconds_of_children()?;
    let report = capture(search.current_dir(root().join(FOLDER)))?;
    let seconds = cpu_seconds_of_children()? - before;

    let (_, rest) = report.rsplit_once("disturbed runs: ").unwrap_or_default();
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    let runs: f64 = digits
        .parse()
        .map_err(|_| format!("{name} reported no runs:\n{report}"))?;
    let rate = runs / seconds;
    println!("{name}: {runs} runs in {seconds:.1} CPU-seconds, {rate:.2} a CPU-second");
    Ok(rate)
}

/// Returns the user and system time of all descendants that were waited for.
fn cpu_seconds_of_children() -> Result<f64, String> {
    let stat =
        fs::read_to_string("/proc/self/stat").map_err(|e| format!("/proc/self/stat: {e}"))?;
    // `cutime` and `cstime` are fields 16 and 17, and the name in parentheses is field 2.
    let (_, fields) = stat.rsplit_once(") ").unwrap_or_default();
    let ticks = fields.split(' ').skip(13).take(2).map(str::parse::<f64>);
    let ticks: Result<f64, _> = ticks.sum();
    Ok(ticks.map_err(|e| format!("/proc/self/stat: {e}"))? / TICKS_PER_SECOND)
}
