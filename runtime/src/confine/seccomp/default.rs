//! The `RuntimeDefault` profile. It allows the same calls as containerd's default.

use super::{Abi, Action, CapabilitySet, Policy, Rule, Syscall};
use nix::libc;
use seccompiler::SeccompCmpOp::MaskedEq;

const NAMESPACE_FLAGS: i32 = libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET;

/// `PER_LINUX` and `PER_LINUX32`, each also with `UNAME26`, and the query.
const PERSONALITIES: [u64; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// The kernel ignores the upper half of an `int`, so a comparison must too.
const INT_MASK: u64 = 0xffff_ffff;

pub(super) fn policy(native: Abi, granted: CapabilitySet) -> Policy {
    let is_admin = granted.contains("SYS_ADMIN");
    let mut rules = Vec::new();
    for syscall in Syscall::all() {
        let mut add = |conditions, action| {
            rules.push(Rule {
                syscall,
                conditions,
                action,
            });
        };
        let first = |mask, value| vec![(0, MaskedEq(mask), value)];
        let mut requirements = syscall.by_default.split(',');
        if requirements.any(|requirement| requirement == "allow" || granted.contains(requirement)) {
            add(Vec::new(), Action::ALLOW);
        }
        match syscall.name {
            "clone" if !is_admin => add(first(NAMESPACE_FLAGS as u64, 0), Action::ALLOW),
            // Its flags are behind a pointer. On ENOSYS, C libraries fall back to clone.
            "clone3" if !is_admin => add(Vec::new(), Action::ENOSYS),
            "personality" => {
                for value in PERSONALITIES {
                    add(first(INT_MASK, value), Action::ALLOW);
                }
            }
            // No namespace confines these families
            "socket" => {
                for family in [libc::AF_ALG, libc::AF_VSOCK] {
                    add(first(INT_MASK, family as u64), Action::EPERM);
                }
            }
            _ => {}
        }
    }
    Policy {
        default: Action::EPERM,
        abis: vec![native, native.compat()],
        rules,
        flags: super::profile::DEFAULT_FLAGS,
    }
}
