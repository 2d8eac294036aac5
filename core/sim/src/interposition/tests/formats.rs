//! The check of an executable's format.

use super::*;
use crate::interposition::{check_virtual_time, library};
use std::{
    fs,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
};

const GLIBC: &str = "/lib64/ld-linux-x86-64.so.2";

/// Returns an ELF file for this processor with a loader, unless that is empty, and one section.
fn binary(loader: &str, section: &str) -> Vec<u8> {
    let mut file = vec![0; 512];
    let mut put = |at: usize, bytes: &[u8]| file[at..][..bytes.len()].copy_from_slice(bytes);
    put(0, &library::BYTES[..24]);
    // The tables of segments and of sections, and their lengths.
    put(32, &[64]);
    put(40, &[128]);
    put(56, &[u8::from(!loader.is_empty())]);
    put(60, &[1]);
    // The segment's type, place and size.
    put(64, &[libc::PT_INTERP as u8]);
    put(72, &[192]);
    put(96, &[loader.len() as u8]);
    put(192, loader.as_bytes());
    // The section's place and size.
    put(152, &[240]);
    put(160, &[section.len() as u8]);
    put(240, section.as_bytes());
    file
}

fn install(folder: &Path, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = folder.join(name);
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[test]
fn check_accepts_dynamic_programs_and_names_what_is_wrong_with_others() {
    let folder = tempfile::tempdir().unwrap();
    let script = |text: &str| {
        text.replace('@', folder.path().to_str().unwrap())
            .into_bytes()
    };
    let mut foreign = binary(GLIBC, ".text");
    foreign[18] = libc::EM_S390 as u8;

    let cases = [
        ("sh", binary(GLIBC, ".text"), "accepted"),
        ("python", binary(GLIBC, ".text"), "accepted"),
        ("static", binary("", ".text"), "linked statically"),
        ("go", binary("", ".gopclntab"), "is a Go program"),
        ("cgo", binary(GLIBC, ".go.buildinfo"), "is a Go program"),
        (
            "alpine",
            binary("/lib/ld-musl-x86_64.so.1", ".text"),
            "ld-musl",
        ),
        ("foreign", foreign, "another architecture"),
        (
            "cut",
            binary(GLIBC, ".text")[..100].to_vec(),
            "neither a whole",
        ),
        ("empty", vec![], "neither a whole"),
        ("kopf", script("#! @/python -u\n"), "accepted"),
        (
            "indirect",
            script("#!/usr/bin/env -S A=b @/cgo -v\n"),
            "cgo is a Go program",
        ),
        ("orphan", script("#!@/gone\n"), "gone does not exist"),
        ("loop", script("#!@/loop\n"), "too many"),
        (
            "wrapper",
            script("#!@/sh\ncd / && A=b exec operator\n"),
            "accepted",
        ),
        (
            "parent",
            script("#!@/sh\nexec 2>&1\nkubectl exec pod\n"),
            "hand over",
        ),
    ];
    for (name, content, expected) in cases {
        let result = check_virtual_time(&install(folder.path(), name, content));
        let verdict = result.map_or_else(|cause| cause.to_string(), |()| "accepted".to_owned());
        assert!(verdict.contains(expected), "{name}: {verdict}");
    }
    assert!(
        check_virtual_time(folder.path())
            .unwrap_err()
            .is_unreadable()
    );
}

#[test]
fn go_program_is_refused_at_the_start_and_behind_a_wrapper() {
    let wrapper = program(|| {
        panic!(
            "{}",
            process::Command::new(env::var("NEXT").unwrap()).exec()
        )
    });
    let folder = tempfile::tempdir().unwrap();
    let go = install(folder.path(), "manager", binary(GLIBC, ".go.buildinfo"));

    for program in [Main::executable(&go), wrapper.with_env("NEXT", &go)] {
        let result = crate::run(1, async |sim| {
            program
                .run("p", &sim.env, &mut Recorder::new(&sim.env))
                .await
        });
        let message = result.unwrap_err().to_string();
        assert!(message.contains("manager is a Go program"), "{message}");
    }
}
