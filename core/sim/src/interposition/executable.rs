//! The check whether an executable would use the preloaded hooks. It follows elf(5), and the rules
//! of execve(2) for scripts.

use super::{library, search::find_program};
use std::{
    env,
    error::Error,
    ffi::OsStr,
    fmt,
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// The kernel follows four interpreters, and `env` may stand between them.
const MAX_INTERPRETERS: usize = 8;
const MAX_SCRIPT_BYTES: u64 = 1 << 20;
const MAX_TABLE_BYTES: u64 = 16 << 20;
const HEADER_BYTES: u64 = 64;
const SHELLS: [&str; 6] = ["sh", "ash", "bash", "dash", "ksh", "zsh"];
/// Sections that Go's linker writes, and that `strip` leaves.
const GO_SECTIONS: [&[u8]; 3] = [b".go.buildinfo", b".gopclntab", b".note.go.buildid"];

/// The reason why a program cannot run in virtual time.
#[derive(Debug)]
pub struct Unsupported {
    /// The program, or the interpreter of a script.
    pub(super) path: PathBuf,
    reason: Reason,
}

#[derive(Debug)]
enum Reason {
    Missing,
    Unreadable(io::Error),
    UnknownFormat,
    InterpreterLoop,
    NoLibrary,
    OtherArchitecture,
    Go,
    Static,
    /// The program names this loader.
    OtherLibc(String),
    ShellWithoutExec,
}

/// Checks that `program` can run in virtual time. A name without a slash is looked up in `PATH`.
///
/// The program, or the interpreter of a script, must link glibc dynamically and must not be written
/// in Go. A shell script must hand over with `exec`, whose target is checked when it runs.
///
/// # Errors
/// Returns the reason why it cannot.
pub fn check_virtual_time(program: &Path) -> Result<(), Unsupported> {
    let chain = resolve(program, env::var_os("PATH").as_deref())?;
    if let [.., script, interpreter] = &chain[..]
        && SHELLS.iter().any(|shell| interpreter.ends_with(shell))
        && !has_exec(script).map_err(|error| Reason::from(error).of(script))?
    {
        return Err(Reason::ShellWithoutExec.of(script));
    }
    Ok(())
}

/// Returns the file of `program` and then its interpreters, if the last would use the hooks.
pub(super) fn resolve(
    program: &Path,
    folders: Option<&OsStr>,
) -> Result<Vec<PathBuf>, Unsupported> {
    let mut chain = vec![];
    let mut name = program.to_owned();
    while chain.len() <= MAX_INTERPRETERS {
        let path = find_program(&name, folders).ok_or_else(|| Reason::Missing.of(&name))?;
        let interpreter = inspect(&path).map_err(|reason| reason.of(&path))?;
        chain.push(path);
        match interpreter {
            Some(interpreter) => name = interpreter,
            None => return Ok(chain),
        }
    }
    Err(Reason::InterpreterLoop.of(program))
}

/// Checks a binary, or returns the interpreter of a script.
fn inspect(path: &Path) -> Result<Option<PathBuf>, Reason> {
    let file = File::open(path)?;
    let mut start = vec![];
    (&file)
        .take(libc::PATH_MAX as u64)
        .read_to_end(&mut start)?;

    if let Some(script) = start.strip_prefix(b"#!") {
        let interpreter = interpreter(&String::from_utf8_lossy(script));
        interpreter.map(Some).ok_or(Reason::UnknownFormat)
    } else if start.starts_with(b"\x7fELF") {
        check_binary(&file).map(|()| None)
    } else {
        Err(Reason::UnknownFormat)
    }
}

/// Returns the program that a script's first line names, directly or through `env`.
fn interpreter(script: &str) -> Option<PathBuf> {
    let mut words = script.lines().next()?.split_whitespace();
    let first = Path::new(words.next()?);
    // After any other option, the check is left to the `exec` of `env`.
    let command = words.find(|word| *word != "-S" && !word.contains('='));
    let command = command.filter(|word| first.ends_with("env") && !word.starts_with('-'));
    Some(command.map_or(first, Path::new).to_owned())
}

/// Returns whether a script has an `exec` with a command, and not only with redirections.
fn has_exec(script: &Path) -> io::Result<bool> {
    let mut bytes = vec![];
    File::open(script)?
        .take(MAX_SCRIPT_BYTES)
        .read_to_end(&mut bytes)?;

    let text = String::from_utf8_lossy(&bytes);
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    Ok(lines
        .flat_map(|line| line.split([';', '&', '|', ')', '{']))
        .any(|command| {
            let is_prefix =
                |word: &&str| word.contains('=') || ["then", "else", "do"].contains(word);
            let mut words = command.split_whitespace().skip_while(is_prefix);
            // pip quotes the word in a script that is also Python.
            words
                .next()
                .is_some_and(|word| word.trim_matches(['\'', '"']) == "exec")
                && words.next().is_some_and(|word| !word.contains(['<', '>']))
        }))
}

fn check_binary(file: &File) -> Result<(), Reason> {
    let header = read(file, 0, HEADER_BYTES)?;
    if library::BYTES.is_empty() {
        return Err(Reason::NoLibrary);
    }
    // The class and byte order, and `e_machine`.
    if [4..6, 18..20]
        .into_iter()
        .any(|field| header[field.clone()] != library::BYTES[field])
    {
        return Err(Reason::OtherArchitecture);
    }

    let header: libc::Elf64_Ehdr = read_entry(file, 0, 0)?;
    if header.e_shstrndx < header.e_shnum {
        let table: libc::Elf64_Shdr = read_entry(file, header.e_shoff, header.e_shstrndx)?;
        let names = read(file, table.sh_offset, table.sh_size)?;
        if names
            .split(|byte| *byte == 0)
            .any(|name| GO_SECTIONS.contains(&name))
        {
            return Err(Reason::Go);
        }
    }

    for index in 0..header.e_phnum {
        let segment: libc::Elf64_Phdr = read_entry(file, header.e_phoff, index)?;
        if segment.p_type == libc::PT_INTERP {
            let loader = read(file, segment.p_offset, segment.p_filesz)?;
            let loader = String::from_utf8_lossy(&loader).replace('\0', "");
            let is_glibc = loader.contains("/ld-linux") || loader.ends_with("/ld.so");
            return is_glibc.then_some(()).ok_or(Reason::OtherLibc(loader));
        }
    }
    Err(Reason::Static)
}

/// A structure of ELF, for which any bytes are valid.
trait Entry {}

impl Entry for libc::Elf64_Ehdr {}
impl Entry for libc::Elf64_Phdr {}
impl Entry for libc::Elf64_Shdr {}

fn read_entry<T: Entry>(file: &File, table: u64, index: u16) -> Result<T, Reason> {
    let size = size_of::<T>() as u64;
    let bytes = read(file, table.saturating_add(size * u64::from(index)), size)?;
    // SAFETY: There are enough bytes, and the structure has only integers.
    Ok(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

fn read(file: &File, offset: u64, length: u64) -> Result<Vec<u8>, Reason> {
    if length > MAX_TABLE_BYTES || offset.saturating_add(length) > file.metadata()?.len() {
        return Err(Reason::UnknownFormat);
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

impl Unsupported {
    /// Returns whether the file is missing or is no program, so that real time would not help.
    pub fn is_unreadable(&self) -> bool {
        matches!(
            self.reason,
            Reason::Missing
                | Reason::Unreadable(_)
                | Reason::UnknownFormat
                | Reason::InterpreterLoop
        )
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.path.display())?;
        match &self.reason {
            Reason::Missing if self.path.parent() == Some(Path::new("")) => {
                f.write_str("is not a program in any folder of PATH")
            }
            Reason::Missing => f.write_str("does not exist, or is not an executable file"),
            Reason::Unreadable(error) => write!(f, "cannot be read: {error}"),
            Reason::UnknownFormat => {
                f.write_str("is neither a whole Linux binary nor a script that begins with #!")
            }
            Reason::InterpreterLoop => f.write_str("has too many nested interpreters"),
            Reason::NoLibrary => write!(
                f,
                "needs a library that this build of Luthier lacks: {}",
                library::FAILURE
            ),
            Reason::OtherArchitecture => write!(
                f,
                "is built for another architecture than {}",
                env::consts::ARCH
            ),
            Reason::Go => f.write_str("is a Go program, whose runtime bypasses the C library"),
            Reason::Static => f.write_str("is linked statically"),
            Reason::OtherLibc(loader) => write!(f, "uses another C library than glibc ({loader})"),
            Reason::ShellWithoutExec => {
                f.write_str("is a shell script that does not hand over to a program with `exec`")
            }
        }
    }
}

impl Error for Unsupported {}

impl From<Unsupported> for io::Error {
    fn from(cause: Unsupported) -> Self {
        if cause.is_unreadable() {
            return Self::other(cause);
        }
        Self::new(
            io::ErrorKind::Unsupported,
            format!("{cause}, so it can run only in real time"),
        )
    }
}

impl Reason {
    fn of(self, path: &Path) -> Unsupported {
        Unsupported {
            path: path.to_owned(),
            reason: self,
        }
    }
}

impl From<io::Error> for Reason {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}
