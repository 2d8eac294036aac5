//! A container's view of the node's disk, and the programs that work on files.

use super::{Flow, Gap, Leave, Purpose, Shell, Sink};
use crate::{ContainerId, MemoryDisk, Mount};
use std::{
    path::{Component, Path, PathBuf},
    sync::{Arc, Once},
};

/// The directories that every image is taken to have.
const STANDARD_DIRECTORIES: [&str; 5] = ["etc", "root", "tmp", "usr", "var"];

#[derive(Debug)]
pub(in crate::simulated) struct Files {
    pub(in crate::simulated) disk: MemoryDisk,
    /// The directory with the files that are in no mount.
    root: PathBuf,
    root_created: Once,
    mounts: Arc<[Mount]>,
}

impl Files {
    pub(in crate::simulated) fn new(
        disk: MemoryDisk,
        id: &ContainerId,
        mounts: Arc<[Mount]>,
    ) -> Self {
        Self {
            disk,
            root: Path::new("/containers").join(&id.0),
            root_created: Once::new(),
            mounts,
        }
    }

    /// Creates the standard directories for the first shell. Most containers never run one.
    pub(super) fn create_root(&self) {
        self.root_created.call_once(|| {
            for name in STANDARD_DIRECTORIES {
                self.disk.create_directory(self.root.join(name));
            }
        });
    }

    pub(in crate::simulated) fn remove_root(&self) {
        self.root_created.call_once(|| {}); // a late shell must not create it again
        self.disk.remove(&self.root);
    }

    /// Returns the node's path for an absolute path in the container, and its mount.
    fn resolve(&self, path: &Path) -> (PathBuf, Option<&Mount>) {
        let around = self.mounts.iter();
        let around = around.filter(|mount| path.starts_with(&mount.container_path));
        let mount = around.max_by_key(|mount| mount.container_path.components().count());
        let (base, depth) = match mount {
            Some(mount) => (&mount.host_path, mount.container_path.components().count()),
            None => (&self.root, 1),
        };
        let inside = path.components().skip(depth);
        (base.components().chain(inside).collect(), mount)
    }

    fn list(&self, path: &Path) -> Option<Vec<String>> {
        let mount_point = |mount: &Mount| {
            let name = mount
                .container_path
                .strip_prefix(path)
                .ok()?
                .iter()
                .next()?;
            Some(name.to_string_lossy().into_owned())
        };
        let mut names: Vec<_> = self.mounts.iter().filter_map(mount_point).collect();
        match self.disk.list(self.resolve(path).0) {
            Some(own) => names.extend(own),
            None if names.is_empty() => return None,
            None => {}
        }
        names.sort();
        names.dedup();
        Some(names)
    }
}

impl Shell {
    fn absolute(&self, name: &str) -> PathBuf {
        let mut path = PathBuf::from("/");
        for part in self.scope.directory.join(name).components() {
            match part {
                Component::Normal(name) => path.push(name),
                Component::ParentDir => drop(path.pop()),
                _ => {}
            }
        }
        path
    }

    pub(super) fn list_directory(&self, name: &str) -> Option<Vec<String>> {
        self.process.files.list(&self.absolute(name))
    }

    /// Returns the content of a file, or `None` if there is no such file.
    pub(super) fn read_file(&self, name: &str) -> Flow<Option<Vec<u8>>> {
        let files = &self.process.files;
        let data = match name {
            "/dev/null" => Some(Vec::new()),
            _ => files.disk.read(files.resolve(&self.absolute(name)).0),
        };
        let is_absent = data.is_none() && self.list_directory(name).is_none();
        if is_absent && self.purpose == Purpose::Check && self.process.is_opaque() {
            let why = format!("the image's program may have written {name}");
            return Err(Leave::Gap(Gap(why)));
        }
        Ok(data)
    }

