//! Positioned reads, so that several readers can share one open file.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
};

/// A range of a file, read without moving the file's cursor.
pub(crate) struct Section<'a> {
    pub(crate) file: &'a File,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

impl<'a> Section<'a> {
    pub(crate) fn whole(file: &'a File) -> Self {
        Self {
            file,
            offset: 0,
            len: u64::MAX,
        }
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = self.len.min(buffer.len() as u64) as usize;
        let n = self.file.read_at(&mut buffer[..most], self.offset)?;
        self.offset += n as u64;
        self.len -= n as u64;
        Ok(n)
    }
}
