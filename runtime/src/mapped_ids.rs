//! The user and group IDs of the user namespace that a node runs in (user_namespaces(7)).

use crate::{ErrorKind, User};
use std::{fmt, fs, ops::RangeInclusive};

/// The remedy for a node that has a single ID.
pub(crate) const SUBORDINATE_IDS_REMEDY: &str = "install newuidmap and newgidmap (package uidmap), \
    give the node's user 65536 IDs in /etc/subuid and /etc/subgid, and start the node anew";

/// The IDs that exist in a user namespace. No process or file in it can get another.
///
/// ```
/// use luthier_runtime::MappedIds;
///
/// let map = "0 1000 1\n1 100000 65536\n";
/// let ids = MappedIds::new(map, map);
/// assert!(ids.has_user(65534) && !ids.has_group(70_000) && !ids.is_single());
/// assert_eq!(ids.to_string(), "0-65536/0-65536");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappedIds {
    users: Ranges,
    groups: Ranges,
    can_set_groups: bool,
}

/// Ranges in ascending order that do not touch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Ranges(Vec<RangeInclusive<u32>>);

impl MappedIds {
    /// Reads the IDs of this process's user namespace. Returns `None` if it has all IDs, as the
    /// machine's own has, or if the system has no user namespaces.
    pub fn read() -> Option<Self> {
        let read = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).ok();
        let users = Ranges::parse(&read("uid_map")?);
        if matches!(&users.0[..], [all] if *all == (0..=u32::MAX - 1)) {
            return None;
        }
        Some(Self {
            users,
            groups: Ranges::parse(&read("gid_map")?),
            can_set_groups: read("setgroups")?.trim() == "allow",
        })
    }

    /// Parses the texts of a `uid_map` and a `gid_map`, and skips lines in another format.
    pub fn new(uid_map: &str, gid_map: &str) -> Self {
        Self {
            users: Ranges::parse(uid_map),
            groups: Ranges::parse(gid_map),
            can_set_groups: true,
        }
    }

    /// Returns whether the user ID exists.
    pub fn has_user(&self, id: u32) -> bool {
        self.users.contains(id)
    }

    /// Returns whether the group ID exists.
    pub fn has_group(&self, id: u32) -> bool {
        self.groups.contains(id)
    }

    /// Returns whether there is only one user, as without subordinate IDs.
    pub fn is_single(&self) -> bool {
        matches!(&self.users.0[..], [only] if only.start() == only.end())
    }

    /// Returns whether setgroups(2) is allowed. If not, each process keeps the supplemental groups
    /// of the user who created the namespace.
    pub fn can_set_groups(&self) -> bool {
        self.can_set_groups
    }

    /// Checks that a process can have the IDs that `user` names.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] with the field and the remedy.
    pub fn check(&self, user: &User) -> Result<(), ErrorKind> {
        if let Some(id) = user.uid.filter(|id| !self.has_user(*id)) {
            return Err(self.refuse(format_args!("runAsUser {id}")));
        }
        if let Some(id) = user.gid.filter(|id| !self.has_group(*id)) {
            return Err(self.refuse(format_args!("runAsGroup {id}")));
        }

        let primary = user.gid.unwrap_or(0);
        for id in user.supplemental_groups.iter().filter(|id| **id != primary) {
            let field = format!("supplementalGroups or fsGroup {id}");
            if !self.has_group(*id) {
                return Err(self.refuse(field));
            }
            if !self.can_set_groups {
                return Err(ErrorKind::Unsupported(format!(
                    "{field}: the node's user namespace denies setgroups; map its groups with \
                     newgidmap"
                )));
            }
        }
        Ok(())
    }

    /// Returns the error for a `setting` that names an ID which does not exist, with the remedy.
    pub fn refuse(&self, setting: impl fmt::Display) -> ErrorKind {
        let Self { users, groups, .. } = self;
        ErrorKind::Unsupported(if self.is_single() {
            format!(
                "{setting}: this node runs without root and without subordinate IDs, so it has \
                 only the user {users} and the group {groups}; {SUBORDINATE_IDS_REMEDY}"
            )
        } else {
            format!(
                "{setting}: this node runs without root, and has only the users {users} and the \
                 groups {groups}; use one of those, or enlarge the ranges in /etc/subuid and \
                 /etc/subgid and start the node anew"
            )
        })
    }

    /// Returns the highest group ID.
    #[cfg(all(feature = "process", target_os = "linux"))]
    pub(crate) fn last_group(&self) -> u32 {
        self.groups.0.last().map_or(0, |range| *range.end())
    }

    /// Reads the IDs if this process is the root of a user namespace, but not of the machine.
    #[cfg(all(feature = "process", target_os = "linux"))]
    pub(crate) fn of_namespace_root() -> Option<Self> {
        Self::read().filter(|_| luthier_env::Rights::probe().is_root())
    }
}

