//! The version of a text file that begins with a magic word and a number.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

const MAX_HEADER_BYTES: u64 = 128;

/// Checks the file at `path` against `header`, such as `luthier-position 1`.
///
/// A file that is missing, unreadable or damaged passes: its reader has the rule for that.
///
/// # Errors
/// `Unsupported` if the file has the same magic and a higher version.
pub fn refuse_newer_format(path: &Path, header: &str) -> io::Result<()> {
    let mut start = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_HEADER_BYTES).read_to_end(&mut start));
    let start = String::from_utf8_lossy(&start);

    if read.is_ok()
        && let Some((magic, found)) = parse(&start)
        && let Some((own_magic, known)) = parse(header)
        && magic == own_magic
        && found > known
    {
        let why = format!(
            "{} has version {found}, and this release reads up to {known}: run the newer release \
             that wrote it",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
    }
    Ok(())
}

fn parse(text: &str) -> Option<(&str, u64)> {
    let mut words = text.split_ascii_whitespace();
    Some((words.next()?, words.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_version_of_the_same_magic_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        refuse_newer_format(&path, "magic 2\n").unwrap();

        for (content, is_newer) in [
            ("", false),
            ("magic 1\n", false),
            ("magic 2 7", false),
            ("other 3\n", false),
            ("magic 10\n{}", true),
        ] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(
                refuse_newer_format(&path, "magic 2\n").is_err(),
                is_newer,
                "{content}"
            );
        }
    }
}
