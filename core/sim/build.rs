//! Compiles the library that a program preloads to run in virtual time, which the crate embeds.
//!
//! Stable cargo cannot give a crate the shared library of another one, so this calls rustc itself.

use std::{env, fs, io, path::Path, process::Command};

const SOURCES: [&str; 3] = ["preload", "src/ambient.rs", "src/interposition"];
/// The processors for which `preload/libc.rs` is written.
const PROCESSORS: [&str; 2] = ["x86_64", "aarch64"];
/// The user's flags that choose a linker or hide paths. Others, such as those for coverage or a
/// sanitizer, would need a runtime in the program that preloads the library.
const INHERITED_FLAGS: [&str; 4] = ["-Clinker", "-Clink-", "--sysroot", "--remap-path-prefix"];

fn main() -> io::Result<()> {
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
    }
    if var("CARGO_CFG_TARGET_OS") != "linux" || var("CARGO_CFG_TARGET_ENV") != "gnu" {
        return Ok(());
    }

    // Most users of the crate never need the library, and `cargo check` may lack a linker. So a
    // failure is kept for whoever starts a program.
    let library = Path::new(&var("OUT_DIR")).join("preload.so");
    let mut failure = String::new();
    if let Err(error) = compile(&library) {
        failure = error.to_string();
        for line in format!("no executable can run in virtual time: {failure}").lines() {
            println!("cargo::warning={line}");
        }
        fs::write(&library, "")?;
    }
    fs::write(library.with_extension("failure"), failure)
}

fn compile(library: &Path) -> io::Result<()> {
    let is_known = PROCESSORS.contains(&var("CARGO_CFG_TARGET_ARCH").as_str());
    if !is_known || var("CARGO_CFG_TARGET_POINTER_WIDTH") != "64" {
        return Err(io::Error::other(
            "the library exists only for x86-64 and AArch64",
        ));
    }

    let mut rustc = Command::new(var("RUSTC"));
    rustc.args([
        "preload/lib.rs",
        "--crate-name=luthier_preload",
        "--crate-type=cdylib",
    ]);
    rustc.args([
        "--edition=2024",
        "--cap-lints=allow",
        "--target",
        &var("TARGET"),
    ]);
    rustc.args([
        "-Ccodegen-units=1",
        "-Cdebug-assertions=off",
        "-Cstrip=symbols",
    ]);
    // `pthread_exit` unwinds through the library's frames.
    rustc.args(["-Cpanic=abort", "-Cforce-unwind-tables"]);
    if var("PROFILE") == "release" {
        rustc.arg("-Copt-level=1");
    }
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(inherited_flags());

    let output = rustc.arg("-o").arg(library).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(())
}

fn inherited_flags() -> Vec<String> {
    let all = var("CARGO_ENCODED_RUSTFLAGS");
    let mut words = all.split('\x1f');
    let mut flags = vec![];
    while let Some(word) = words.next() {
        flags.push(match word {
            "-C" => format!("-C{}", words.next().unwrap_or_default()),
            _ if INHERITED_FLAGS.contains(&word) => {
                format!("{word}={}", words.next().unwrap_or_default())
            }
            _ => word.to_owned(),
        });
    }
    flags.retain(|flag| INHERITED_FLAGS.iter().any(|start| flag.starts_with(start)));
    flags
}

fn var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}
