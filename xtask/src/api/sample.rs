//! A workspace of three small crates that has every kind of item, and its known listings.

use super::{
    files::{self, Listings},
    list,
    rustdoc::{self, Failure},
};
use crate::Outcome;
use std::{fs, io, path::Path};

/// One crate of the sample.
struct Member {
    name: &'static str,
    /// The manifest after the crate's section `[lib]` has named its source.
    manifest: &'static str,
    source: &'static str,
    listing: &'static str,
}

const MEMBERS: [Member; 3] = [
    Member {
        name: "facade",
        manifest: r#"
            [dependencies]
            macros = { path = "../macros" }
            part = { path = "../part", optional = true }
            [features]
            default = ["parts"]
            parts = ["dep:part"]"#,
        source: include_str!("sample/facade.rs"),
        listing: include_str!("sample/facade.txt"),
    },
    Member {
        name: "macros",
        manifest: "proc-macro = true",
        source: include_str!("sample/macros.rs"),
        listing: include_str!("sample/macros.txt"),
    },
    Member {
        name: "part",
        manifest: "",
        source: include_str!("sample/part.rs"),
        listing: include_str!("sample/part.txt"),
    },
];

/// Checks that this toolchain gives the known listings.
pub(super) fn probe() -> Outcome {
    match differences(str::to_owned)? {
        report if report.is_empty() => Ok(()),
        report => Err(format!("the listing of the sample differs:\n{report}")),
    }
}

/// Lists the sample with `edit` applied to each source. Returns the differences from the known
/// listings, or an empty string.
pub(super) fn differences(edit: impl Fn(&str) -> String) -> Result<String, String> {
    let mut listings = list_edited(edit)?;

    let mut report = String::new();
    for Member { name, listing, .. } in MEMBERS {
        let lines = listings.remove(name).unwrap_or_default();
        if !listing.lines().eq(&lines) {
            report += &files::difference(listing, &lines.join("\n"));
        }
    }
    Ok(report)
}

fn list_edited(edit: impl Fn(&str) -> String) -> Result<Listings, String> {
    let directory = tempfile::tempdir().map_err(|e| format!("a temporary directory: {e}"))?;
    let workspace = directory.path();
    write(workspace, edit).map_err(|e| format!("{}: {e}", workspace.display()))?;

    match rustdoc::document(rustdoc::cargo(), workspace, &workspace.join("target")) {
        Ok(libraries) => Ok(list(&libraries)),
        Err(Failure::Build(why) | Failure::Unsupported(why)) => Err(why),
    }
}

fn write(workspace: &Path, edit: impl Fn(&str) -> String) -> io::Result<()> {
    let names = MEMBERS.map(|member| member.name);
    let manifest = format!("[workspace]\nresolver = \"3\"\nmembers = {names:?}\n");
    fs::write(workspace.join("Cargo.toml"), manifest)?;

    for member in MEMBERS {
        let manifest = format!(
            "[package]\nname = {:?}\nversion = \"0.0.0\"\nedition = \"2024\"\n\
             [lints.rust]\nwarnings = \"allow\"\n[lib]\npath = \"lib.rs\"\n{}\n",
            member.name, member.manifest
        );
        let directory = workspace.join(member.name);
        fs::create_dir(&directory)?;
        fs::write(directory.join("Cargo.toml"), manifest)?;
        fs::write(directory.join("lib.rs"), edit(member.source))?;
    }
    Ok(())
}
