//! Container images, built from this machine's programs.

use crate::{Outcome, find_program, output};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::{collections::BTreeMap, ffi::CStr, fs, path::Path, process::Command};
use tar::{Builder, EntryType, Header};

/// A builder of a container image.
#[derive(Clone, Debug)]
pub struct Image {
    /// The layer's entries by path, without the leading slash.
    entries: BTreeMap<String, Entry>,
    /// The entries of a second layer, which is left out if there are none.
    whiteouts: BTreeMap<String, Entry>,
    command: Vec<String>,
    volumes: BTreeMap<String, Value>,
}

#[derive(Clone, Debug)]
enum Entry {
    Directory { mode: u32 },
    File(Vec<u8>),
    Link(String),
}

impl Image {
    /// Creates an image with busybox, its applets, and the users `root` and `nobody`.
    ///
    /// # Errors
    /// Fails if busybox is not installed.
    pub fn busybox() -> Outcome<Self> {
        let mut image = Self {
            entries: BTreeMap::new(),
            whiteouts: BTreeMap::new(),
            command: vec!["sh".to_owned()],
            volumes: BTreeMap::new(),
        };
        let busybox = find_program("busybox").ok_or("busybox is not installed")?;
        for applet in output(Command::new(busybox).arg("--list"))?.lines() {
            image.add(&format!("bin/{applet}"), Entry::Link("busybox".to_owned()));
        }
        image.add("tmp", Entry::Directory { mode: 0o1777 });
        let users = "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n";
        image
            .with_file("/etc/passwd", users)
            .with_file("/etc/group", "root:x:0:\nnogroup:x:65534:\n")
            .with_program("busybox")
    }

    /// Adds an installed program, or the one at an absolute path, to `/bin`, with its shared libraries.
    ///
    /// # Errors
    /// Fails if the program is not installed.
    pub fn with_program(mut self, name: &str) -> Outcome<Self> {
        let program = find_program(name).ok_or_else(|| format!("{name} is not installed"))?;
        let content = fs::read(&program)?;
        // ldd fails on a static program, and omits the loader of one without libraries.
        let libraries = Command::new("ldd").arg(&program).output()?.stdout;
        let libraries = String::from_utf8(libraries)?;
        let libraries = libraries.split_whitespace().filter(|w| w.starts_with('/'));
        for library in libraries.chain(loader(&content)) {
            let content = fs::read(library)?;
            // A library found through the program's own directory moves with the program.
            let beside = library.split_once("/../").map(|(_, relative)| relative);
            self.add(beside.unwrap_or(library), Entry::File(content));
        }
        let name = name.rsplit('/').next().unwrap_or(name);
        Ok(self.with_file(&format!("/bin/{name}"), content))
    }

    /// Adds a file with mode 0755.
    pub fn with_file(mut self, path: &str, content: impl Into<Vec<u8>>) -> Self {
        self.add(path, Entry::File(content.into()));
        self
    }

    /// Deletes a file or directory in a second layer, as `RUN rm` in a Dockerfile does.
    pub fn with_deletion(mut self, path: &str) -> Self {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        let whiteout = format!("{parent}/.wh.{name}");
        let whiteout = whiteout.trim_start_matches('/').to_owned();
        self.whiteouts.insert(whiteout, Entry::File(Vec::new()));
        self
    }

    /// Declares a `VOLUME`.
    pub fn with_volume(mut self, path: &str) -> Self {
        self.volumes.insert(path.to_owned(), json!({}));
        self
    }

    /// Sets the default command.
    pub fn with_command(mut self, words: &[&str]) -> Self {
        self.command = words.iter().map(|&word| word.to_owned()).collect();
        self
    }

    /// Returns the image as an archive in the OCI layout. `name` is its full name, with the tag.
    ///
    /// # Errors
    /// Fails if a path does not fit into a tar header.
    pub fn archive(&self, name: &str) -> Outcome<Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut blob = |kind: &str, content: Vec<u8>| -> Value {
            let hash = digest(&SHA256, &content);
            let hash: String = hash.as_ref().iter().map(|b| format!("{b:02x}")).collect();
            let descriptor = json!({
                "mediaType": format!("application/vnd.oci.image.{kind}"),
                "digest": format!("sha256:{hash}"),
                "size": content.len(),
            });
            files.insert(format!("blobs/sha256/{hash}"), Entry::File(content));
            descriptor
        };
        let mut layers = vec![blob("layer.v1.tar", tar(&self.entries)?)];
        if !self.whiteouts.is_empty() {
            layers.push(blob("layer.v1.tar", tar(&self.whiteouts)?));
        }
        let diff_ids: Vec<_> = layers.iter().map(|layer| &layer["digest"]).collect();
        let config = json!({
            "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
            "os": "linux",
            "config": { "Env": ["PATH=/bin"], "Cmd": self.command, "Volumes": self.volumes },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": blob("config.v1+json", config.to_string().into()),
            "layers": layers,
        });
        let mut manifest = blob("manifest.v1+json", manifest.to_string().into());
        manifest["annotations"] = json!({ "io.containerd.image.name": name });
        for (path, content) in [
            (
                "index.json",
                json!({ "schemaVersion": 2, "manifests": [manifest] }),
            ),
            ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ] {
            files.insert(path.to_owned(), Entry::File(content.to_string().into()));
        }
        tar(&files)
    }

    fn add(&mut self, path: &str, entry: Entry) {
        let path = path.trim_start_matches('/');
        let parents = Path::new(path).ancestors().skip(1);
        for parent in parents.filter_map(Path::to_str).filter(|p| !p.is_empty()) {
            let directory = Entry::Directory { mode: 0o755 };
            self.entries.entry(parent.to_owned()).or_insert(directory);
        }
        self.entries.insert(path.to_owned(), entry);
    }
}

/// Returns the path in the `PT_INTERP` segment of a 64-bit little-endian ELF file.
fn loader(elf: &[u8]) -> Option<&str> {
    const PT_INTERP: usize = 3;
    let number = |at: usize, bytes: usize| {
        let bytes = elf.get(at..at + bytes)?.iter().rev();
        Some(bytes.fold(0, |number, &byte| number << 8 | usize::from(byte)))
    };
    let (table, size, count) = (number(0x20, 8)?, number(0x36, 2)?, number(0x38, 2)?);
    let mut headers = (0..count).map(|n| table + n * size);
    let header = headers.find(|&header| number(header, 4) == Some(PT_INTERP))?;
    let path = CStr::from_bytes_until_nul(elf.get(number(header + 8, 8)?..)?);
    path.ok()?.to_str().ok()
}

fn tar(entries: &BTreeMap<String, Entry>) -> Outcome<Vec<u8>> {
    let mut archive = Builder::new(vec![]);
    for (path, entry) in entries {
        let mut header = Header::new_gnu();
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(0);
        match entry {
            Entry::Directory { mode } => {
                header.set_entry_type(EntryType::Directory);
                header.set_mode(*mode);
                archive.append_data(&mut header, path, &[][..])?;
            }
            Entry::File(content) => {
                header.set_size(content.len() as u64);
                archive.append_data(&mut header, path, &content[..])?;
            }
            Entry::Link(target) => {
                header.set_entry_type(EntryType::Symlink);
                archive.append_link(&mut header, path, target)?;
            }
        }
    }
    Ok(archive.into_inner()?)
}
