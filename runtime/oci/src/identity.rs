//! Resolves a container's user and groups from its configuration, the image's configuration, and
//! the image's `/etc/passwd` and `/etc/group`.

use luthier_runtime::{ErrorKind, MappedIds, User};

/// The highest ID that Kubernetes accepts. The kernel takes 4294967295 to mean "unchanged".
const MAX_ID: u32 = i32::MAX as u32;

/// The numeric user and groups of a process, and its home directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    pub(crate) home: String,
}

impl Identity {
    /// Resolves the identity. `image` is the image's user: an ID or a name, optionally with
    /// `:group`. `passwd` and `group` are the contents of the image's files.
    ///
    /// # Errors
    /// A name that the image's files do not have, or an ID out of range.
    pub(crate) fn find(
        wanted: &User,
        strict_groups: bool,
        image: &str,
        passwd: &str,
        group: &str,
    ) -> Result<Self, String> {
        let (user, image_group) = match image.split_once(':') {
            Some((user, "")) => (user, None),
            Some((user, group)) => (user, Some(group)),
            None => (image, None),
        };
        let (users, groups) = (rows(passwd), rows(group));
        let number = |line: &Vec<&str>, field: usize| line.get(field)?.parse::<u32>().ok();
        let uid = match (wanted.uid, numeric(user), user) {
            (Some(uid), ..) => uid,
            (None, Err(why), _) => return Err(why),
            (None, Ok(Some(uid)), _) => uid,
            (None, _, "") => 0,
            (None, _, name) => {
                let line = users.iter().find(|l| l[0] == name);
                let uid = line.and_then(|l| number(l, 2));
                uid.ok_or_else(|| format!("the image has no user {name}"))?
            }
        };
        // Several names may share an ID
        let first_with_id = users.iter().find(|l| number(l, 2) == Some(uid));
        let is_named = wanted.uid.is_none() && numeric(user) == Ok(None);
        let named = users.iter().find(|l| is_named && l[0] == user);
        let line = named.or(first_with_id);
        // The image's group does not apply if the configuration overrides the user
        let image_group = image_group.filter(|_| wanted.uid.is_none());
        let gid = match (wanted.gid, image_group) {
            (Some(gid), _) => gid,
            (None, Some(name)) => match numeric(name)? {
                Some(gid) => gid,
                None => {
                    let line = groups.iter().find(|l| l[0] == name);
                    let gid = line.and_then(|l| number(l, 2));
                    gid.ok_or_else(|| format!("the image has no group {name}"))?
                }
            },
            (None, None) => line.and_then(|l| number(l, 3)).unwrap_or(0),
        };
        let name = line.map(|l| l[0]).filter(|_| !strict_groups);
        let is_member = |l: &&Vec<&str>| {
            let members = l.get(3).unwrap_or(&"");
            name.is_some_and(|name| l[0] != name && members.split(',').any(|m| m == name))
        };
        let member_of = groups.iter().filter(is_member).filter_map(|l| number(l, 2));
        let mut all: Vec<_> = member_of
            .chain(wanted.supplemental_groups.iter().copied())
            .collect();
        // Otherwise a set-group-ID program would let the process drop its primary group
        // (CVE-2023-25173)
        all.push(gid);
        all.sort_unstable();
        all.dedup();
        if let Some(id) = all.iter().chain([&uid]).find(|id| **id > MAX_ID) {
            return Err(out_of_range(id));
        }
        let home = first_with_id.and_then(|l| l.get(5));
        let home = home.filter(|home| !home.is_empty());
        Ok(Self {
            uid,
            gid,
            groups: all,
            home: home.map_or("/", |home| home).to_owned(),
        })
    }

    /// Adds supplemental groups.
    pub(crate) fn add_groups(&mut self, groups: &[u32]) -> Result<(), String> {
        if let Some(id) = groups.iter().find(|id| **id > MAX_ID) {
            return Err(out_of_range(id));
        }
        self.groups.extend(groups);
        self.groups.sort_unstable();
        self.groups.dedup();
        Ok(())
    }

