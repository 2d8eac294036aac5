//! `cargo xtask dist`: the files of a release. They are an archive, a Debian package and a
//! container image, all with the same stripped binary, and their checksums.
//!
//! The binary links glibc dynamically. A static glibc would still load the machine's NSS modules
//! for `getaddrinfo` and `getpwuid`, which works only if those are of the same glibc version.

pub(crate) mod check;
mod compression;
mod debian;
mod image;
mod licenses;
mod tree;

use crate::{
    Outcome,
    process::{capture, root, succeed},
};
use std::{
    collections::BTreeSet,
    fs,
    path::{self, Path, PathBuf},
    process::Command,
};
use tree::Tree;

const USAGE: &str = "usage: cargo xtask dist [--binary FILE] [--target TRIPLE]";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Not `target/dist`, which is cargo's directory for the profile of that name.
const OUTPUT: &str = "target/artifacts";
/// With full RELRO, rustc calls other crates' functions through a table. Direct calls need none,
/// and compress better. The linker flag restores the protection.
const RUSTFLAGS: &str = "-Crelro-level=partial -Clink-arg=-Wl,-z,now";
/// Each shell, and the path below `/usr/share` from which it loads a package's completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/luthier"),
    ("fish", "fish/vendor_completions.d/luthier.fish"),
    ("zsh", "zsh/vendor-completions/_luthier"),
];

/// A platform for which a release can be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Target {
    /// The processor's name for rustc, GCC and qemu.
    cpu: &'static str,
    /// Its name for Debian and in an image.
    architecture: &'static str,
}

const TARGETS: [Target; 2] = [
    Target {
        cpu: "x86_64",
        architecture: "amd64",
    },
    Target {
        cpu: "aarch64",
        architecture: "arm64",
    },
];

/// The contents that the three formats share.
struct Release {
    target: Target,
    binary: Vec<u8>,
    /// The binary's section headers, as readelf prints them.
    sections: String,
    /// The oldest glibc with which the binary starts, such as `2.36`.
    glibc: String,
    /// The licences and notices, by file name.
    documents: Vec<(&'static str, String)>,
    /// The scripts for the shells of [`COMPLETIONS`], in that order.
    completions: Vec<String>,
    /// The time of every file in Unix seconds. It is the commit's, so that a second run gives the
    /// same bytes.
    time: String,
}

pub(crate) fn run(args: &[String]) -> Outcome {
    let (binary, target) = parse(args)?;
    let binary = binary.map_or_else(|| build(target), Ok)?;

    let scratch = Tree::create(root().join("target/artifacts.new"))?;
    let release = Release::collect(&binary, target, scratch.path())?;
    let output = root().join(OUTPUT);
    let of_other_targets = make_room(&output, target)?;

    let mut files = vec![
        archive(&release, scratch.path(), &output)?,
        debian::package(&release, scratch.path(), &output)?,
    ];
    if target.is_native() {
        files.push(image::archive(&release, scratch.path(), &output)?);
    } else {
        println!("no image is made: it takes its other programs from this machine");
    }

    let all = BTreeSet::from_iter(files.iter().chain(&of_other_targets));
    let sums = capture(Command::new("sha256sum").args(all).current_dir(&output))?;
    fs::write(output.join("SHA256SUMS"), sums).map_err(|e| format!("SHA256SUMS: {e}"))?;

    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    println!(
        "the binary has {:.1} MB, and needs glibc {}",
        megabytes(release.binary.len() as u64),
        release.glibc
    );
    for file in files {
        let metadata = fs::metadata(output.join(&file)).map_err(|e| format!("{file}: {e}"))?;
        println!("{OUTPUT}/{file}: {:.1} MB", megabytes(metadata.len()));
    }
    Ok(())
}

/// Empties `output` of all but this version's files for other targets, and returns their names.
fn make_room(output: &Path, target: Target) -> Result<Vec<String>, String> {
    fs::create_dir_all(output).map_err(|e| format!("{}: {e}", output.display()))?;

    let mut kept = Vec::new();
    for file in list(output)? {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if Target::of_file(&name).is_some_and(|owner| owner != target) {
            kept.push(name.into_owned());
        } else {
            luthier_fstree::remove(&file).map_err(|e| format!("{}: {e}", file.display()))?;
        }
    }
    Ok(kept)
}

fn parse(args: &[String]) -> Result<(Option<PathBuf>, Target), String> {
    let mut binary = None;
    let mut target = TARGETS.into_iter().find(|target| target.is_native());

    for pair in args.chunks(2) {
        match pair {
            [flag, file] if flag == "--binary" => {
                binary = Some(path::absolute(file).map_err(|e| format!("--binary: {e}"))?);
            }
            [flag, triple] if flag == "--target" => {
                target = TARGETS.into_iter().find(|known| known.triple() == *triple);
            }
            _ => return Err(USAGE.to_owned()),
        }
    }

    let known = TARGETS.map(Target::triple).join(" or ");
    Ok((binary, target.ok_or(format!("the target must be {known}"))?))
}

fn build(target: Target) -> Result<PathBuf, String> {
    let mut directory = root().join("target");
    let mut cargo = crate::cargo();
    cargo.args([
        "build",
        "--locked",
        "--profile=dist",
        "--package=luthier-cli",
    ]);
    cargo.arg("--target-dir").arg(&directory);
    cargo.env("RUSTFLAGS", RUSTFLAGS);

    if !target.is_native() {
        let triple = target.triple();
        let variable = triple.to_uppercase().replace('-', "_");
        cargo.env(
            format!("CARGO_TARGET_{variable}_LINKER"),
            target.tool("gcc"),
        );
        cargo.args(["--target", &triple]);
        directory.push(triple);
    }

    succeed(cargo.current_dir(root()))?;
    Ok(directory.join("dist/luthier"))
}

impl Target {
    /// Returns the target of the release file `name`, if that is one of this version.
    fn of_file(name: &str) -> Option<Self> {
        let prefixes = [format!("luthier-{VERSION}-"), format!("luthier_{VERSION}_")];
        let rest = prefixes
            .iter()
            .find_map(|prefix| name.strip_prefix(prefix))?;
        let mut targets = TARGETS.into_iter();
        targets.find(|target| rest.contains(target.architecture))
    }

    fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu)
    }

    fn is_native(self) -> bool {
        self.cpu == std::env::consts::ARCH
    }

    /// Returns the name of a program of GCC or binutils, as Debian's cross toolchains have it.
    fn tool(self, name: &str) -> String {
        if self.is_native() {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.cpu)
        }
    }

    /// Returns a command that runs a program of this target on this machine.
    fn command(self, program: &Path) -> Command {
        if self.is_native() {
            return Command::new(program);
        }
        let mut qemu = Command::new(format!("qemu-{}", self.cpu));
        qemu.args(["-L", &format!("/usr/{}-linux-gnu", self.cpu)]);
        qemu.arg(program);
        qemu
    }
}

impl Release {
    fn collect(binary: &Path, target: Target, scratch: &Path) -> Result<Self, String> {
        let stripped = scratch.join("luthier");
        let mut strip = Command::new(target.tool("strip"));
        capture(strip.arg(binary).arg("-o").arg(&stripped))?;

        // The files' names and the licences come from the checkout.
        let version = capture(target.command(&stripped).arg("--version"))?;
        if !version.split_whitespace().take(2).eq(["luthier", VERSION]) {
            let version = version.trim();
            return Err(format!("the binary is `{version}`, not luthier {VERSION}"));
        }

        let readelf = |subject: &str| {
            let mut readelf = Command::new(target.tool("readelf"));
            capture(readelf.args(["--wide", subject]).arg(&stripped))
        };
        let versions = readelf("--version-info")?;
        let completions = COMPLETIONS
            .iter()
            .map(|(shell, _)| capture(target.command(&stripped).args(["completion", shell])));
        let mut git = Command::new("git");
        let time = capture(git.args(["log", "-1", "--format=%ct"]).current_dir(root()))?;

        let mut documents = vec![("THIRD-PARTY-LICENSES", licenses::of_binary(target)?)];
        for name in ["LICENSE", "NOTICE"] {
            documents.push((name, read_text(&root().join(name))?));
        }
        Ok(Self {
            target,
            binary: read(&stripped)?,
            sections: readelf("--section-headers")?,
            glibc: required_glibc(&versions).ok_or("the binary does not link glibc")?,
            documents,
            completions: completions.collect::<Result<_, _>>()?,
            time: time.trim().to_owned(),
        })
    }

