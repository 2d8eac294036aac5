//! `cargo xtask test-dist`: installs the files of `cargo xtask dist` by the manual's commands, and
//! runs a pod with each. `check.sh` has the steps.

use super::{OUTPUT, Target, list, tree::Tree};
use crate::{
    Outcome,
    process::{capture, root, succeed},
    tools,
};
use luthier_lab::{
    Image, Network, Registry, Topology, dockerd::Dockerd, find_program, manual::block,
};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

const USAGE: &str = "usage: cargo xtask test-dist [archive] [package] [image]";
const FORMATS: [&str; 3] = ["archive", "package", "image"];
const MAX_DOWNLOAD_BYTES: u64 = 35_000_000;
/// The argument with which this command runs itself, in a mount namespace and with the tools.
const INSIDE: &str = "--inside";

pub(crate) fn run(args: &[String]) -> Outcome {
    let mut formats = Vec::from_iter(args.iter().map(String::as_str));
    if let [INSIDE, formats @ ..] = &formats[..] {
        return install_each(formats).map_err(|e| e.to_string());
    }
    if formats.iter().any(|format| !FORMATS.contains(format)) {
        return Err(USAGE.to_owned());
    }
    if formats.is_empty() {
        formats.extend(FORMATS);
    }

    let output = root().join(OUTPUT);
    let files = list(&output).map_err(|why| format!("{why}: run `cargo xtask dist` first"))?;
    let mut sums = Command::new("sha256sum");
    succeed(sums.args(["--check", "SHA256SUMS"]).current_dir(&output))?;

    bootstrap_debian()?;
    let tools = tools::install();

    let mut inside = Command::new("unshare");
    inside.arg("--mount");
    inside.arg(env::current_exe().map_err(|e| e.to_string())?);
    inside.args(["test-dist", INSIDE]).args(formats);
    succeed(inside.env("LUTHIER_TOOLS", tools))?;
    check_sizes(&files)
}

fn check_sizes(files: &[PathBuf]) -> Outcome {
    let mut too_large = vec![];
    for file in files {
        let bytes = fs::metadata(file).map_err(|e| e.to_string())?.len();
        if bytes >= MAX_DOWNLOAD_BYTES {
            too_large.push(format!("{} has {bytes}", file.display()));
        }
    }
    if too_large.is_empty() {
        return Ok(());
    }
    let too_large = too_large.join(", ");
    Err(format!(
        "a download must be below {MAX_DOWNLOAD_BYTES} bytes: {too_large}"
    ))
}

fn debian_root() -> PathBuf {
    root().join("target/test-dist/debian")
}

/// Installs Debian 12 with the packages that the manual asks for. Later runs reuse it, because the
/// checks write only to an overlay.
fn bootstrap_debian() -> Outcome {
    let directory = debian_root();
    // debootstrap removes its own folder last.
    if directory.join("etc/debian_version").exists() && !directory.join("debootstrap").exists() {
        return Ok(());
    }
    if !tools::on_path("debootstrap") {
        tools::apt(&["debootstrap"])?;
    }

    println!("installing Debian into {}", directory.display());
    luthier_fstree::remove(&directory).map_err(|e| format!("{}: {e}", directory.display()))?;
    let mut debootstrap = Command::new("unshare");
    debootstrap.args(["--mount", "debootstrap", "--variant=minbase"]);
    debootstrap.args(["--include=ca-certificates,nftables,xz-utils", "bookworm"]);
    capture(debootstrap.arg(directory)).map(drop)
}

/// Runs the script for each format, on a host of its own that reaches only a registry.
fn install_each(formats: &[&str]) -> luthier_lab::Outcome {
    // Not below the checkout, because the paths of Docker's sockets must be short.
    let work = env::temp_dir().join(format!("luthier-dist-{}", std::process::id()));
    let work = Tree::create(work)?;
    let network = Network::enter_with(formats.len(), Topology::Link)?;
    let address = (network.switch(), 5000).into();
    let registry = Registry::start(&work.path().join("registry"), address)?;
    registry.push(&Image::busybox()?.archive("lab.test/busybox:1")?)?;

    let kubectl = find_program("kubectl").ok_or("kubectl is not installed")?;
    work.add_program("check/bin/kubectl", fs::read(kubectl)?)?;
    work.add("check/check.sh", include_str!("check.sh"))?;
    work.add("check/registries.yaml", registry.mirror_config())?;
    work.add("check/archive.sh", block("install-archive").text)?;
    work.add("check/package.sh", block("install-package").text)?;
    work.add("check/image.sh", block("install-image").text)?;
    for file in list(&root().join(OUTPUT))? {
        let name = file.file_name().unwrap_or_default();
        // The manual's patterns must match one file each.
        if Target::of_file(&name.to_string_lossy()).is_some_and(|target| !target.is_native()) {
            continue;
        }
        work.add(Path::new("check/files").join(name), fs::read(&file)?)?;
    }
    let script = work.path().join("check/check.sh");

    for (host, &format) in formats.iter().enumerate() {
        println!("\n== {format}");
        let directory = work.path().join(format);
        let mut command = network.command(host);
        if format != "image" {
            // The end of the PID namespace ends all that a failed check has left running.
            command.args([
                "unshare",
                "--mount",
                "--uts",
                "--pid",
                "--kill-child",
                "bash",
            ]);
            command.arg(&script).args(["in_debian", format]);
            succeed(command.arg(debian_root()).arg(directory))?;
            continue;
        }

        let dockerd = Dockerd::start_with_bridge(&directory, network.path(host), address)?;
        let client = find_program("docker").ok_or("docker is not installed")?;
        command.arg("bash").arg(&script).arg("image").arg(client);
        command.env("DOCKER_CONFIG", directory.join("client"));
        succeed(command.env("DOCKER_HOST", dockerd.endpoint()))?;
    }
    Ok(())
}
