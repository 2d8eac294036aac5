//! `cargo xtask fuzz`: runs a cargo-fuzz target from its corpus, and stores the minimized result.

use crate::{
    Outcome,
    process::{root, succeed},
};
use std::{fs, path::Path, process::Command};

const USAGE: &str =
    "usage: cargo xtask fuzz json|yaml|protobuf|patch|selector|spdy [SECONDS] [--keep-corpus]";
/// libFuzzer flags that limit an input to 4 KiB, and fail one that takes 10 s or 1 GiB.
const LIBFUZZER_LIMITS: [&str; 3] = ["-max_len=4096", "-timeout=10", "-rss_limit_mb=1024"];

pub(crate) fn run(args: &[String]) -> Outcome {
    let (args, keep_corpus) = match args {
        [args @ .., flag] if flag == "--keep-corpus" => (args, true),
        _ => (args, false),
    };
    let (target, seconds) = match args {
        [target] => (target, 600),
        [target, seconds] => (target, seconds.parse::<u32>().map_err(|_| USAGE)?),
        _ => return Err(USAGE.to_owned()),
    };
    let root = root();
    let archive = root.join(format!("xtask/fuzz/corpus/{target}.tar.gz"));
    if !archive.is_file() {
        return Err(USAGE.to_owned());
    }
    if luthier_lab::find_program("cargo-fuzz").is_none() {
        return Err("cargo-fuzz is not installed: run `cargo install cargo-fuzz`".to_owned());
    }
    let corpus = root.join("target/fuzz").join(target);
    fs::create_dir_all(&corpus).map_err(|e| format!("{}: {e}", corpus.display()))?;
    succeed(tar(&corpus).arg("-xzf").arg(&archive))?;

    // The decoders have no unsafe code, so no sanitizer is needed, and neither is nightly Rust.
    let cargo_fuzz = |verb: &str| {
        let mut command = crate::cargo();
        command.args([
            "fuzz",
            verb,
            "--fuzz-dir=xtask/fuzz",
            "--sanitizer=none",
            "--dev",
        ]);
        command
            .arg(target)
            .arg(&corpus)
            .arg("--")
            .args(LIBFUZZER_LIMITS);
        command.current_dir(&root);
        command
    };
    succeed(cargo_fuzz("run").arg(format!("-max_total_time={seconds}")))?;
    if keep_corpus {
        return Ok(());
    }
    succeed(cargo_fuzz("cmin").arg("-use_counters=0"))?;
    let reproducible = [
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
    ];
    succeed(
        tar(&corpus)
            .args(reproducible)
            .arg("-czf")
            .arg(&archive)
            .arg("."),
    )
}

fn tar(directory: &Path) -> Command {
    let mut command = Command::new("tar");
    command.arg("-C").arg(directory);
    command
}
