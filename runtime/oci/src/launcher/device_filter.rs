//! Limits the devices that a container can open, whatever nodes it creates or its image has.
//!
//! With cgroup v1 libcontainer writes the rules to the devices controller. cgroup v2 has none, and
//! runs a `BPF_PROG_TYPE_CGROUP_DEVICE` program instead.
#![allow(unsafe_code, reason = "bpf(2) has no safe wrapper")]

use crate::spec::CGROUPS;
use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Spec};
use nix::{
    errno::Errno,
    libc,
    sys::statfs::{CGROUP2_SUPER_MAGIC, statfs},
};
use std::{
    fs::{self, File},
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    path::Path,
};

// The values of `struct bpf_cgroup_dev_ctx`
const BLOCK: i32 = 1;
const CHAR: i32 = 2;
const MKNOD: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ANY_ACCESS: i32 = MKNOD | READ | WRITE;

/// The character devices of every container, as with runc: null, zero, full, random, urandom, tty,
/// ptmx, the terminals, and tun.
const DEFAULT_DEVICES: [(i32, Option<i32>); 9] = [
    (1, Some(3)),
    (1, Some(5)),
    (1, Some(7)),
    (1, Some(8)),
    (1, Some(9)),
    (5, Some(0)),
    (5, Some(2)),
    (136, None),
    (10, Some(200)),
];

