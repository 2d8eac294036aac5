//! The shared libraries of a program, as its own loader lists them (ld.so(8), `--list`).

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, ErrorKind},
    os::unix::{ffi::OsStrExt, fs::FileExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The start of an ELF file of this machine's word size and byte order (elf(5)).
const MAGIC: [u8; 6] = [
    0x7f,
    b'E',
    b'L',
    b'F',
    (WORD / 4) as u8,
    1 + cfg!(target_endian = "big") as u8,
];
const WORD: usize = size_of::<usize>();
const PT_INTERP: u32 = 3;
const MAX_PATH_BYTES: usize = 4096;
/// The libraries that glibc before 2.34 opens by itself, to look up users and hosts.
const NAME_SERVICES: [&str; 3] = ["libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2"];

/// Returns the loader and the libraries of `program`, which a static program lacks.
pub(super) fn of(program: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(loader) = loader(&File::open(program)?)? else {
        return Ok(Vec::new());
    };
    let mut list = Command::new(&loader);
    list.arg("--list").arg(program).env_remove("LD_PRELOAD");
    let output = list
        .stdin(Stdio::null())
        .output()
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", loader.display())))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(why.trim().to_owned()));
    }

    let mut libraries = parse(&String::from_utf8_lossy(&output.stdout))?;
    let libc = libraries.iter().find(|path| path.ends_with("libc.so.6"));
    if let Some(libc) = libc.cloned() {
        let beside = NAME_SERVICES.map(|name| libc.with_file_name(name));
        libraries.extend(beside.into_iter().filter(|path| path.exists()));
    }
    libraries.push(loader);
    Ok(libraries)
}

/// Reads lines of the forms `NAME => PATH (ADDRESS)`, `PATH (ADDRESS)` and `NAME => not found`.
fn parse(listing: &str) -> io::Result<Vec<PathBuf>> {
    let mut libraries = Vec::new();
    for line in listing.lines().map(str::trim) {
        let (name, found) = line.split_once(" => ").unwrap_or((line, line));
        if found == "not found" {
            let message = format!("its library {name} is not found");
            return Err(io::Error::new(ErrorKind::NotFound, message));
        }

        // The kernel's own library has a name and no path.
        let path = found.rsplit_once(" (").map_or(found, |(path, _)| path);
        if path.contains('/') {
            libraries.push(std::path::absolute(path)?);
        }
    }
    Ok(libraries)
}

/// Returns the path in the `PT_INTERP` segment. Only the headers are read.
fn loader(elf: &File) -> io::Result<Option<PathBuf>> {
    if read(elf, 0).ok() != Some(MAGIC) {
        return Err(io::Error::other(
            "it is no ELF program of this machine; add a script with `with_copy`, and its \
             interpreter as the program",
        ));
    }
    let word = |at| read(elf, at).map(usize::from_ne_bytes);
    let half = |at| read(elf, at).map(u16::from_ne_bytes).map(usize::from);
    // The fields e_phoff, e_phentsize and e_phnum.
    let table = word(24 + WORD)?;
    let header_bytes = half(30 + 3 * WORD)?;
    let count = half(32 + 3 * WORD)?;

    for header in (0..count).map(|index| table.saturating_add(index * header_bytes)) {
        if u32::from_ne_bytes(read(elf, header)?) != PT_INTERP {
            continue;
        }
        // The fields p_offset and p_filesz. The size includes the final NUL.
        let offset = word(header + WORD)?;
        let length = word(header + 4 * WORD)?.clamp(1, MAX_PATH_BYTES) - 1;
        let mut path = vec![0; length];
        elf.read_exact_at(&mut path, offset as u64)?;
        return Ok(Some(OsStr::from_bytes(&path).into()));
    }
    Ok(None)
}

fn read<const N: usize>(file: &File, offset: usize) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset as u64)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_program_has_libc_and_a_loader() {
        let libraries = of(&std::env::current_exe().unwrap()).unwrap();
        assert!(libraries.iter().any(|path| path.ends_with("libc.so.6")));
        assert!(libraries.iter().all(|path| path.is_file()), "{libraries:?}");
        assert!(libraries.last().unwrap().to_str().unwrap().contains("/ld"));
    }

    #[test]
    fn script_is_rejected_with_the_remedy() {
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&script, "#!/bin/sh\n").unwrap();
        let error = of(script.path()).unwrap_err();
        assert!(error.to_string().contains("`with_copy`"), "{error}");
    }

    #[test]
    fn listing_gives_paths_with_spaces_and_names_a_missing_library() {
        let listing = "\tlinux-vdso.so.1 (0x7f00)\n\tliba.so => /my (old) libs/liba.so (0x7f01)\n\
                       \t/lib64/ld.so.2 (0x7f02)\n";
        let expected = ["/my (old) libs/liba.so", "/lib64/ld.so.2"];
        assert_eq!(parse(listing).unwrap(), expected.map(PathBuf::from));

        let error = parse("\tlibb.so => not found\n").unwrap_err();
        assert_eq!(error.to_string(), "its library libb.so is not found");
    }
}
