//! Finds the setting by which a machine forbids user namespaces.

use crate::{Error, ErrorKind};
use std::{fs, path::Path};

const MAX_COUNTS: [&str; 3] = [
    "user.max_user_namespaces",
    "user.max_mnt_namespaces",
    "user.max_net_namespaces",
];
/// The switch of Debian's kernels, and of hardened ones.
const UNPRIVILEGED_CLONE: &str = "kernel.unprivileged_userns_clone";
/// The switch of Ubuntu 24.04, under which a namespace can be created but gives no capability.
const APPARMOR_RESTRICTION: &str = "kernel.apparmor_restrict_unprivileged_userns";

/// Returns the error for a step that the kernel has refused with `refusal`.
pub fn explain(refusal: &str) -> Error {
    let read = |name: &str| {
        let text = fs::read_to_string(Path::new("/proc/sys").join(name.replace('.', "/")));
        text.ok()?.trim().parse().ok()
    };
    let program = std::env::current_exe().unwrap_or_default();
    diagnose(refusal, read, &program)
}

fn diagnose(refusal: &str, sysctl: impl Fn(&str) -> Option<u64>, program: &Path) -> Error {
    let turned_off = |name: &str, value: u32| {
        Error::lack(
            ErrorKind::Forbidden,
            format!("user namespaces are forbidden here, because the sysctl {name} is 0"),
            format!("run `sudo sysctl -w {name}={value}`, and keep that in /etc/sysctl.d"),
        )
    };
    if let Some(name) = MAX_COUNTS.iter().find(|name| sysctl(name) == Some(0)) {
        return turned_off(name, 15_000);
    }
    if sysctl(UNPRIVILEGED_CLONE) == Some(0) {
        return turned_off(UNPRIVILEGED_CLONE, 1);
    }

    if sysctl(APPARMOR_RESTRICTION) == Some(1) {
        return Error::lack(
            ErrorKind::Forbidden,
            "user namespaces are forbidden here, because AppArmor restricts them",
            format!(
                "write `abi <abi/4.0>, profile luthier \"{}\" flags=(unconfined) {{ userns, }}` to \
                 /etc/apparmor.d/luthier and run `sudo apparmor_parser -r /etc/apparmor.d/luthier`, \
                 or allow them for all programs with `sudo sysctl -w {APPARMOR_RESTRICTION}=0`",
                program.display()
            ),
        );
    }

    Error::lack(
        ErrorKind::Forbidden,
        format!("user namespaces are forbidden here ({refusal})"),
        format!(
            "in a container, run it with --privileged. Otherwise leave any chroot or seccomp \
             filter, or raise the sysctl {}",
            MAX_COUNTS[0]
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_that_forbids_user_namespaces_has_its_own_remedy() {
        for (name, value, remedy) in [
            (MAX_COUNTS[0], 0, "-w user.max_user_namespaces=15000"),
            (MAX_COUNTS[2], 0, "-w user.max_net_namespaces=15000"),
            (UNPRIVILEGED_CLONE, 0, "unprivileged_userns_clone=1"),
            (
                APPARMOR_RESTRICTION,
                1,
                "\"/opt/luthier\" flags=(unconfined) { userns, }",
            ),
            (APPARMOR_RESTRICTION, 0, "--privileged"),
        ] {
            let sysctl = |asked: &str| (asked == name).then_some(value);
            let error = diagnose("refused", sysctl, Path::new("/opt/luthier"));

            assert_eq!(error.kind(), ErrorKind::Forbidden);
            assert!(error.remedy().unwrap().contains(remedy), "{error}");
        }
    }
}
