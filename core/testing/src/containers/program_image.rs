//! The description of an image that is made of this machine's programs.

use super::{libraries, tree::Tree};
use luthier_env::program_candidates;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

/// The directory of an image's programs.
const BIN: &str = "/bin";
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The directories of servers, which the `PATH` of an ordinary user may lack.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

/// An image that is made of programs of this machine and their shared libraries, for
/// [`TestCluster::load_image`](crate::TestCluster::load_image).
///
/// The programs are in `/bin`. The image also has `/tmp`, and the users `root` and `nobody`. It has
/// no shell unless you add one. Of two files with the same path, the later one is used.
///
/// ```
/// use luthier::testing::ProgramImage;
///
/// // For a program of your package, pass `env!("CARGO_BIN_EXE_<name>")`.
/// let image = ProgramImage::new("greeter:1", "sh")
///     .with_program("cat")
///     .with_file("/etc/greeting", "hello")
///     .with_args(["-c", "cat /etc/greeting"]);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ProgramImage {
    pub(super) name: String,
    entrypoint: PathBuf,
    additions: Vec<Addition>,
    args: Vec<String>,
    variables: BTreeMap<String, String>,
    user: String,
}

#[derive(Clone, Debug)]
enum Addition {
    Program(PathBuf),
    File { path: PathBuf, content: Vec<u8> },
    Copy { from: PathBuf, to: PathBuf },
    Directory(PathBuf),
}

impl ProgramImage {
    /// Describes the image `name`, whose entrypoint is `program`: a path, or a name to look up in
    /// `PATH`, `/usr/sbin` and `/sbin`.
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        let entrypoint = program.into();
        Self {
            name: name.into(),
            additions: vec![Addition::Program(entrypoint.clone())],
            entrypoint,
            args: Vec::new(),
            variables: BTreeMap::new(),
            user: String::new(),
        }
    }

    /// Adds another program, with its libraries.
    pub fn with_program(self, program: impl Into<PathBuf>) -> Self {
        self.with(Addition::Program(program.into()))
    }

    /// Adds a file that everyone may read.
    pub fn with_file(self, path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) -> Self {
        self.with(Addition::File {
            path: path.into(),
            content: content.into(),
        })
    }

    /// Adds the file or directory `from` of this machine at the path `to`. Symbolic links are
    /// followed. Everyone may read the copies, and run those of executable files.
    pub fn with_copy(self, from: impl Into<PathBuf>, to: impl Into<PathBuf>) -> Self {
        self.with(Addition::Copy {
            from: from.into(),
            to: to.into(),
        })
    }

    /// Adds a directory in which every user may write, as in `/tmp`.
    pub fn with_directory(self, path: impl Into<PathBuf>) -> Self {
        self.with(Addition::Directory(path.into()))
    }

    /// Sets the default arguments of the entrypoint, which a container's `args` replace.
    pub fn with_args(mut self, args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.args = args.into_iter().map(Into::into).collect();
        self
    }

    /// Sets an environment variable.
    pub fn with_env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.variables.insert(name.into(), value.into());
        self
    }

    /// Sets the default user, as `USER` or `USER:GROUP` by name or number. The default is root.
    pub fn with_user(mut self, user: impl Into<String>) -> Self {
        self.user = user.into();
        self
    }

    fn with(mut self, addition: Addition) -> Self {
        self.additions.push(addition);
        self
    }

    /// Returns the image's files, and the field `config` of its OCI configuration. Blocks.
    pub(super) fn resolve(&self) -> io::Result<(Tree, Value)> {
        let mut tree = Tree::default();
        let users = "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n";
        tree.add_file("/etc/passwd".as_ref(), users.into())?;
        tree.add_file(
            "/etc/group".as_ref(),
            "root:x:0:\nnogroup:x:65534:\n".into(),
        )?;
        tree.add_writable_directory("/tmp".as_ref())?;

        let mut library_dirs = Vec::new();
        for addition in &self.additions {
            match addition {
                Addition::Program(program) => {
                    let added = add_program(&mut tree, program, &mut library_dirs);
                    added.map_err(|error| super::at(program, &error))?;
                }
                Addition::File { path, content } => tree.add_file(path, content.clone())?,
                Addition::Copy { from, to } => tree.add_copy(from, to)?,
                Addition::Directory(path) => tree.add_writable_directory(path)?,
            }
        }

        let mut variables = BTreeMap::from([("PATH".to_owned(), PATH.to_owned())]);
        // The image has no ld.so.cache, and a program is no longer where its RUNPATH expects it.
        if !library_dirs.is_empty() {
            variables.insert("LD_LIBRARY_PATH".to_owned(), library_dirs.join(":"));
        }
        variables.extend(self.variables.clone());
        let variables = variables
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let execution = json!({
            "Entrypoint": [path_in_image(&self.entrypoint).to_string_lossy()],
            "Cmd": self.args,
            "Env": Vec::from_iter(variables),
            "User": self.user,
        });
        Ok((tree, execution))
    }
}

fn add_program(tree: &mut Tree, program: &Path, library_dirs: &mut Vec<String>) -> io::Result<()> {
    let found = find(program)?;
    for library in libraries::of(&found)? {
        let path = super::tree::normalized(&library);
        tree.add_copy(&library, &path)?;

        let dir = path.parent().unwrap_or(&path).display().to_string();
        if !library_dirs.contains(&dir) {
            library_dirs.push(dir);
        }
    }
    tree.add_copy(&found, &path_in_image(program))
}

fn path_in_image(program: &Path) -> PathBuf {
    Path::new(BIN).join(program.file_name().unwrap_or_default())
}

fn find(program: &Path) -> io::Result<PathBuf> {
    if program.components().count() > 1 {
        return std::path::absolute(program);
    }

    let candidates = program_candidates(program, &SYSTEM_DIRECTORIES);
    let found = candidates.into_iter().find(|at| at.is_file());
    let missing = || io::Error::new(io::ErrorKind::NotFound, "no such program is in PATH");
    std::path::absolute(found.ok_or_else(missing)?)
}
