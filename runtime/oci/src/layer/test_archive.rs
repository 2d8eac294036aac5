//! Builds layers for tests.

use tar::EntryType;

pub(crate) const FILE: EntryType = EntryType::Regular;
pub(crate) const LINK: EntryType = EntryType::Symlink;
pub(crate) const HARD: EntryType = EntryType::Link;
pub(crate) const PAX: EntryType = EntryType::XHeader;

pub(crate) type Entries<'a> = &'a [(&'a str, EntryType, &'a str)];

/// Builds an archive of any entries, including malformed ones, with mode 1777 and owner 7:8.
pub(crate) fn archive(entries: Entries<'_>) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, kind, content) in entries {
        let mut header = tar::Header::new_ustar();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o1777);
        header.set_uid(7);
        header.set_gid(8);
        let data = match *kind {
            LINK | HARD => {
                let link = &mut header.as_old_mut().linkname;
                link[..content.len()].copy_from_slice(content.as_bytes());
                ""
            }
            _ => content,
        };
        header.set_size(data.len() as u64);
        header.set_cksum();
        tar.append(&header, data.as_bytes()).unwrap();
    }
    tar.into_inner().unwrap()
}