    fn add_documents(&self, tree: &Tree, directory: &str) -> Outcome {
        let mut documents = self.documents.iter();
        documents.try_for_each(|(name, text)| tree.add(format!("{directory}/{name}"), text))
    }
}

/// Returns the newest glibc version that the output of `readelf --version-info` names.
fn required_glibc(versions: &str) -> Option<String> {
    let minor = |word: &str| match word.strip_prefix("GLIBC_")? {
        // Packed relocations, which the binary's build script asks for.
        "ABI_DT_RELR" => Some(36),
        number => number.split('.').nth(1)?.parse::<u32>().ok(),
    };
    let newest = versions.split_whitespace().filter_map(minor).max()?;
    Some(format!("2.{newest}"))
}

/// Writes the archive into `output`, and returns its name.
fn archive(release: &Release, scratch: &Path, output: &Path) -> Result<String, String> {
    let folder = format!("luthier-{VERSION}-linux-{}", release.target.architecture);
    let tree = Tree::create(scratch.join("archive"))?;
    tree.add_program(format!("{folder}/luthier"), &release.binary)?;
    release.add_documents(&tree, &folder)?;
    for ((shell, _), script) in COMPLETIONS.iter().zip(&release.completions) {
        tree.add(format!("{folder}/completions/luthier.{shell}"), script)?;
    }

    let name = format!("{folder}.tar.xz");
    tree.pack(&output.join(&name), &release.time)?;
    Ok(name)
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    fs::read(file).map_err(|e| format!("{}: {e}", file.display()))
}

fn read_text(file: &Path) -> Result<String, String> {
    Ok(String::from_utf8_lossy(&read(file)?).into_owned())
}

/// Returns the paths of a directory's entries, sorted.
fn list(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let paths = fs::read_dir(directory).and_then(|all| all.map(|e| Ok(e?.path())).collect());
    let mut paths: Vec<_> = paths.map_err(|e| format!("{}: {e}", directory.display()))?;
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_glibc_is_the_newest_by_number_and_counts_packed_relocations() {
        let symbols = "Name: GLIBC_2.9 Name: GLIBC_2.34 Name: GLIBC_2.2.5 Name: GCC_4.2.0";
        assert_eq!(required_glibc(symbols).unwrap(), "2.34");

        let packed = format!("{symbols} Name: GLIBC_ABI_DT_RELR");
        assert_eq!(required_glibc(&packed).unwrap(), "2.36");
        assert_eq!(required_glibc("No version information found"), None);
    }

    #[test]
    fn only_this_versions_files_for_other_targets_are_kept() {
        let name = format!("luthier-artifacts-{}", std::process::id());
        let output = Tree::create(std::env::temp_dir().join(name)).unwrap();
        let of_amd64 = [
            format!("luthier-{VERSION}-image-amd64.tar.xz"),
            format!("luthier_{VERSION}_amd64.deb"),
        ];
        let own = format!("luthier-{VERSION}-linux-arm64.tar.xz");
        let stale = [own.as_str(), "luthier_0.0.0_amd64.deb", "SHA256SUMS"];
        for name in of_amd64.iter().map(String::as_str).chain(stale) {
            output.add(name, "").unwrap();
        }
        let [_, arm64] = TARGETS;

        assert_eq!(make_room(output.path(), arm64).unwrap(), of_amd64);

        let paths = of_amd64.map(|name| output.path().join(name));
        assert_eq!(list(output.path()).unwrap(), paths);
    }

    #[test]
    fn unknown_target_or_flag_without_a_value_is_rejected() {
        let parse = |line: &str| parse(&Vec::from_iter(line.split(' ').map(str::to_owned)));

        let arm = parse("--target aarch64-unknown-linux-gnu").unwrap();
        assert_eq!(arm.1.architecture, "arm64");
        let musl = parse("--target x86_64-unknown-linux-musl").unwrap_err();
        assert!(musl.contains("x86_64-unknown-linux-gnu"), "{musl}");
        assert_eq!(parse("--binary").unwrap_err(), USAGE);
    }
}
