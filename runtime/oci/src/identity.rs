//! Who a container runs as: what its config says, what its image says, and what the image's `/etc/passwd` and
//! `/etc/group` make of that.

use luthier_runtime::User;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use std::{
    fs::File,
    io::Read,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

/// A user as the kernel wants it, and his home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

impl Identity {
    /// `image` is a number or name, perhaps with `:group`. `passwd` and `group` are the image's files.
    ///
    /// # Errors
    /// A name that the image's files do not have.
    pub(crate) fn find(
        wanted: &User,
        image: &str,
        passwd: &str,
        group: &str,
    ) -> Result<Self, String> {
        let (user, its_group) = match image.split_once(':') {
            Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
            None => (image, None),
        };
        let users: Vec<Vec<&str>> = passwd.lines().map(|l| l.split(':').collect()).collect();
        let groups: Vec<Vec<&str>> = group.lines().map(|l| l.split(':').collect()).collect();
        let number = |line: &Vec<&str>, field: usize| line.get(field)?.parse::<u32>().ok();
        let uid = match (wanted.uid, user.parse(), user) {
            (Some(uid), ..) => uid,
            (None, Ok(uid), _) => uid,
            (None, _, "") => 0,
            (None, _, name) => {
                let line = users.iter().find(|l| l[0] == name);
                let uid = line.and_then(|l| number(l, 2));
                uid.ok_or_else(|| format!("the image has no user {name}"))?
            }
        };
        let line = users.iter().find(|l| number(l, 2) == Some(uid));
        // Another user than the image's does not get the image's group
        let its_group = its_group.filter(|_| wanted.uid.is_none());
        let gid = match (wanted.gid, its_group) {
            (Some(gid), _) => gid,
            (None, Some(name)) => match name.parse() {
                Ok(gid) => gid,
                Err(_) => {
                    let line = groups.iter().find(|l| l[0] == name);
                    let gid = line.and_then(|l| number(l, 2));
                    gid.ok_or_else(|| format!("the image has no group {name}"))?
                }
            },
            (None, None) => line.and_then(|l| number(l, 3)).unwrap_or(0),
        };
        let name = line.map(|l| l[0]);
        let is_member = |l: &&Vec<&str>| {
            let members = l.get(3).unwrap_or(&"");
            name.is_some_and(|name| members.split(',').any(|m| m == name))
        };
        let member_of = groups.iter().filter(is_member).filter_map(|l| number(l, 2));
        let mut all: Vec<_> = member_of
            .chain(wanted.supplemental_groups.iter().copied())
            .collect();
        // Or a set-group-ID program would let it drop its primary group (CVE-2023-25173)
        all.push(gid);
        all.sort_unstable();
        all.dedup();
        let home = line.and_then(|l| l.get(5)).filter(|home| !home.is_empty());
        Ok(Self {
            uid,
            gid,
            groups: all,
            home: home.map_or("/", |home| home).to_owned(),
        })
    }
}

/// A small file of an image whose unpacked layers are these, highest first. Empty if there is none.
pub(crate) fn read(layers: &[PathBuf], path: &str) -> String {
    for layer in layers {
        let how = OpenHow::new()
            .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let Ok(root) = File::open(layer) else {
            continue;
        };
        // A device stands for a file that was deleted, and must not be opened
        let deleted = std::fs::symlink_metadata(layer.join(path));
        if deleted.is_ok_and(|m| m.file_type().is_char_device()) {
            return String::new();
        }
        if let Ok(file) = openat2(&root, Path::new(path), how) {
            let mut bytes = Vec::new();
            let _ = File::from(file).take(1 << 20).read_to_end(&mut bytes);
            // Full names may be in any encoding
            return String::from_utf8_lossy(&bytes).into_owned();
        }
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:web:/var/www:/bin/false\nbroken\n";
    const GROUP: &str = "root:x:0:\nwww:x:34:\nlogs:x:50:web,other\n";

    fn find(wanted: &User, image: &str) -> Result<(u32, u32, Vec<u32>, String), String> {
        let i = Identity::find(wanted, image, PASSWD, GROUP)?;
        Ok((i.uid, i.gid, i.groups, i.home))
    }

    #[test]
    fn names_and_numbers_mean_what_the_image_says() {
        let nobody = User::default();
        let web = (33, 34, vec![34, 50], "/var/www".to_owned());
        assert_eq!(find(&nobody, ""), Ok((0, 0, vec![0], "/root".into())));
        assert_eq!(find(&nobody, "web"), Ok(web.clone()));
        assert_eq!(find(&nobody, "web:"), Ok(web.clone()));
        assert_eq!(find(&nobody, "33"), Ok(web));
        assert_eq!(
            find(&nobody, "1000:www"),
            Ok((1000, 34, vec![34], "/".into()))
        );
        assert!(find(&nobody, "ghost").is_err());
        assert!(find(&nobody, "web:ghosts").is_err());
    }

    #[test]
    fn passwd_that_is_not_utf_8_is_read() {
        let layer = tempfile::tempdir().unwrap();
        std::fs::write(layer.path().join("passwd"), b"web:x:33:34:Ren\xe9:/:\n").unwrap();
        let passwd = read(&[layer.path().to_owned()], "passwd");
        let found = Identity::find(&User::default(), "web", &passwd, "");
        assert_eq!(found.map(|identity| identity.uid), Ok(33));
    }

    #[test]
    fn the_config_goes_before_the_image() {
        let wanted = User {
            uid: Some(1000),
            gid: None,
            supplemental_groups: vec![7, 7],
        };
        assert_eq!(
            find(&wanted, "web:www"),
            Ok((1000, 0, vec![0, 7], "/".into()))
        );
    }
}
