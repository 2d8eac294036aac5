//! Backups with an index of version 1: plain copies, whose files carry their own metadata.

use super::{Backup, INDEX_FILE, Index, Item, Role, index::at};
use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

/// The first line of the index. The second has the names in the backup's directory.
const HEADER: &str = "luthier-backup 1\n";
const MAX_INDEX_BYTES: u64 = 4096;

impl Backup {
    /// Reads an index of version 1, which has neither digests nor roles. `role_of` supplies the role
    /// of each name, and a name with the role [`Volume`](Role::Volume) is a folder of volumes.
    ///
    /// Returns `None` for any other index, or if a name has no role. Call [`verify`](Self::verify)
    /// then.
    ///
    /// # Errors
    /// Fails if the index or an item is missing or unreadable.
    pub fn read_version_1(&self, role_of: fn(&str) -> Option<Role>) -> io::Result<Option<Index>> {
        let mut start = Vec::new();
        let file = File::open(self.path.join(INDEX_FILE)).map_err(at(Path::new(INDEX_FILE)))?;
        file.take(MAX_INDEX_BYTES).read_to_end(&mut start)?;
        let text = String::from_utf8_lossy(&start);
        let rest = text.strip_prefix(HEADER);
        let Some(names) = rest.and_then(|rest| rest.strip_suffix('\n')) else {
            return Ok(None);
        };

        let mut found = Index::empty(self);
        for name in names.split(' ') {
            let Some(role) = role_of(name) else {
                return Ok(None);
            };
            let name = Path::new(name);
            if role == Role::Volume {
                for entry in fs::read_dir(self.path.join(name)).map_err(at(name))? {
                    let path = name.join(entry?.file_name());
                    found.items.push(Item::new(path, role));
                }
            } else {
                fs::metadata(self.path.join(name)).map_err(at(name))?;
                found.items.push(Item::new(name, role));
            }
        }
        Ok(Some(found))
    }
}