    /// Returns the node's path at which `name` can be changed.
    fn writable(&self, name: &str) -> Result<PathBuf, &'static str> {
        let (path, mount) = self.process.files.resolve(&self.absolute(name));
        if mount.map_or(self.process.config.read_only_root, |mount| mount.read_only) {
            Err("Read-only file system")
        } else {
            Ok(path)
        }
    }

    /// Opens a file for writing. Its directory may be the image's, so it is never missing.
    pub(super) fn open_file(&self, name: &str, append: bool) -> Result<Sink, &'static str> {
        match name {
            "/dev/null" => return Ok(Sink::Null),
            "/dev/stdout" => return Ok(self.stdout.clone()),
            "/dev/stderr" => return Ok(self.stderr.clone()),
            "/proc/1/fd/1" => return Ok(Sink::Log(self.process.clone(), false)),
            "/proc/1/fd/2" => return Ok(Sink::Log(self.process.clone(), true)),
            _ if self.list_directory(name).is_some() => return Err("Is a directory"),
            _ => {}
        }
        let (disk, path) = (&self.process.files.disk, self.writable(name)?);
        if append {
            disk.append(&path, &[]);
        } else {
            disk.write(&path, []);
        }
        Ok(Sink::File(disk.clone(), path))
    }

    pub(super) async fn no_such_file(&mut self, program: &str, name: &str) -> Flow {
        let why = match self.list_directory(name) {
            Some(_) => "Is a directory",
            None => "No such file or directory",
        };
        self.fail(1, format!("{program}: {name}: {why}")).await
    }

    /// Runs a program that takes the one-letter `options` and then file names.
    pub(super) async fn on_files(&mut self, program: &str, options: &str, names: &[&str]) -> Flow {
        let names = match (program, names) {
            ("cat", []) => &["-"],
            ("ls", []) => &["."],
            _ => names,
        };
        let mut code = 0;
        for name in names {
            code = code.max(self.on_file(program, options, name).await?);
        }
        Ok(code)
    }

    async fn on_file(&mut self, program: &str, options: &str, name: &str) -> Flow {
        let disk = self.process.files.disk.clone();
        let changed = match program {
            "cat" if name == "-" => {
                while let Some(data) = self.stdin.chunk().await {
                    self.stdout.write(&data).await;
                }
                Ok(())
            }
            "touch" if self.list_directory(name).is_some() => Ok(()),
            "touch" => self.open_file(name, true).map(drop),
            "mkdir" if options.contains('p') && self.list_directory(name).is_some() => Ok(()),
            "mkdir" if self.list_directory(name).is_some() => Err("File exists"),
            "mkdir" => self.writable(name).map(|path| disk.create_directory(path)),
            _ => match (program, self.read_file(name)?, self.list_directory(name)) {
                ("cat", Some(data), _) => return self.print(data).await,
                ("ls", Some(_), _) => return self.print(format!("{name}\n")).await,
                ("ls", _, Some(names)) => {
                    let shown = names.iter().filter(|name| !name.starts_with('.'));
                    return self
                        .print(String::from_iter(shown.flat_map(|n| [n, "\n"])))
                        .await;
                }
                ("rm", None, None) if options.contains('f') => Ok(()),
                ("rm", file, directory)
                    if file.is_some() || (directory.is_some() && options.contains('r')) =>
                {
                    self.writable(name).map(|path| disk.remove(path))
                }
                _ => return self.no_such_file(program, name).await,
            },
        };
        match changed {
            Ok(()) => Ok(0),
            Err(why) => self.fail(1, format!("{program}: {name}: {why}")).await,
        }
    }

    pub(super) async fn copy(&mut self, from: &str, to: &str) -> Flow {
        let Some(data) = self.read_file(from)? else {
            // Copying from the image is the usual job of an init container.
            if self.purpose == Purpose::Main {
                return self
                    .gap(format!("the simulated image has no file {from}"))
                    .await;
            }
            return self.no_such_file("cp", from).await;
        };
        let to = match self.list_directory(to) {
            Some(_) => format!("{to}/{}", from.rsplit('/').next().unwrap_or(from)),
            None => to.to_owned(),
        };
        match self.open_file(&to, false) {
            Ok(file) => file.write(&data).await,
            Err(why) => return self.fail(1, format!("cp: {to}: {why}")).await,
        }
        Ok(0)
    }

    pub(super) async fn change_directory(&mut self, name: &str) -> Flow {
        if self.list_directory(name).is_none() {
            return self
                .gap(format!("the simulated image has no directory {name}"))
                .await;
        }
        self.scope.directory = self.absolute(name);
        Ok(0)
    }
}
