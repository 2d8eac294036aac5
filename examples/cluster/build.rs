//! Most of an idle node's memory is its program, so a release is linked as small as this machine's linker and loader allow.

use std::{env, fs, path::Path, process::Command};

/// Folds identical functions (lld, gold, mold); packs relocations, all of which are read at the start (glibc 2.36).
const FLAGS: [&str; 2] = ["-Wl,--icf=all", "-Wl,-z,pack-relative-relocs"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if var("PROFILE") == "release" && var("HOST") == var("TARGET") {
        for flag in FLAGS.into_iter().filter(|flag| works(flag)) {
            println!("cargo::rustc-link-arg-bins={flag}");
        }
    }
}

/// Whether an empty program can be linked with `flag`, and runs.
fn works(flag: &str) -> bool {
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

fn var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}
