//! Gives release builds their commit, and the size-reducing linker flags that this machine's linker
//! and loader support. The binary accounts for most of an idle node's memory.

use std::{env, fs, path::Path, process::Command};

/// Identical code folding (lld, gold, mold), and packed relocations (glibc 2.36), which help
/// because the loader reads every relocation at startup.
const FLAGS: [&str; 2] = ["-Wl,--icf=all", "-Wl,-z,pack-relative-relocs"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // In other profiles, each commit would rebuild the binary and its tests.
    if var("PROFILE") == "release"
        && let Some(commit) = git(&["rev-parse", "--short=12", "HEAD"])
    {
        println!("cargo::rustc-env=LUTHIER_COMMIT={commit}");
        let log = git(&["rev-parse", "--git-path", "logs/HEAD"]);
        if let Some(log) = log.filter(|log| Path::new(log).exists()) {
            println!("cargo::rerun-if-changed={log}");
        }
    }
    if var("PROFILE") == "release" && var("HOST") == var("TARGET") {
        for flag in FLAGS.into_iter().filter(|flag| is_supported(flag)) {
            println!("cargo::rustc-link-arg-bins={flag}");
        }
    }
}

/// Returns whether an empty program links with `flag` and runs.
fn is_supported(flag: &str) -> bool {
    let program = Path::new(&var("OUT_DIR")).join("probe");
    let source = program.with_extension("rs");
    let mut rustc = Command::new(var("RUSTC"));
    rustc
        .arg(&source)
        .arg("-o")
        .arg(&program)
        .arg(format!("-Clink-arg={flag}"));
    rustc.args(var("CARGO_ENCODED_RUSTFLAGS").split_terminator('\x1f'));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    let succeeds = |mut command: Command| command.output().is_ok_and(|o| o.status.success());
    fs::write(source, "fn main() {}").is_ok() && succeeds(rustc) && succeeds(Command::new(program))
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}

fn var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}
