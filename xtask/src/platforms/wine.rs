//! Runs tests as Windows programs under Wine.
//!
//! Microsoft's libraries are not free, so rust-lld links with the start-up code and the import
//! libraries of mingw-w64. Each crate's dev-dependencies include Linux-only ones, so a project of
//! its own compiles the sources of the tests.

use super::{table::WINDOWS_TARGET, toolchain::Toolchain};
use crate::{
    Outcome,
    process::{capture, root, succeed},
    tools,
};
use std::{fs, io, os::unix::fs::symlink, path::Path, process::Command};

const DEBIAN_PACKAGES: [&str; 3] = ["wine", "wine64", "mingw-w64-x86-64-dev"];
const MINGW_DIRECTORY: &str = "/usr/x86_64-w64-mingw32/lib";
/// In the project itself, where the linker runs, it would not find a default library.
const LIBRARY_DIRECTORY: &str = "lib";

/// The libraries that `std` links, each with mingw-w64's name for it.
const IMPORT_LIBRARIES: [(&str, &str); 6] = [
    ("dbghelp.lib", "libdbghelp.a"),
    ("kernel32.lib", "libkernel32.a"),
    ("msvcrt.lib", "libucrtbase.a"),
    ("ntdll.lib", "libntdll.a"),
    ("userenv.lib", "libuserenv.a"),
    ("ws2_32.lib", "libws2_32.a"),
];

/// The stack probe, under the names of both compilers.
const PROBE_EXPORTS: &str = "LIBRARY ntdll.dll\nEXPORTS\n__chkstk\n___chkstk_ms == __chkstk\n";

/// Symbols that mingw-w64 leaves to GNU's linker or lacks. The first is the start of the image, and
/// the others need only some address.
const SYMBOLS_AT_IMAGE_BASE: [&str; 3] = ["__image_base__", "_fltused", "??_7type_info@@6B@"];

/// The project's manifest, up to the requirements that it takes from the workspace's.
const MANIFEST: &str = r#"
[package]
name = "under-wine"
edition = "2024"

[profile.dev]
debug = false
incremental = false

[lib]
path = "../../core/env/src/lib.rs"

[[test]]
name = "store-contract"
path = "../../store/tests/contract/main.rs"

[dependencies]
luthier-env = { path = "../../core/env" }
luthier-store = { path = "../../store", features = ["journal", "testing"] }
async-trait.workspace = true
bytes.workspace = true
futures.workspace = true
getrandom.workspace = true
pin-project-lite.workspace = true
tempfile.workspace = true
tokio.workspace = true
tokio.features = ["rt-multi-thread", "test-util"]
tokio-util.workspace = true
tracing.workspace = true

[workspace.dependencies]
"#;

/// Runs the tests that [`MANIFEST`] has for `package`.
pub(super) fn test(toolchain: &Toolchain, package: &str) -> Outcome {
    let tests = match package {
        "luthier-env" => "--lib",
        "luthier-store" => "--test=store-contract",
        _ => return Err(format!("no test of {package} is set up for Wine")),
    };
    install()?;

    let project = root().join("target/wine");
    write_project(&project).map_err(|e| format!("{}: {e}", project.display()))?;
    let linker = toolchain.linker()?;
    link_missing_libraries(&linker, &project)?;

    let mut cargo = toolchain.cargo("test", WINDOWS_TARGET);
    cargo.arg(tests).current_dir(&project);
    cargo.env("CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_LINKER", linker);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", rustflags(&project).join("\x1f"));
    run_under_wine(&mut cargo)
}

fn install() -> Outcome {
    if tools::on_path("wine") && Path::new(MINGW_DIRECTORY).join("crt2.o").exists() {
        return Ok(());
    }
    let packages = DEBIAN_PACKAGES.join(", ");
    tools::apt(&DEBIAN_PACKAGES).map_err(|why| format!("cannot install {packages}: {why}"))
}

fn write_project(project: &Path) -> io::Result<()> {
    luthier_fstree::remove(project)?;
    fs::create_dir_all(project.join(LIBRARY_DIRECTORY))?;

    let workspace = fs::read_to_string(root().join("Cargo.toml"))?;
    fs::write(project.join("Cargo.toml"), manifest(&workspace))?;
    fs::copy(root().join("Cargo.lock"), project.join("Cargo.lock"))?;
    fs::write(project.join("probe.def"), PROBE_EXPORTS)?;
    for (name, original) in IMPORT_LIBRARIES {
        symlink(
            Path::new(MINGW_DIRECTORY).join(original),
            project.join(LIBRARY_DIRECTORY).join(name),
        )?;
    }
    Ok(())
}

fn manifest(workspace: &str) -> String {
    let is_inherited = |line: &&str| {
        let name = line.split(" = ").next().unwrap_or_default();
        MANIFEST.contains(&format!("\n{name}.workspace = true"))
    };
    let requirements = workspace.lines().filter(is_inherited);
    MANIFEST.to_owned() + &Vec::from_iter(requirements).join("\n")
}

/// Writes what mingw-w64 and Wine 8 lack into the project, where the tests run and so find a DLL.
fn link_missing_libraries(linker: &Path, project: &Path) -> Outcome {
    let link = |args: &[&str]| {
        let mut command = Command::new(linker);
        command.args(["-flavor", "link"]).args(args);
        capture(command.arg("/machine:x64").current_dir(project)).map(drop)
    };
    link(&["/lib", "/def:probe.def", "/out:probe.lib"])?;

    // The source of `std`'s random numbers. The linker demands some input file.
    link(&[
        "/dll",
        "/noentry",
        "/export:ProcessPrng=advapi32.SystemFunction036",
        "/out:bcryptprimitives.dll",
        "probe.lib",
    ])
}

fn rustflags(project: &Path) -> Vec<String> {
    let start_up = ["crt2.o", "libmingw32.a", "libmingwex.a"];
    let mut arguments = Vec::from(["-lldmingw", "/debug:none", "probe.lib"].map(str::to_owned));
    arguments.extend(start_up.map(|file| format!("{MINGW_DIRECTORY}/{file}")));
    arguments
        .extend(SYMBOLS_AT_IMAGE_BASE.map(|name| format!("/alternatename:{name}=__ImageBase")));

    vec![
        format!("-Lnative={}", project.join(LIBRARY_DIRECTORY).display()),
        format!("-Clink-args={}", arguments.join(" ")),
    ]
}

/// Runs `cargo test` with a new Wine prefix and no network, and leaves no process behind.
fn run_under_wine(cargo: &mut Command) -> Outcome {
    let prefix = tempfile::tempdir().map_err(|e| format!("a directory for Wine: {e}"))?;
    // Wine names its server's socket after the user, which must therefore stay the same.
    let runner = "unshare --map-current-user --net wine";
    cargo.env("CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUNNER", runner);
    cargo.env("WINEPREFIX", prefix.path());
    cargo.env("WINEDEBUG", "-all");
    // A new prefix would offer downloads, and add entries to the user's menus.
    cargo.env("WINEDLLOVERRIDES", "mscoree,mshtml,winemenubuilder.exe=");
    let outcome = succeed(cargo);

    // Stopping the prefix's server and waiting for it both fail if it has ended by itself.
    for flag in ["--kill", "--wait"] {
        let mut server = Command::new("wineserver");
        let _ = server.arg(flag).env("WINEPREFIX", prefix.path()).status();
    }
    outcome
}
