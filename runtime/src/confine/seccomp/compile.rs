//! Compiles a policy to one BPF program.
//!
//! seccompiler generates the comparisons of arguments. Its whole filters do not fit a profile: they
//! have one action for all rules and one architecture, and let x32 calls past a list of denials. So
//! the dispatch on architecture and number is generated here.

use super::{Abi, Action, Policy, Rule, SeccompFilter, Syscall};
use nix::libc::{BPF_ABS, BPF_JA, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
use seccompiler::{BpfProgram, SeccompCmpArgLen, SeccompCondition, SeccompRule};
use std::collections::BTreeMap;

/// The kernel's `BPF_MAXINSNS`.
const MAX_INSTRUCTIONS: usize = 4096;
/// Offsets in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
/// Calls of x32 have the architecture of x86_64, and this bit in their number.
const X32_BIT: u32 = 0x4000_0000;
/// The first of arm's private calls, which are outside the sequence in which calls are added.
const ARM_PRIVATE: u32 = 0xf_0000;

/// The calls of i386 that perform others, named by an argument.
const MULTIPLEXERS: [(&str, &str); 2] = [
    (
        "socketcall",
        "accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom \
         recvmmsg recvmsg send sendmmsg sendmsg sendto setsockopt shutdown socket socketpair",
    ),
    (
        "ipc",
        "msgctl msgget msgrcv msgsnd semctl semget semop semtimedop shmat shmctl shmdt shmget",
    ),
];

type Code = Vec<(u16, u8, u8, u32)>;

pub(super) fn filter(policy: &Policy) -> Result<SeccompFilter, String> {
    let mut program = vec![statement(BPF_LD | BPF_W | BPF_ABS, ARCH_OFFSET)];
    for abi in &policy.abis {
        let section = section(policy, *abi)?;
        program.push(((BPF_JMP | BPF_JEQ) as u16, 1, 0, abi.audit_value()));
        program.push(statement(BPF_JMP | BPF_JA, section.len() as u32));
        program.extend(section);
    }
    program.push(statement(BPF_RET, Action::KILL.0));
    if program.len() > MAX_INSTRUCTIONS {
        let count = program.len();
        return Err(format!(
            "it needs {count} instructions, and the kernel allows {MAX_INSTRUCTIONS}"
        ));
    }
    let flags = policy.flags;
    Ok(SeccompFilter { program, flags })
}

/// Returns the code for all calls of one convention. Each path through it returns.
fn section(policy: &Policy, abi: Abi) -> Result<Code, String> {
    let mut code = vec![statement(BPF_LD | BPF_W | BPF_ABS, NUMBER_OFFSET)];
    for (last, body) in ranges(policy, abi)? {
        if last < u32::MAX {
            code.push(((BPF_JMP | BPF_JGT) as u16, 0, 1, last));
            code.push(statement(BPF_JMP | BPF_JA, body.len() as u32));
        }
        code.extend(body);
    }
    Ok(code)
}

/// Divides all numbers into ranges, and returns the last number and the code of each.
fn ranges(policy: &Policy, abi: Abi) -> Result<Vec<(u32, Code)>, String> {
    let mut by_number = BTreeMap::<_, Vec<_>>::new();
    for rule in &policy.rules {
        if let Some(number) = rule.syscall.number(abi) {
            by_number.entry(number).or_default().push(rule);
        }
    }
    let returning = |action: Action| vec![statement(BPF_RET, action.0)];
    let mut bodies = BTreeMap::new();
    for number in bypasses(policy, abi) {
        bodies.insert(number, returning(Action::ENOSYS));
    }
    for (number, rules) in by_number {
        bodies.insert(number, body(rules, policy.default, abi)?);
    }
    let newest = bodies.keys().copied().rfind(|n| *n < ARM_PRIVATE);
    let unnamed = |number| {
        if policy.default.denies() && newest.is_some_and(|n| number > n) {
            returning(Action::ENOSYS)
        } else {
            returning(policy.default)
        }
    };
    let mut ranges: Vec<(u32, Code)> = Vec::new();
    let mut extend_to = |last, body| match ranges.last_mut() {
        Some(previous) if previous.1 == body => previous.0 = last,
        _ => ranges.push((last, body)),
    };
    let mut next = 0;
    for (number, body) in bodies {
        if number > next {
            extend_to(number - 1, unnamed(next));
        }
        extend_to(number, body);
        next = number + 1;
    }
    extend_to(X32_BIT - 1, unnamed(next));
    extend_to(u32::MAX, returning(Action::ENOSYS));
    Ok(ranges)
}

/// Lists the multiplexers through which a call that the policy denies would be allowed by default.
fn bypasses(policy: &Policy, abi: Abi) -> impl Iterator<Item = u32> {
    MULTIPLEXERS.into_iter().filter_map(move |(name, calls)| {
        let denied = policy.rules.iter().filter(|rule| rule.action.denies());
        let mut denied = denied.map(|rule| rule.syscall.name);
        let is_bypass =
            !policy.default.denies() && denied.any(|name| calls.split(' ').any(|c| c == name));
        Syscall::named(name).filter(|_| is_bypass)?.number(abi)
    })
}

/// Returns the code for one call: its rules, the most restrictive first.
fn body(mut rules: Vec<&Rule>, default: Action, abi: Abi) -> Result<Code, String> {
    rules.retain(|rule| !rule.conditions.is_empty() || rule.action != default);
    rules.sort_by_key(|rule| (rule.action.rank(), rule.conditions.is_empty()));
    let width = if abi == abi.compat() {
        SeccompCmpArgLen::Dword
    } else {
        SeccompCmpArgLen::Qword
    };
    let mut code = Code::new();
    for rule in rules {
        if rule.conditions.is_empty() {
            code.push(statement(BPF_RET, rule.action.0));
            return Ok(code);
        }
        let conditions = rule.conditions.iter().cloned();
        let conditions = conditions
            .map(|(index, op, value)| SeccompCondition::new(index, width.clone(), op, value));
        let compiled = conditions
            .collect::<Result<_, _>>()
            .and_then(SeccompRule::new);
        // On a match it reaches the next instruction, and otherwise skips that one
        let compiled = BpfProgram::from(compiled.map_err(|e| e.to_string())?);
        code.extend(compiled.iter().map(|i| (i.code, i.jt, i.jf, i.k)));
        code.push(statement(BPF_RET, rule.action.0));
    }
    code.push(statement(BPF_RET, default.0));
    Ok(code)
}

fn statement(code: u32, k: u32) -> (u16, u8, u8, u32) {
    (code as u16, 0, 0, k)
}
