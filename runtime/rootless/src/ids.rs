//! The IDs of the user namespace: the user's own as 0, and the subordinate ones from 1 on.
//!
//! Sources: user_namespaces(7), subuid(5) and newuidmap(1).

use crate::{Error, ErrorKind, program, terms::DESTROY_NAMESPACES};
use luthier_env::{Rights, message};
use nix::unistd::{Gid, Uid, User, getegid, geteuid, getgroups};
use std::{fs, io, ops::Range, path::PathBuf, process::Command};

/// The kernel takes a map of one page at most.
const MAX_RANGES: usize = 64;
/// The IDs that images expect, and that `useradd` gives to each user.
const USUAL_COUNT: u32 = 65_536;
/// The first subordinate ID that `useradd` gives out.
const FIRST_SUBORDINATE_ID: u32 = 100_000;

/// The user behind a user namespace, and the IDs that it has.
#[derive(Clone, Debug)]
pub struct IdMap {
    user: u32,
    group: u32,
    groups: Vec<u32>,
    lack: Option<Error>,
}

/// The subordinate IDs of a user, and the programs that map them.
#[derive(Debug)]
pub(crate) struct Subordinates {
    users: Vec<Range<u32>>,
    groups: Vec<Range<u32>>,
    /// `newuidmap` and `newgidmap`. Root needs neither.
    programs: Option<[PathBuf; 2]>,
}

/// The translation of a machine's IDs into those of one user's namespaces, for a process outside.
#[derive(Debug)]
pub struct IdTranslation {
    user: u32,
    group: u32,
    subordinates: Subordinates,
}

impl IdTranslation {
    /// Reads the ranges of the user with this ID and primary group. Blocks.
    pub fn of(user: u32, group: u32) -> Self {
        Self {
            user,
            group,
            subordinates: Subordinates::of(user, group),
        }
    }

    /// Returns the user and the group that pods see. An ID that is not mapped stays as it is.
    pub fn inside(&self, user: u32, group: u32) -> (u32, u32) {
        (
            translate(user, self.user, &self.subordinates.users),
            translate(group, self.group, &self.subordinates.groups),
        )
    }
}

impl IdMap {
    /// Describes the calling process, which must be outside the namespace.
    pub(crate) fn of_caller(lack: Option<Error>) -> Self {
        let groups = getgroups().unwrap_or_default();
        Self {
            user: geteuid().as_raw(),
            group: getegid().as_raw(),
            groups: groups.into_iter().map(Gid::as_raw).collect(),
            lack,
        }
    }

    /// Returns the machine's ID of the user, who is root in the namespace.
    pub fn user(&self) -> u32 {
        self.user
    }

    /// Returns the machine's ID of the user's primary group, which is 0 in the namespace.
    pub fn group(&self) -> u32 {
        self.group
    }

    /// Returns the machine's IDs of the user's supplementary groups, which are not mapped.
    pub fn groups(&self) -> &[u32] {
        &self.groups
    }

    /// Returns whether the namespace has no user and no group but 0.
    pub fn is_single(&self) -> bool {
        self.lack.is_some()
    }

    /// Returns the reason why the namespace has only one ID, with the remedy.
    pub fn lack(&self) -> Option<&Error> {
        self.lack.as_ref()
    }
}

