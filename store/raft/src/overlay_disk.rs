use luthier_env::{Disk, DiskFile, DiskLock, MemoryDisk};
use std::{io, sync::Arc};

/// A view of a disk that never modifies it. New files are kept in memory, and writes to existing
/// files are discarded.
#[derive(Debug)]
pub(crate) struct OverlayDisk {
    disk: Arc<dyn Disk>,
    written: MemoryDisk,
}

impl OverlayDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        let written = MemoryDisk::new();
        Self { disk, written }
    }
}

impl Disk for OverlayDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.disk.list()?;
        names.extend(self.written.list()?);
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        match self.written.open(name) {
            Ok(file) => Ok(file),
            Err(_) => Ok(Box::new(ReadOnlyFile(self.disk.open(name)?))),
        }
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.written.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.written.rename(from, to)
    }
    fn remove(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
    fn lock(&self) -> io::Result<DiskLock> {
        self.disk.lock()
    }
}

#[derive(Debug)]
struct ReadOnlyFile(Box<dyn DiskFile>);

impl DiskFile for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(at, out)
    }
    fn write(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}
