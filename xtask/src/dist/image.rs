//! The container image, as an archive for `docker load`. It is made without a daemon or a base
//! image, from files of this machine's Debian packages.

use super::{Release, VERSION, compression, list, read, read_text, tree::Tree};
use crate::{
    Outcome,
    process::{capture, sha256},
    tools,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

/// Debian packages, each with a file that it installs.
const PACKAGES: [(&str, &str); 5] = [
    ("busybox-static", BUSYBOX),
    ("ca-certificates", AUTHORITIES),
    ("netbase", PROTOCOLS),
    ("nftables", NFT),
    ("tini", TINI),
];
const BUSYBOX: &str = "/bin/busybox";
/// Not the machine's bundle, which may also have authorities of its administrator.
const AUTHORITIES: &str = "/usr/share/ca-certificates/mozilla";
/// nft looks up the names of protocols there.
const PROTOCOLS: &str = "/etc/protocols";
const NFT: &str = "/usr/sbin/nft";
/// Process 1. Shims detach from the node's process, so another must reap them.
const TINI: &str = "/usr/bin/tini";

const LUTHIER: &str = "/usr/local/bin/luthier";
const ENTRYPOINT: &str = "/usr/local/bin/entrypoint";
/// A volume, also because pods' overlay file systems cannot be stacked on the container's own.
const DATA: &str = "/var/lib/luthier";

/// Writes the image into `output`, and returns the file's name.
pub(super) fn archive(release: &Release, scratch: &Path, output: &Path) -> Result<String, String> {
    let layer = scratch.join("layer.tar");
    root_directory(release, scratch)?.pack(&layer, &release.time)?;

    let layout = Tree::create(scratch.join("layout"))?;
    let layer = add_blob(&layout, "layer.v1.tar", &read(&layer)?, scratch)?;
    let config = config(release, &layer).to_string();
    let config = add_blob(&layout, "config.v1+json", config.as_bytes(), scratch)?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": [layer],
    })
    .to_string();
    let manifest = add_blob(&layout, "manifest.v1+json", manifest.as_bytes(), scratch)?;

    let tags = [VERSION, "latest"];
    let manifests = tags.map(|tag| {
        let mut named = manifest.clone();
        named["annotations"] = json!({
            "io.containerd.image.name": format!("docker.io/library/luthier:{tag}"),
            "org.opencontainers.image.ref.name": tag,
        });
        named
    });
    let index = json!({ "schemaVersion": 2, "manifests": manifests });
    layout.add("index.json", index.to_string())?;
    layout.add("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#)?;

    // Docker reads this file in place of the index, unless it keeps its images in containerd.
    let for_docker = json!([{
        "Config": blob_path(&config),
        "Layers": [blob_path(&layer)],
        "RepoTags": tags.map(|tag| format!("luthier:{tag}")),
    }]);
    layout.add("manifest.json", for_docker.to_string())?;

    // A layer cannot be in xz, and is far larger in gzip, so the whole archive is compressed.
    let architecture = release.target.architecture;
    let name = format!("luthier-{VERSION}-image-{architecture}.tar.xz");
    let tar = scratch.join("image.tar");
    layout.pack(&tar, &release.time)?;
    compression::write(
        &output.join(&name),
        &read(&tar)?,
        &release.binary,
        &release.sections,
        scratch,
    )?;
    Ok(name)
}

