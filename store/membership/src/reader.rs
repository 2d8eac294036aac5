//! Sequential reads of a file on a [`Disk`].

use luthier_env::{Disk, DiskFile};
use std::io::{self, Read};

pub(crate) struct Reader {
    file: Box<dyn DiskFile>,
    offset: u64,
    pub(crate) length: u64,
}

impl Reader {
    pub(crate) fn open(disk: &dyn Disk, name: &str) -> io::Result<Self> {
        Self::new(disk.open(name)?)
    }

    pub(crate) fn new(file: Box<dyn DiskFile>) -> io::Result<Self> {
        Ok(Self {
            length: file.len()?,
            file,
            offset: 0,
        })
    }
}

impl Read for Reader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = (self.length - self.offset).min(out.len() as u64) as usize;
        self.file.read(self.offset, &mut out[..count])?;
        self.offset += count as u64;
        Ok(count)
    }
}