/// Allows `access` to the devices that match. `None` matches any number.
struct Rule {
    kind: i32,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

/// `struct bpf_insn`.
#[repr(C)]
struct Instruction {
    code: u8,
    /// The source in the upper half, and the destination in the lower.
    registers: u8,
    offset: i16,
    value: i32,
}

/// Returns whether the node uses only cgroup v2 (unified mode).
pub(crate) fn is_unified() -> bool {
    statfs(CGROUPS).is_ok_and(|fs| fs.filesystem_type() == CGROUP2_SUPER_MAGIC)
}

/// Attaches the spec's rules to the cgroup v2 `group`. The BPF program is freed with the cgroup.
pub(super) fn attach(group: &Path, spec: &Spec) -> io::Result<()> {
    const PROG_LOAD: i32 = 5;
    const PROG_ATTACH: i32 = 8;
    const PROG_TYPE_CGROUP_DEVICE: u64 = 15;
    const ATTACH_CGROUP_DEVICE: u32 = 6;
    // Programs of ancestors and descendants run too, and all must agree
    const ALLOW_MULTI: u32 = 2;
    let Some(given) = spec_rules(spec) else {
        return Ok(());
    };
    let (program, license) = (compile(default_rules().chain(given)), c"Apache-2.0");
    // The type and the number of instructions share the first word
    let load = [
        PROG_TYPE_CGROUP_DEVICE | (program.len() as u64) << 32,
        program.as_ptr() as u64,
        license.as_ptr() as u64,
    ];
    // SAFETY: it reads the attributes, the program and the string, which live until it returns.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, PROG_LOAD, load.as_ptr(), size_of_val(&load)) };
    let fd = Errno::result(fd)?;
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    let loaded = unsafe { OwnedFd::from_raw_fd(fd as i32) };
    let cgroup = File::open(Path::new(CGROUPS).join(group))?;
    let (target, loaded) = (cgroup.as_raw_fd() as u32, loaded.as_raw_fd() as u32);
    let attach = [target, loaded, ATTACH_CGROUP_DEVICE, ALLOW_MULTI];
    let size = size_of_val(&attach);
    // SAFETY: it reads the attributes, which live until it returns.
    let done = unsafe { libc::syscall(libc::SYS_bpf, PROG_ATTACH, attach.as_ptr(), size) };
    Ok(Errno::result(done).map(drop)?)
}

/// Denies access to the node's console in the cgroup v1 `group`. libcontainer allows it by default.
pub(super) fn deny_console(group: &Path, spec: &Spec) -> io::Result<()> {
    let is_console = |r: &Rule| (r.kind, r.major, r.minor) == (CHAR, Some(5), Some(1));
    if spec_rules(spec).is_none_or(|rules| rules.iter().any(is_console)) {
        return Ok(());
    }
    let group = Path::new(CGROUPS).join("devices").join(group);
    fs::write(group.join("devices.deny"), "c 5:1 rwm")
}

/// Returns the rules for single devices, or `None` if the spec allows all.
fn spec_rules(spec: &Spec) -> Option<Vec<Rule>> {
    let resources = spec.linux().iter().flat_map(|linux| linux.resources());
    let all = resources.flat_map(|r| r.devices().iter().flatten());
    let rule = |device: &LinuxDeviceCgroup| {
        let letters = device.access().as_deref().unwrap_or_default();
        let bits = [('m', MKNOD), ('r', READ), ('w', WRITE)].into_iter();
        let bits = bits.filter(|(letter, _)| letters.contains(*letter));
        Some(Rule {
            kind: match device.typ()? {
                LinuxDeviceType::B => BLOCK,
                _ => CHAR,
            },
            major: device.major().map(|number| number as i32),
            minor: device.minor().map(|number| number as i32),
            access: bits.map(|(_, bit)| bit).sum(),
        })
    };
    all.filter(|device| device.allow()).map(rule).collect()
}

fn default_rules() -> impl Iterator<Item = Rule> {
    let create = [BLOCK, CHAR].map(|kind| Rule {
        kind,
        major: None,
        minor: None,
        access: MKNOD,
    });
    create
        .into_iter()
        .chain(DEFAULT_DEVICES.map(|(major, minor)| Rule {
            kind: CHAR,
            major: Some(major),
            minor,
            access: ANY_ACCESS,
        }))
}

/// Returns a program that returns 1 if a rule allows the access, and otherwise 0.
fn compile(rules: impl Iterator<Item = Rule>) -> Vec<Instruction> {
    const LOAD_WORD: u8 = 0x61;
    const AND: u8 = 0x57;
    const SHIFT_RIGHT: u8 = 0x77;
    const SET: u8 = 0xb7;
    const SKIP_IF_NOT_EQUAL: u8 = 0x55;
    const SKIP_IF_ANY_BIT: u8 = 0x45;
    const EXIT: u8 = 0x95;
    let (result, context, kind, access, major, minor) = (0, 1 << 4, 2, 3, 4, 5);
    let op = |code, registers, offset, value| Instruction {
        code,
        registers,
        offset,
        value,
    };
    let mut program = vec![
        op(LOAD_WORD, context | kind, 0, 0),
        op(AND, kind, 0, 0xffff),
        op(LOAD_WORD, context | access, 0, 0),
        op(SHIFT_RIGHT, access, 0, 16),
        op(LOAD_WORD, context | major, 4, 0),
        op(LOAD_WORD, context | minor, 8, 0),
    ];
    for rule in rules {
        let forbidden = Some(ANY_ACCESS & !rule.access).filter(|bits| *bits != 0);
        let tests = [
            (SKIP_IF_NOT_EQUAL, kind, Some(rule.kind)),
            (SKIP_IF_NOT_EQUAL, major, rule.major),
            (SKIP_IF_NOT_EQUAL, minor, rule.minor),
            (SKIP_IF_ANY_BIT, access, forbidden),
        ];
        let mut to_next_rule = tests.iter().filter(|test| test.2.is_some()).count() as i16 + 2;
        for (code, register, value) in tests {
            if let Some(value) = value {
                to_next_rule -= 1;
                program.push(op(code, register, to_next_rule, value));
            }
        }
        program.extend([op(SET, result, 0, 1), op(EXIT, 0, 0, 0)]);
    }
    program.extend([op(SET, result, 0, 0), op(EXIT, 0, 0, 0)]);
    program
}
