//! Runs compiled filters in an interpreter, which also covers the other architecture.

use super::*;
use proptest::prelude::*;
use serde_json::{Value, json};

const ABIS: [Abi; 4] = [Abi::X86_64, Abi::I386, Abi::Aarch64, Abi::Arm];

fn run(filter: &SeccompFilter, abi: Abi, number: u32, args: &[u64]) -> Action {
    let mut data = vec![number, abi.audit_value(), 0, 0];
    data.extend(args.iter().flat_map(|a| [*a as u32, (a >> 32) as u32]));
    data.resize(16, 0);
    let (mut at, mut value) = (0, 0);
    loop {
        let (code, if_true, if_false, k) = filter.program[at];
        let jump = |holds| usize::from(if holds { if_true } else { if_false });
        at += 1;
        match code {
            0x20 => value = data[k as usize / 4],
            0x54 => value &= k,
            0x05 => at += k as usize,
            0x15 => at += jump(value == k),
            0x25 => at += jump(value > k),
            0x35 => at += jump(value >= k),
            0x06 => return Action(k),
            _ => panic!("unknown instruction {code:#x}"),
        }
    }
}

fn call(filter: &SeccompFilter, abi: Abi, name: &str, args: &[u64]) -> Action {
    let number = Syscall::named(name).unwrap().number(abi).unwrap();
    run(filter, abi, number, args)
}

fn default_filter(abi: Abi, granted: CapabilitySet) -> SeccompFilter {
    let native = ABIS[abi as usize & !1];
    compile::filter(&default::policy(native, granted)).unwrap()
}

fn compiled(profile: &Value) -> Result<SeccompFilter, String> {
    let (text, granted) = (profile.to_string(), CapabilitySet::container_default());
    let policy = profile::parse(text.as_bytes(), Abi::X86_64, granted, Some((6, 1)))?;
    compile::filter(&policy)
}

fn allowing_all_but(entries: Value) -> Value {
    json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": entries })
}

#[test]
fn table_is_sorted_and_agrees_with_libc() {
    assert!(Syscall::all().is_sorted_by_key(|call| call.name));
    let rows = include_str!("syscalls.txt").lines();
    let rows = rows.filter(|line| !line.starts_with('#')).count();
    assert_eq!(Syscall::all().len(), rows);
    let number = |name| Syscall::named(name)?.number(Abi::NATIVE?).map(i64::from);
    assert_eq!(number("unshare"), Some(libc::SYS_unshare));
    assert_eq!(number("clone3"), Some(libc::SYS_clone3));
}

#[test]
fn default_profile_denies_namespaces_keys_and_modules_on_every_architecture() {
    for abi in ABIS {
        let filter = default_filter(abi, CapabilitySet::container_default());
        let call = |name, args: &[u64]| call(&filter, abi, name, args);
        for name in ["read", "execve", "openat2", "chroot", "ptrace", "mseal"] {
            assert_eq!(call(name, &[]), Action::ALLOW, "{abi:?} {name}");
        }
        let denied = "unshare setns mount pivot_root keyctl bpf init_module io_uring_setup \
            userfaultfd open_by_handle_at kexec_load reboot swapon perf_event_open";
        for name in denied.split(' ') {
            assert_eq!(call(name, &[]), Action::EPERM, "{abi:?} {name}");
        }
        assert_eq!(call("clone", &[libc::CLONE_VM as u64]), Action::ALLOW);
        assert_eq!(call("clone", &[libc::CLONE_NEWUSER as u64]), Action::EPERM);
        assert_eq!(call("clone3", &[]), Action::ENOSYS);
        assert_eq!(call("personality", &[8]), Action::ALLOW);
        assert_eq!(call("personality", &[0x4_0000]), Action::EPERM);
        assert_eq!(call("socket", &[libc::AF_INET as u64]), Action::ALLOW);
        let vsock = libc::AF_VSOCK as u64 | 1 << 32;
        assert_eq!(call("socket", &[vsock]), Action::EPERM);
        assert_eq!(run(&filter, abi, 600, &[]), Action::ENOSYS, "a newer call");
    }
}

#[test]
fn default_profile_follows_the_capabilities() {
    let abi = Abi::X86_64;
    let none = default_filter(abi, CapabilitySet::default());
    assert_eq!(call(&none, abi, "chroot", &[]), Action::EPERM);
    let admin = default_filter(abi, CapabilitySet::default().with("SYS_ADMIN"));
    for name in ["clone", "clone3", "mount", "unshare", "bpf"] {
        let args = [libc::CLONE_NEWUSER as u64];
        assert_eq!(call(&admin, abi, name, &args), Action::ALLOW, "{name}");
    }
    assert_eq!(call(&admin, abi, "keyctl", &[]), Action::EPERM);
}

#[test]
fn profile_has_several_actions_and_the_most_restrictive_match_counts() {
    let second_is = |value| json!([{ "index": 1, "value": value, "op": "SCMP_CMP_EQ" }]);
    let filter = compiled(&allowing_all_but(json!([
        { "names": ["chmod", "mkdir"], "action": "SCMP_ACT_LOG", "args": null },
        { "name": "chmod", "action": "SCMP_ACT_ERRNO", "errnoRet": 38, "args": second_is(1) },
        { "names": ["chmod"], "action": "SCMP_ACT_KILL_PROCESS", "args": second_is(2) },
    ])))
    .unwrap();
    let call = |name, mode| call(&filter, Abi::X86_64, name, &[0, mode]);
    assert_eq!(call("chmod", 0), Action(libc::SECCOMP_RET_LOG));
    assert_eq!(call("chmod", 1), Action::ENOSYS);
    assert_eq!(call("chmod", 2), Action::KILL);
    assert_eq!(call("mkdir", 2), Action(libc::SECCOMP_RET_LOG));
    assert_eq!(call("mseal", 0), Action::ALLOW);
}

