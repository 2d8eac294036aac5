//! `cargo xtask golden`: replays recorded responses of kube-apiserver and decisions of
//! kube-scheduler.

mod standalone;

use crate::{Outcome, process::root};
use standalone::StandaloneServer;
use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const USAGE: &str = "cargo xtask golden apiserver [--server URL] [--token T | --client-cert FILE --client-key FILE] [--ca FILE]
    [--dir DIR] [--area|--feature AREA,..] [--name SCENARIO*] [--lenient] [--json FILE]
    [--program FILE: the server alone, built before] [--at-least N: only so many must pass]
cargo xtask golden scheduler [--dir DIR] [--feature NAME,..] [--json FILE] [--at-least N]";

/// Runs `cargo xtask golden`.
pub(crate) fn run(args: &[String]) -> Result<(), String> {
    match args.split_first() {
        Some((what, args)) if what == "apiserver" => apiserver(args),
        Some((what, args)) if what == "scheduler" => scheduler(args),
        _ => Err(format!("expected `apiserver` or `scheduler`\n{USAGE}")),
    }
}

/// Returns the directory of a component's recordings, used when `--dir` is not given.
pub(crate) fn recordings_dir(of: &str) -> PathBuf {
    let golden = std::env::var_os("LUTHIER_GOLDEN").map(PathBuf::from);
    let own = || root().join("xtask/recordings");
    golden.unwrap_or_else(own).join(of)
}

/// Runs `cargo xtask golden scheduler`. The replay is an example of the scheduler's crate, so that
/// xtask does not depend on that crate.
fn scheduler(args: &[String]) -> Result<(), String> {
    let mut command = crate::cargo();
    command.args(["run", "--quiet", "--package", "luthier-sched-kube"]);
    command.args(["--features", "golden", "--example", "golden", "--"]);
    if !args.iter().any(|a| a == "--dir") {
        command.arg("--dir").arg(recordings_dir("scheduler"));
    }
    crate::process::succeed(command.args(args))
}

/// Runs `cargo xtask golden apiserver`.
pub(crate) fn apiserver(args: &[String]) -> Outcome {
    let mut dir = recordings_dir("apiserver");
    let (mut program, mut at_least, mut flags) = (None, None, Vec::new());
    let mut args = args.iter().map(String::as_str);
    while let Some(arg) = args.next() {
        if arg == "--lenient" {
            flags.push(arg);
            continue;
        }
        let option = arg.split_once('=').or_else(|| Some((arg, args.next()?)));
        let (flag, value) = option.ok_or(format!("{arg} needs a value\n{USAGE}"))?;
        let each = |flag| value.split(',').flat_map(move |item| [flag, item]);
        match flag {
            "--dir" => dir = value.into(),
            "--program" => program = Some(Path::new(value)),
            "--at-least" => {
                at_least = Some(
                    value
                        .parse()
                        .map_err(|_| format!("{flag}: `{value}` is not a number"))?,
                );
            }
            "--area" | "--feature" => flags.extend(each("--area")),
            "--name" => flags.extend(each("--scenario")),
            "--json" | "--server" | "--token" | "--ca" | "--client-cert" | "--client-key" => {
                flags.extend([flag, value]);
            }
            _ => return Err(format!("unknown option {flag}\n{USAGE}")),
        }
    }

    let mut replay = Command::new("python3");
    // `-B` keeps compiled modules out of the source tree.
    replay
        .arg("-B")
        .arg(root().join("xtask/recordings/replay/main.py"));
    replay
        .args(&flags)
        .args((!flags.contains(&"--ca")).then_some("--insecure"));
    let server = (!flags.contains(&"--server"))
        .then(|| StandaloneServer::start(program))
        .transpose()?;
    if let Some(server) = &server {
        replay.args(["--server", &server.url, "--token", &server.token]);
    }
    let (passed, failed) = totals(replay.arg(&dir))?;
    println!("golden: {passed} passed, {failed} failed");
    match at_least.unwrap_or(passed + failed) {
        _ if passed + failed == 0 => Err(format!("no such scenario in {}", dir.display())),
        least if passed < least => Err(format!("{passed} scenarios passed; expected {least}")),
        _ => Ok(()),
    }
}

/// Runs the replay on this terminal, and returns the numbers of scenarios that passed and failed.
fn totals(replay: &mut Command) -> Result<(usize, usize), String> {
    let parse = |line: &str| {
        let (passed, failed) = line.strip_suffix(" failed")?.split_once(" passed, ")?;
        passed.parse().ok().zip(failed.parse().ok())
    };
    let child = replay.stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(|e| format!("python3: {e}"))?;
    let output = BufReader::new(child.stdout.take().expect("stdout should be piped"));
    let mut totals = None;
    for line in output.lines().map_while(Result::ok) {
        totals = parse(&line);
        if totals.is_none() {
            println!("{line}");
        }
    }
    let status = child.wait().map_err(|e| format!("python3: {e}"))?;
    totals.ok_or(format!("the replay ended without totals: {status}"))
}