impl Subordinates {
    /// Finds those of the calling user.
    pub(crate) fn find() -> Result<Self, Error> {
        let uid = geteuid();
        if Rights::probe().is_root() {
            let all = Vec::from_iter(std::iter::once(1..USUAL_COUNT));
            return Ok(Self {
                users: all.clone(),
                groups: all,
                programs: None,
            });
        }

        let name = user_name(uid);
        let users = granted("/etc/subuid", &[], &name, uid);
        let groups = granted("/etc/subgid", &["-g"], &name, uid);
        let programs = program::find("newuidmap").zip(program::find("newgidmap"));

        let install = "install the package uidmap (shadow-utils on Fedora)";
        if users.is_empty() || groups.is_empty() {
            let files = ["/etc/subuid", "/etc/subgid"].map(fs::read_to_string);
            let first = first_free(&files.map(Result::unwrap_or_default).join("\n"));
            let range = format!("{first}-{}", first.saturating_add(USUAL_COUNT - 1));
            let mut remedy =
                format!("run `sudo usermod --add-subuids {range} --add-subgids {range} {name}`");
            if programs.is_none() {
                remedy += &format!(" and {install}");
            }
            let cause =
                format!("/etc/subuid and /etc/subgid give the user {name} no subordinate IDs");
            return Err(single(&cause, &remedy));
        }

        let programs =
            programs.ok_or_else(|| single("newuidmap or newgidmap is not installed", install))?;
        Ok(Self {
            users: usable(users, uid.as_raw()),
            groups: usable(groups, getegid().as_raw()),
            programs: Some(programs.into()),
        })
    }

    /// Finds those of another user.
    fn of(user: u32, group: u32) -> Self {
        let uid = Uid::from_raw(user);
        let name = user_name(uid);
        Self {
            users: usable(granted("/etc/subuid", &[], &name, uid), user),
            groups: usable(granted("/etc/subgid", &["-g"], &name, uid), group),
            programs: None,
        }
    }

    /// Writes the maps of the process `pid`. After an error its namespace is of no use.
    pub(crate) fn map(&self, pid: u32) -> Result<(), Error> {
        let maps = [
            ("uid_map", lines(geteuid().as_raw(), &self.users)),
            ("gid_map", lines(getegid().as_raw(), &self.groups)),
        ];
        for (index, (file, lines)) in maps.iter().enumerate() {
            let written = match &self.programs {
                Some(programs) => {
                    let mut command = Command::new(&programs[index]);
                    command.arg(pid.to_string()).args(lines.split_whitespace());
                    program::run(&mut command).map(drop)
                }
                None => fs::write(format!("/proc/{pid}/{file}"), lines),
            };
            written.map_err(|error| {
                single(
                    &format!("the subordinate IDs cannot be mapped ({error})"),
                    "newuidmap and newgidmap must be set-user-ID root, the process must not have \
                     no_new_privs, and its group must be the user's primary one",
                )
            })?;
        }
        Ok(())
    }
}

/// Maps only the caller's user and group into the namespace of the process `pid`.
pub(crate) fn map_own(pid: u32) -> io::Result<()> {
    let write = |file: &str, text: &str| fs::write(format!("/proc/{pid}/{file}"), text);
    write("setgroups", "deny")?;
    write("uid_map", &lines(geteuid().as_raw(), &[]))?;
    write("gid_map", &lines(getegid().as_raw(), &[]))
}

/// Returns the error for a namespace of one ID. Its maps cannot change while it exists.
pub(crate) fn single(cause: &str, remedy: &str) -> Error {
    Error::lack(
        ErrorKind::NoSubordinateIds,
        format!("{cause}, so only one ID is mapped, and containers can run only as root"),
        message!("{remedy}. A node that has pods takes the IDs {DESTROY_NAMESPACES}"),
    )
}

fn user_name(uid: Uid) -> String {
    let user = User::from_uid(uid).ok().flatten();
    user.map_or_else(|| uid.to_string(), |user| user.name)
}

/// Looks `id` up in the map that [`lines`] formats.
fn translate(id: u32, own: u32, ranges: &[Range<u32>]) -> u32 {
    let mut first = 1_u32;
    for range in ranges {
        if range.contains(&id) {
            return first + (id - range.start);
        }
        first += range.end - range.start;
    }
    if id == own { 0 } else { id }
}