#[test]
fn conditions_must_all_hold_unless_they_repeat_an_argument() {
    let is = |index, value| json!({ "index": index, "value": value, "op": "SCMP_CMP_EQ" });
    let filter = compiled(&allowing_all_but(json!([
        { "names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": [is(0, 1), is(1, 9)] },
        { "names": ["dup"], "action": "SCMP_ACT_ERRNO", "args": [is(0, 1), is(0, 2)] },
    ])))
    .unwrap();
    let denied = |name, args: &[u64]| call(&filter, Abi::X86_64, name, args).denies();
    assert!(denied("kill", &[1, 9]) && !denied("kill", &[1, 0]) && !denied("kill", &[0, 9]));
    assert!(denied("dup", &[1]) && denied("dup", &[2]) && !denied("dup", &[3]));
}

#[test]
fn denied_call_is_not_reachable_through_x32_or_i386() {
    let mut profile =
        allowing_all_but(json!([{ "names": ["socket"], "action": "SCMP_ACT_ERRNO" }]));
    let native_only = compiled(&profile).unwrap();
    assert!(run(&native_only, Abi::X86_64, 0x4000_0000 | 41, &[]).denies());
    assert_eq!(call(&native_only, Abi::I386, "read", &[]), Action::KILL);
    profile["archMap"] =
        json!([{ "architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"] }]);
    let both = compiled(&profile).unwrap();
    assert_eq!(call(&both, Abi::I386, "read", &[]), Action::ALLOW);
    assert_eq!(call(&both, Abi::I386, "socket", &[]), Action::EPERM);
    assert!(call(&both, Abi::I386, "socketcall", &[]).denies());
}

#[test]
fn includes_and_excludes_select_by_capability_architecture_and_kernel() {
    for (selector, holds) in [
        (json!({ "caps": ["CAP_CHOWN"] }), true),
        (json!({ "caps": ["CAP_SYS_ADMIN"] }), false),
        (json!({ "arches": ["amd64", "x32"] }), true),
        (json!({ "arches": ["arm64"] }), false),
        (json!({ "minKernel": "4.8" }), true),
        (json!({ "minKernel": "6.10" }), false),
    ] {
        for (field, applies) in [("includes", holds), ("excludes", !holds)] {
            let entry = json!({ "names": ["sync"], "action": "SCMP_ACT_ERRNO", field: selector });
            let filter = compiled(&allowing_all_but(json!([entry]))).unwrap();
            let denied = call(&filter, Abi::X86_64, "sync", &[]).denies();
            assert_eq!(denied, applies, "{entry}");
        }
    }
}

#[test]
fn profile_that_cannot_be_enforced_is_rejected_with_the_cause() {
    let deny = |args| json!({ "names": ["kill"], "action": "SCMP_ACT_ERRNO", "args": args });
    let many = (0..700).map(|n| json!({ "value": n, "op": "SCMP_CMP_EQ" }));
    for (entry, cause) in [
        (json!({ "action": "SCMP_ACT_NOTIFY" }), "SCMP_ACT_NOTIFY"),
        (json!({ "action": "SCMP_ACT_LOG", "nams": [] }), "nams"),
        (json!({ "action": "SCMP_ACT_KILL", "name": "mkdr" }), "mkdr"),
        (deny(json!([{ "op": "EQ" }])), "operator EQ"),
        (deny(json!([{ "index": 6, "op": "SCMP_CMP_EQ" }])), "index"),
        (deny(many.collect()), "the kernel allows 4096"),
    ] {
        let error = compiled(&allowing_all_but(json!([entry]))).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    for path in ["/no/such/profile", "/dev/zero", "relative.json"] {
        let config = ContainerConfig::new("c", "i").with_seccomp(Seccomp::Localhost(path.into()));
        let error = SeccompFilter::of(&config, CapabilitySet::default()).unwrap_err();
        assert!(error.starts_with(&format!("seccompProfile {path}: ")));
    }
}

proptest! {
    #[test]
    fn comparisons_agree_with_those_of_integers(halves in prop::array::uniform4(0u64..3)) {
        let (given, value) = (halves[0] << 32 | halves[1], halves[2] << 32 | halves[3]);
        for (op, holds) in [
            ("EQ", given == value),
            ("NE", given != value),
            ("LT", given < value),
            ("LE", given <= value),
            ("GT", given > value),
            ("GE", given >= value),
            ("MASKED_EQ", given & value == 0),
        ] {
            let args = json!([{ "index": 2, "value": value, "op": format!("SCMP_CMP_{op}") }]);
            let entry = json!({ "names": ["read"], "action": "SCMP_ACT_ERRNO", "args": args });
            let filter = compiled(&allowing_all_but(json!([entry]))).unwrap();
            prop_assert_eq!(call(&filter, Abi::X86_64, "read", &[0, 0, given]).denies(), holds);
        }
    }
}
