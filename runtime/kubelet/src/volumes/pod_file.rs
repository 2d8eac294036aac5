//! Reading a file that a container can write, or replace with a link or a FIFO.

use luthier_fstree::open_regular;
use std::{
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

/// Reads the last `limit` bytes of a [regular file](open_regular).
pub(crate) fn read_end(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut file = open_regular(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit)))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns whether `path` is a regular file with exactly this content.
pub(crate) fn has_content(path: &Path, content: &[u8]) -> bool {
    read_end(path, content.len() as u64 + 1).is_ok_and(|found| found == content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::{sys::stat::Mode, unistd::mkfifo};
    use std::fs;

    #[test]
    fn link_and_fifo_are_refused_and_a_longer_file_does_not_match() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("file"), [0; 16]).unwrap();
        std::os::unix::fs::symlink(at("file"), at("link")).unwrap();
        mkfifo(&at("fifo"), Mode::S_IRWXU).unwrap();

        assert!(read_end(&at("fifo"), 1).is_err() && read_end(&at("link"), 1).is_err());
        assert!(has_content(&at("file"), &[0; 16]) && !has_content(&at("file"), &[0; 8]));
    }
}