    /// Rejects an identity that a node with `ids` cannot give. `wanted` and `image` are those of
    /// [`find`](Self::find).
    ///
    /// Other groups that the node lacks are left out, such as those of root in Alpine's
    /// `/etc/group`. No file has them.
    pub(crate) fn restrict_to(
        &mut self,
        ids: &MappedIds,
        wanted: &User,
        image: &str,
    ) -> Result<(), ErrorKind> {
        ids.check(wanted)?;
        let Self { uid, gid, .. } = *self;
        if !ids.has_user(uid) || !ids.has_group(gid) {
            return Err(ids.refuse(format_args!(
                "the image's USER {image:.100} (user {uid}, group {gid})"
            )));
        }

        let is_possible = |id: &u32| *id == gid || ids.has_group(*id) && ids.can_set_groups();
        self.groups.retain(is_possible);
        Ok(())
    }
}

/// Splits `/etc/passwd` or `/etc/group` into the fields of each line that has an ID.
fn rows(text: &str) -> Vec<Vec<&str>> {
    let lines = text.lines().map(str::trim).filter(|l| !l.starts_with('#'));
    let rows = lines.map(|l| l.split(':').take(6).collect::<Vec<_>>());
    rows.filter(|row| row.get(2).is_some_and(|id| !id.is_empty()))
        .collect()
}

/// Parses a numeric user or group, and returns `None` for a name. A number out of range must not
/// be looked up as a name: a check of `runAsNonRoot` has taken it for a user other than root.
fn numeric(text: &str) -> Result<Option<u32>, String> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| out_of_range(text))
}

fn out_of_range(id: impl std::fmt::Display) -> String {
    format!("the user or group {id} is not in 0 to {MAX_ID}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:web:/var/www:/bin/false\nbroken\n";
    const GROUP: &str = "root:x:0:\nwww:x:34:\nlogs:x:50:web,other\n";

    fn find(wanted: &User, image: &str) -> Result<(u32, u32, Vec<u32>, String), String> {
        let i = Identity::find(wanted, false, image, PASSWD, GROUP)?;
        Ok((i.uid, i.gid, i.groups, i.home))
    }

    #[test]
    fn image_user_is_resolved_by_name_or_id() {
        let unset = User::default();
        let web = (33, 34, vec![34, 50], "/var/www".to_owned());
        assert_eq!(find(&unset, ""), Ok((0, 0, vec![0], "/root".into())));
        assert_eq!(find(&unset, "web"), Ok(web.clone()));
        assert_eq!(find(&unset, "web:"), Ok(web.clone()));
        assert_eq!(find(&unset, "33"), Ok(web));
        assert_eq!(
            find(&unset, "1000:www"),
            Ok((1000, 34, vec![34], "/".into()))
        );
        assert!(find(&unset, "ghost").is_err());
        assert!(find(&unset, "web:ghosts").is_err());
    }

    #[test]
    fn id_that_would_wrap_or_leave_the_user_root_is_rejected() {
        let passwd = "4294967296:x:0:0::/:\n-1:x:0:0::/:\nhuge:x:4294967295:0::/:\n";
        for image in ["4294967295", "4294967296", "-1", "huge", "1:4294967295"] {
            let error = Identity::find(&User::default(), false, image, passwd, "").unwrap_err();
            assert!(error.contains("is not in 0 to"), "{image}: {error}");
        }
    }

    #[test]
    fn single_id_refuses_the_images_user_and_drops_the_groups_of_root() {
        let ids = MappedIds::new("0 1000 1", "0 1000 1");
        let restricted = |image| {
            let unset = User::default();
            let mut identity =
                Identity::find(&unset, false, image, PASSWD, "adm:x:4:root").unwrap();
            (identity.restrict_to(&ids, &unset, image)).map(|()| identity.groups)
        };
        assert_eq!(restricted("root"), Ok(vec![0]));

        let error = restricted("web").unwrap_err().to_string();
        assert!(error.contains("USER web (user 33, group 34)"), "{error}");
        assert!(error.contains("/etc/subuid"), "{error}");
    }

    #[test]
    fn container_config_overrides_the_image_user() {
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
