//! The Debian package. It starts no service, since only the user knows the machine's role.

use super::{COMPLETIONS, Release, VERSION, tree::Tree};
use crate::process::capture;
use std::{env, path::Path, process::Command};

/// Writes the package into `output`, and returns its name.
pub(super) fn package(release: &Release, scratch: &Path, output: &Path) -> Result<String, String> {
    let tree = Tree::create(scratch.join("debian"))?;
    tree.add_program("usr/bin/luthier", &release.binary)?;
    release.add_documents(&tree, "usr/share/doc/luthier")?;
    // Images that leave out packages' documentation keep only a file of this name.
    let texts = Vec::from_iter(release.documents.iter().map(|(_, text)| text.as_str()));
    tree.add("usr/share/doc/luthier/copyright", texts.join("\n"))?;
    for ((_, path), script) in COMPLETIONS.iter().zip(&release.completions) {
        tree.add(format!("usr/share/{path}"), script)?;
    }

    let metadata = Tree::create(scratch.join("control"))?;
    metadata.add("control", control(release))?;
    metadata.add_program("prerm", include_str!("prerm.sh"))?;
    metadata.add_program("postinst", include_str!("postinst.sh"))?;
    metadata.add_program("postrm", include_str!("postrm.sh"))?;

    // The members of deb(5), in their order. dpkg-deb would not pass options to xz.
    let members = Tree::create(scratch.join("members"))?;
    members.add("debian-binary", "2.0\n")?;
    metadata.pack(&members.path().join("control.tar.xz"), &release.time)?;
    tree.pack(&members.path().join("data.tar.xz"), &release.time)?;

    let name = format!("luthier_{VERSION}_{}.deb", release.target.architecture);
    let mut ar = Command::new("ar");
    ar.arg("rcD").arg(output.join(&name));
    ar.args(["debian-binary", "control.tar.xz", "data.tar.xz"]);
    capture(ar.current_dir(members.path()))?;
    Ok(name)
}

fn control(release: &Release) -> String {
    // The variables of Debian's own tools. dpkg needs the field, but no address in it.
    let mut maintainer = env::var("DEBFULLNAME").unwrap_or_else(|_| "Luthier".to_owned());
    if let Ok(address) = env::var("DEBEMAIL") {
        maintainer += &format!(" <{address}>");
    }

    let architecture = release.target.architecture;
    let glibc = &release.glibc;
    let kibibytes = release.binary.len() / 1024;
    format!(
        "Package: luthier
Version: {VERSION}
Architecture: {architecture}
Maintainer: {maintainer}
Installed-Size: {kibibytes}
Depends: ca-certificates, libc6 (>= {glibc}), libgcc-s1, nftables
Recommends: passt, uidmap
Section: admin
Priority: optional
Description: Kubernetes-compatible cluster in one binary
 Run `luthier up` for a cluster in the foreground, or `luthier install server`
 for a systemd service. Removing the package stops root's clusters and their
 pods, and keeps their data.
"
    )
}