fn config(release: &Release, layer: &Value) -> Value {
    json!({
        "architecture": release.target.architecture,
        "os": "linux",
        "config": {
            "Entrypoint": [TINI, "--", ENTRYPOINT],
            "Cmd": ["server"],
            "Env": [
                "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin",
                format!("LUTHIER_DATA_DIR={DATA}"),
            ],
            "ExposedPorts": { "6443/tcp": {} },
            "Volumes": { DATA: {} },
            "Labels": {
                "org.opencontainers.image.title": "Luthier",
                "org.opencontainers.image.version": VERSION,
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [layer["digest"]] },
    })
}

/// Stores `content` under its digest, and returns its descriptor.
fn add_blob(layout: &Tree, kind: &str, content: &[u8], scratch: &Path) -> Result<Value, String> {
    let copy = Tree::create(scratch.join("blob"))?;
    copy.add("content", content)?;
    let descriptor = json!({
        "mediaType": format!("application/vnd.oci.image.{kind}"),
        "digest": format!("sha256:{}", sha256(&copy.path().join("content"))?),
        "size": content.len(),
    });
    layout.add(blob_path(&descriptor), content)?;
    Ok(descriptor)
}

fn blob_path(descriptor: &Value) -> String {
    let digest = descriptor["digest"].as_str().unwrap_or_default();
    format!("blobs/{}", digest.replace(':', "/"))
}

fn root_directory(release: &Release, scratch: &Path) -> Result<Tree, String> {
    let missing = PACKAGES.iter().filter(|(_, at)| !Path::new(at).exists());
    let missing = Vec::from_iter(missing.map(|(package, _)| *package));
    if !missing.is_empty() {
        tools::apt(&missing).map_err(|why| format!("the image needs {missing:?}: {why}"))?;
    }

    let tree = Tree::create(scratch.join("root"))?;
    tree.add_program(LUTHIER, &release.binary)?;
    tree.add_program(ENTRYPOINT, include_str!("entrypoint.sh"))?;
    release.add_documents(&tree, "/usr/share/doc/luthier")?;

    let mut borrowed = BTreeSet::from([BUSYBOX, NFT, TINI].map(PathBuf::from));
    for program in borrowed.clone() {
        borrowed.extend(libraries(&program)?);
    }
    borrowed.extend(libraries(&tree.path().join(&LUTHIER[1..]))?);
    for file in &borrowed {
        tree.add_program(file, read(file)?)?;
    }
    let applets = capture(Command::new(BUSYBOX).arg("--list"))?;
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        tree.add_link(&format!("/bin/{applet}"), "busybox")?;
    }

    let authorities = list(Path::new(AUTHORITIES))?;
    let bundle = authorities.iter().map(|file| read_text(file));
    let bundle = bundle.collect::<Result<Vec<_>, _>>()?.join("\n");
    tree.add("/etc/ssl/certs/ca-certificates.crt", bundle)?;
    tree.add(PROTOCOLS, read(Path::new(PROTOCOLS))?)?;
    tree.add("/etc/nsswitch.conf", "hosts: files dns\n")?;
    tree.add("/etc/passwd", "root:x:0:0::/root:/bin/sh\n")?;
    tree.add("/etc/group", "root:x:0:\n")?;
    for directory in ["/root", "/run", "/var/log"] {
        tree.add_directory(directory, 0o755)?;
    }
    tree.add_directory(DATA, 0o700)?;
    tree.add_directory("/tmp", 0o1777)?;
    tree.add_link("/var/run", "../run")?;

    borrowed.extend([AUTHORITIES, PROTOCOLS].map(PathBuf::from));
    add_provenance(&tree, &borrowed)?;
    Ok(tree)
}

/// Returns the shared libraries of a program, and its loader.
fn libraries(program: &Path) -> Result<Vec<PathBuf>, String> {
    // Its status is not checked, because it fails for a static program.
    let listing = Command::new("ldd").arg(program).output();
    let listing = listing.map_err(|e| format!("ldd: {e}"))?.stdout;
    let listing = String::from_utf8_lossy(&listing);
    if listing.contains("not found") {
        return Err(format!("{} lacks libraries:\n{listing}", program.display()));
    }
    let paths = listing.split_whitespace().filter(|w| w.starts_with('/'));
    Ok(paths.map(PathBuf::from).collect())
}

/// Adds the licences of the packages that own `files`, and their entries in dpkg's database. Those
/// name the source package of each, and are what vulnerability scanners read.
fn add_provenance(tree: &Tree, files: &BTreeSet<PathBuf>) -> Outcome {
    let owners = files.iter().map(|file| owner(file));
    for package in owners.collect::<Result<BTreeSet<_>, _>>()? {
        let status = capture(Command::new("dpkg-query").args(["--status", &package]))?;
        let name = package.split(':').next().unwrap_or_default();
        tree.add(format!("/var/lib/dpkg/status.d/{name}"), status)?;

        let copyright = PathBuf::from(format!("/usr/share/doc/{name}/copyright"));
        tree.add(&copyright, read(&copyright)?)?;
    }

    // The copyright files refer to these.
    let mut shared = list(Path::new("/usr/share/common-licenses"))?;
    shared.push("/etc/os-release".into());
    shared.iter().try_for_each(|at| tree.add(at, read(at)?))
}

/// Returns the package that has installed a file, with its architecture if it has several.
fn owner(file: &Path) -> Result<String, String> {
    let real = file.canonicalize();
    let real = real.map_err(|e| format!("{}: {e}", file.display()))?;
    // /bin and /lib are links into /usr, and dpkg knows a file under only one of its two paths.
    let outside_usr = Path::new("/").join(real.strip_prefix("/usr").unwrap_or(&real));

    let search = |path: &Path| capture(Command::new("dpkg-query").arg("--search").arg(path));
    let found = search(&real).or_else(|_| search(&outside_usr))?;
    let mut lines = found.lines().filter(|line| !line.starts_with("diversion"));
    let package = lines.next().and_then(|line| line.split_once(": "));
    let (package, _) = package.ok_or(format!("no package owns {}", file.display()))?;
    Ok(package.to_owned())
}