/// Returns the ranges of a user from `file`, or else from a directory service through `getsubids`.
fn granted(file: &str, flags: &[&str], name: &str, uid: Uid) -> Vec<Range<u32>> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let own = entries(&text).filter(|(owner, _)| *owner == name || *owner == uid.to_string());
    let own = Vec::from_iter(own.map(|(_, range)| range));
    if !own.is_empty() {
        return own;
    }

    let listed = program::find("getsubids")
        .and_then(|path| program::run(Command::new(path).args(flags).arg(name)).ok());
    // A line is "0: name first count".
    let parse = |line: &str| {
        let mut words = line.split_whitespace().skip(2);
        range(words.next()?, words.next()?)
    };
    listed
        .unwrap_or_default()
        .lines()
        .filter_map(parse)
        .collect()
}

/// Parses the lines `owner:first:count`, and skips all others.
fn entries(text: &str) -> impl Iterator<Item = (&str, Range<u32>)> {
    text.lines().filter_map(|line| {
        let mut fields = line.trim().split(':');
        Some((fields.next()?, range(fields.next()?, fields.next()?)?))
    })
}

fn range(first: &str, count: &str) -> Option<Range<u32>> {
    let first: u32 = first.parse().ok()?;
    let end = first.checked_add(count.parse().ok()?)?;
    (first < end).then_some(first..end)
}

/// Returns the first ID above those that anyone has.
fn first_free(text: &str) -> u32 {
    let ends = entries(text).map(|(_, range)| range.end);
    ends.fold(FIRST_SUBORDINATE_ID, u32::max)
}

/// Removes what the kernel rejects: the ID `own`, which is mapped already, and overlaps.
///
/// The order is kept, so that a range that is added later changes the owner of no file.
fn usable(ranges: Vec<Range<u32>>, own: u32) -> Vec<Range<u32>> {
    let mut taken = Vec::from_iter(std::iter::once(own..own.saturating_add(1)));
    for range in ranges {
        let mut parts = vec![range];
        for other in &taken {
            let around = |part: Range<u32>| {
                [
                    part.start..part.end.min(other.start),
                    part.start.max(other.end)..part.end,
                ]
            };
            parts = parts.into_iter().flat_map(around).collect();
            parts.retain(|part| !part.is_empty());
        }
        taken.extend(parts);
    }
    taken.into_iter().skip(1).take(MAX_RANGES).collect()
}

/// Formats a map: the first ID inside, the first outside and the count on each line.
fn lines(own: u32, ranges: &[Range<u32>]) -> String {
    let mut text = format!("0 {own} 1\n");
    let mut inside = 1_u64;
    for range in ranges {
        let count = range.end - range.start;
        text += &format!("{inside} {} {count}\n", range.start);
        inside += u64::from(count);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "ann:100000:65536\n# bob:1:x\n1000:200000:10\nann:5:0\nann:4294967295:2\n";

    #[test]
    fn ids_of_the_machine_are_translated_in_the_order_of_the_ranges() {
        let inside = [1000, 500, 509, 200, 7].map(|id| translate(id, 1000, &[500..510, 200..210]));
        assert_eq!(inside, [0, 1, 10, 11, 7]);
    }

    #[test]
    fn malformed_empty_and_overflowing_entries_are_skipped() {
        let expected = [("ann", 100_000..165_536), ("1000", 200_000..200_010)];
        assert_eq!(Vec::from_iter(entries(FILE)), expected);
    }

    #[test]
    fn suggested_range_is_above_all_others() {
        assert_eq!(first_free(FILE), 200_010);
        assert_eq!(first_free(""), FIRST_SUBORDINATE_ID);
    }

    #[test]
    fn map_keeps_the_order_and_leaves_out_overlaps_and_the_own_id() {
        let ranges = usable(vec![5000..5010, 995..1005, 5005..5020, 5000..5010], 1000);

        let expected = "0 1000 1\n1 5000 10\n11 995 5\n16 1001 4\n20 5010 10\n";
        assert_eq!(lines(1000, &ranges), expected);
    }
}
