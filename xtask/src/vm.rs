//! `cargo xtask test-vm`: the node on Debian's kernel with systemd and cgroup v2 alone, under qemu.
//!
//! The checks are in `vm/guest.sh`, which reports on the serial console. The guest has no network
//! device, and nothing is installed on this machine.

mod disk;
mod packages;

use crate::{
    Outcome,
    process::{root, succeed},
    tools,
};
use luthier_lab::{Outcome as Fallible, output};
use packages::Tree;
use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const USAGE: &str = "usage: cargo xtask test-vm [--luthier FILE] [oci] [nested] [containerd] [firewalld] [rootless] [wireguard] [mesh] [shutdown]";
/// The functions `test_*` of the guest's script. The last one powers the guest off.
const GROUPS: [&str; 8] = [
    "oci",
    "nested",
    "containerd",
    "firewalld",
    "rootless",
    "wireguard",
    "mesh",
    "shutdown",
];
const MAX_RUN_SECONDS: u32 = 3600;
/// The prefix of the guest's reports among the other output of its console.
const REPORT_PREFIX: &str = "test-vm: ";
/// The kernel has NVMe and ext4 built in, so it needs no initrd. With `norandmaps`, qemu need not
/// translate a program again for each of its processes.
const KERNEL_ARGUMENTS: &str = "root=/dev/nvme0n1 rw rootwait console=ttyS0 quiet panic=-1 \
    mitigations=off apparmor=0 no_timer_check cgroup_no_v1=all hugepages=8 norandmaps \
    init=/lib/systemd/systemd systemd.unit=test-vm.service";

pub(crate) fn run(args: &[String]) -> Outcome {
    let (mut luthier, mut chosen, mut args) = (None, Vec::new(), args.iter());
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--luthier" => luthier = Some(PathBuf::from(args.next().ok_or(USAGE)?)),
            group if GROUPS.contains(&group) => chosen.push(group),
            _ => return Err(format!("unknown argument {arg}\n{USAGE}")),
        }
    }
    if !cfg!(target_arch = "x86_64") || !tools::on_path("apt-get") {
        return Err("it needs Debian on x86-64, whose packages make up the guest".into());
    }
    let luthier = match luthier {
        Some(file) if file.is_file() => file,
        Some(file) => return Err(format!("--luthier {}: no such file", file.display())),
        None => {
            succeed(
                crate::cargo()
                    .args(["build", "--release", "--bin=luthier"])
                    .current_dir(root()),
            )?;
            root().join("target/release/luthier")
        }
    };
    let mut groups = GROUPS.to_vec();
    groups.retain(|group| chosen.is_empty() || chosen.contains(group));
    test(&luthier, &groups).map_err(|e| e.to_string())
}

fn test(luthier: &Path, groups: &[&str]) -> Fallible {
    let tools = tools::install();
    let dir = root().join("target/vm");
    fs::create_dir_all(&dir)?;
    let lock = File::open(&dir)?;
    lock.try_lock()
        .map_err(|_| format!("another run uses {}", dir.display()))?;
    let qemu = Tree::unpack(
        dir.join("qemu"),
        &packages::with_dependencies(&["qemu-system-x86"])?,
    )?;
    let mut programs = vec![(luthier.to_owned(), "luthier")];
    if groups.contains(&"wireguard") {
        programs.push((test_program("luthier-net-wireguard")?, "wireguard-tests"));
    }
    let kernel = disk::build(&dir, programs, &tools, groups)?;
    let log = dir.join("console.log");
    println!(
        "booting {}; its console is in {}",
        kernel.display(),
        log.display()
    );
    let reports = boot(&qemu, &dir, &kernel, File::create(&log)?);
    fs::remove_file(dir.join(disk::FILE))?;
    let reports = reports?;
    let count = |word| reports.iter().filter(|line| line.starts_with(word)).count();
    println!("{} passed, {} failed", count("ok "), count("FAILED "));
    if let Some(group) = groups
        .iter()
        .find(|group| !reports.contains(&format!("finished {group}")))
    {
        return Err(format!(
            "the checks of {group} did not finish: see {}",
            log.display()
        )
        .into());
    }
    match count("FAILED ") {
        0 => Ok(()),
        failed => Err(format!("{failed} checks failed: see {}", log.display()).into()),
    }
}

/// Builds the system tests of a package, and returns their program.
fn test_program(package: &str) -> Fallible<PathBuf> {
    let mut cargo = crate::cargo();
    cargo.args([
        "test",
        "--no-run",
        "--test",
        crate::test::SYSTEM_TARGET,
        "--package",
        package,
    ]);
    cargo.args(["--message-format", "json-render-diagnostics"]);
    let messages = output(cargo.current_dir(root()).stderr(Stdio::inherit()))?;

    let program = messages.lines().rev().find_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    });
    Ok(program.ok_or_else(|| format!("{package} has no system tests"))?)
}

/// Runs the guest until it powers off, and returns its reports.
fn boot(qemu: &Tree, dir: &Path, kernel: &Path, mut log: File) -> Fallible<Vec<String>> {
    let mut guest = Command::new("timeout")
        .args(["--foreground", &MAX_RUN_SECONDS.to_string()])
        .args(qemu.command_line("usr/bin/qemu-system-x86_64"))
        .env(
            "QEMU_MODULE_DIR",
            qemu.path("usr/lib/x86_64-linux-gnu/qemu"),
        )
        .args(["-L".into(), qemu.path("usr/share/qemu")])
        .args(["-L".into(), qemu.path("usr/share/seabios")])
        .args(["-accel", "tcg", "-cpu", "Westmere,+rdrand", "-m", "2048"])
        // The guest's clock counts instructions, so that a slow host causes no timeouts in it
        .args(["-icount", "shift=0"])
        .args([
            "-nodefaults",
            "-no-reboot",
            "-display",
            "none",
            "-serial",
            "stdio",
        ])
        .args([
            "-drive",
            &format!(
                "file={},format=raw,if=none,id=root,cache=unsafe",
                disk::FILE
            ),
        ])
        .args(["-device", "nvme,drive=root,serial=root"])
        .args(["-append", KERNEL_ARGUMENTS, "-kernel"])
        .arg(kernel)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let console = BufReader::new(guest.stdout.take().ok_or("qemu has no output")?);
    let mut reports = Vec::new();
    for line in console.split(b'\n') {
        let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
        writeln!(log, "{line}")?;
        if let Some((_, report)) = line.split_once(REPORT_PREFIX) {
            println!("{report}");
            reports.push(report.to_owned());
        }
    }
    match guest.wait()? {
        status if status.success() => Ok(reports),
        status => Err(format!("qemu failed, or ran for {MAX_RUN_SECONDS} s: {status}").into()),
    }
}
