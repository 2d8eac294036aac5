//! The guest's root file system.

use super::packages::{Tree, with_dependencies};
use crate::process::root;
use luthier_lab::{Image, Outcome, find_program, output};
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

pub(super) const FILE: &str = "disk.img";

const PACKAGES: [&str; 13] = [
    "busybox-static",
    "dbus",
    "firewalld",
    "iproute2",
    "kmod",
    "libpam-systemd",
    "netbase",
    "nftables",
    "systemd",
    "uidmap",
    "usr-is-merged",
    "util-linux",
    "wireguard-go",
];
const TOOLS: [&str; 5] = [
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "kubectl",
    "runc",
];
/// The files that the packages' installation scripts would write.
const FILES: [(&str, &str); 10] = [
    (
        "etc/passwd",
        "root:x:0:0::/root:/bin/sh\nmessagebus:x:100:100::/:/bin/false\ndev:x:1000:1000::/home/dev:/bin/sh\n",
    ),
    ("etc/group", "root:x:0:\nmessagebus:x:100:\ndev:x:1000:\n"),
    ("etc/subuid", "dev:100000:65536\n"),
    ("etc/subgid", "dev:100000:65536\n"),
    (
        "etc/pam.d/systemd-user",
        "account required pam_permit.so\nsession required pam_permit.so\nsession optional pam_systemd.so\n",
    ),
    // PAM reads it for every service, and the packaged one includes files that do not exist.
    ("etc/pam.d/other", "account required pam_deny.so\n"),
    ("etc/hostname", "vm\n"),
    ("etc/hosts", "127.0.0.1 localhost vm\n"),
    ("etc/machine-id", "0123456789abcdef0123456789abcdef\n"),
    ("etc/os-release", "ID=debian\n"),
];

/// Writes [`FILE`] in `dir`, for a boot that runs the checks of `groups` and has `programs`, each
/// under its name. Returns the kernel's path.
pub(super) fn build(
    dir: &Path,
    mut programs: Vec<(PathBuf, &'static str)>,
    tools: &Path,
    groups: &[&str],
) -> Outcome<PathBuf> {
    let with_kernel = with_dependencies(&["linux-image-cloud-amd64"])?;
    let mut versions = with_kernel
        .iter()
        .filter_map(|name| name.strip_prefix("linux-image-"));
    let version = versions
        .find(|version| *version != "cloud-amd64")
        .ok_or("apt offers no kernel")?;
    let mut packages = with_dependencies(&PACKAGES)?;
    // Root needs no polkit, which cannot start without the user that its installation creates.
    packages.retain(|name| name != "polkitd");
    packages.push(format!("linux-image-{version}"));
    let guest = Tree::unpack(dir.join("guest"), &packages)?;
    configure(&guest, version)?;

    programs.extend(TOOLS.map(|name| (tools.join(name), name)));
    for (from, name) in &programs {
        fs::copy(from, guest.path("usr/bin").join(name))
            .map_err(|e| format!("{}: {e}", from.display()))?;
    }
    for name in ["guest.sh", "pods.yaml", "web.yaml"] {
        fs::copy(
            root().join("xtask/src/vm").join(name),
            guest.path("test").join(name),
        )?;
    }
    let image = Image::busybox()?.with_command(&["sleep", "100000"]);
    fs::write(
        guest.path("test/busybox.tar"),
        image.archive("lab.test/busybox:1")?,
    )?;
    let unit = format!(
        "[Unit]\nWants=dbus.service systemd-logind.service\nFailureAction=poweroff-immediate\n\
         [Service]\nExecStart=/bin/sh /test/guest.sh {}\nStandardOutput=file:/dev/console\n",
        groups.join(" ")
    );
    fs::write(guest.path("etc/systemd/system/test-vm.service"), unit)?;

    let mut mkfs =
        Command::new(find_program("mkfs.ext4").ok_or("mkfs.ext4 is missing: install e2fsprogs")?);
    mkfs.args(["-qF", "-O", "^has_journal,^metadata_csum", "-d"])
        .arg(guest.path(""));
    output(mkfs.arg(dir.join(FILE)).arg("8G"))?;
    Ok(guest.path(&format!("boot/vmlinuz-{version}")))
}

/// Makes the unpacked packages bootable. Idempotent.
fn configure(guest: &Tree, kernel_version: &str) -> Outcome {
    for name in [
        "dev",
        "etc/pam.d",
        "etc/systemd/system",
        "proc",
        "root",
        "run",
        "sys",
        "test",
        "tmp",
        "var/log",
    ] {
        fs::create_dir_all(guest.path(name))?;
    }
    for (path, text) in FILES {
        fs::write(guest.path(path), text)?;
    }
    for applet in output(Command::new(guest.path("bin/busybox")).arg("--list"))?.lines() {
        let link = guest.path("bin").join(applet);
        if link.symlink_metadata().is_err() {
            symlink("busybox", link)?;
        }
    }
    let [loader, rest @ ..] = guest.command_line("bin/kmod");
    let mut depmod = Command::new(loader);
    depmod.args(["--argv0", "depmod"]).args(rest);
    output(depmod.arg("-b").arg(guest.path("")).arg(kernel_version)).map(drop)
}
