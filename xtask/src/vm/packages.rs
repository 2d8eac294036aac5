//! Debian packages, unpacked into a directory. Installing qemu could replace others' packages.

use luthier_lab::{Outcome, output};
use std::{ffi::OsString, fs, path::PathBuf, process::Command};

/// A directory with the files of some packages.
pub(super) struct Tree(PathBuf);

impl Tree {
    /// Downloads and unpacks `packages` into `dir`, unless it has exactly these already.
    pub(super) fn unpack(dir: PathBuf, packages: &[String]) -> Outcome<Self> {
        let (list, downloads) = (dir.join("packages"), dir.join("downloads"));
        if fs::read_to_string(&list).is_ok_and(|known| known == packages.join("\n")) {
            return Ok(Self(dir));
        }
        println!(
            "unpacking {} packages into {}",
            packages.len(),
            dir.display()
        );
        if dir.exists() {
            luthier_fstree::remove(&dir)?;
        }
        fs::create_dir_all(&downloads)?;
        output(
            Command::new("apt-get")
                .arg("download")
                .args(packages)
                .current_dir(&downloads),
        )?;
        for package in fs::read_dir(&downloads)? {
            output(
                Command::new("dpkg-deb")
                    .arg("-x")
                    .arg(package?.path())
                    .arg(&dir),
            )?;
        }
        luthier_fstree::remove(downloads)?;
        // From Debian 13 on, packages have these directories only below /usr
        for name in ["bin", "sbin", "lib", "lib64"] {
            if !dir.join(name).exists() {
                std::os::unix::fs::symlink(format!("usr/{name}"), dir.join(name))?;
            }
        }
        fs::write(list, packages.join("\n"))?;
        Ok(Self(dir))
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.0.join(relative)
    }

    /// Returns the words that run one of its programs with its own loader and libraries.
    pub(super) fn command_line(&self, program: &str) -> [OsString; 4] {
        let libraries = format!(
            "{0}/lib/x86_64-linux-gnu:{0}/usr/lib/x86_64-linux-gnu",
            self.0.display()
        );
        let loader = self.path("lib/x86_64-linux-gnu/ld-linux-x86-64.so.2");
        [
            loader.into(),
            "--library-path".into(),
            libraries.into(),
            self.path(program).into(),
        ]
    }
}

/// Returns the packages that installing `wanted` on an empty machine would take.
pub(super) fn with_dependencies(wanted: &[&str]) -> Outcome<Vec<String>> {
    let mut apt = Command::new("apt-get");
    apt.args(["--simulate", "-o", "Dir::State::status=/dev/null"]);
    apt.args(["install", "--no-install-recommends"])
        .args(wanted);
    let plan = output(&mut apt).map_err(|e| format!("{e}try `apt-get update`"))?;
    let names = plan
        .lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    Ok(names.map(str::to_owned).collect())
}