/// The users and the groups, such as `0-65536/0-65536`.
impl fmt::Display for MappedIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.users, self.groups)
    }
}

impl Ranges {
    /// Parses lines of a first ID inside, a first ID outside, and a count.
    fn parse(map: &str) -> Self {
        let range = |line: &str| {
            let mut numbers = line.split_whitespace().map(str::parse::<u32>);
            let first = numbers.next()?.ok()?;
            let count = numbers.nth(1)?.ok()?;
            Some(first..=first.checked_add(count.checked_sub(1)?)?)
        };
        let mut lines = Vec::from_iter(map.lines().filter_map(range));
        lines.sort_by_key(|range| *range.start());

        let mut merged = Vec::<RangeInclusive<u32>>::new();
        for range in lines {
            match merged.last_mut() {
                Some(last) if last.end().checked_add(1) == Some(*range.start()) => {
                    *last = *last.start()..=*range.end();
                }
                _ => merged.push(range),
            }
        }
        Self(merged)
    }

    fn contains(&self, id: u32) -> bool {
        self.0.iter().any(|range| range.contains(&id))
    }
}

impl fmt::Display for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, range) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{}", range.start())?;
            if range.start() != range.end() {
                write!(f, "-{}", range.end())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(uid: u32, gid: u32, groups: &[u32]) -> User {
        User {
            uid: Some(uid),
            gid: Some(gid),
            supplemental_groups: groups.to_vec(),
        }
    }

    #[test]
    fn lines_are_sorted_and_merged_where_they_touch() {
        let map = "  70000 300000 10\n1 100000 65536\n0 1000 1\nbroken\n9 9 0\n";
        let ids = MappedIds::new(map, "0 1000 1");
        assert_eq!(ids.to_string(), "0-65536,70000-70009/0");
        assert!(ids.has_user(70_009) && !ids.has_user(65_537) && !ids.has_group(1));
    }

    #[test]
    fn single_id_refuses_each_other_id_with_its_field_and_the_remedy() {
        let ids = MappedIds::new("0 1000 1", "0 1000 1");
        assert_eq!(ids.check(&user(0, 0, &[0])), Ok(()));
        for (user, field) in [
            (user(33, 0, &[]), "runAsUser 33"),
            (user(0, 34, &[]), "runAsGroup 34"),
            (user(0, 0, &[0, 50]), "supplementalGroups or fsGroup 50"),
        ] {
            let error = ids.check(&user).unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
            assert!(error.contains("package uidmap"), "{error}");
        }
    }

    #[test]
    fn subordinate_ids_refuse_an_id_beyond_them_and_groups_that_cannot_be_set() {
        let mut ids = MappedIds::new("0 1000 65537", "0 1000 65537");
        assert_eq!(ids.check(&user(65_536, 34, &[50])), Ok(()));
        let error = ids.check(&user(65_537, 0, &[])).unwrap_err().to_string();
        assert!(error.contains("only the users 0-65536"), "{error}");

        ids.can_set_groups = false;
        assert_eq!(ids.check(&user(33, 34, &[34])), Ok(()));
        let error = ids.check(&user(33, 34, &[50])).unwrap_err().to_string();
        assert!(error.contains("denies setgroups"), "{error}");
    }
}
