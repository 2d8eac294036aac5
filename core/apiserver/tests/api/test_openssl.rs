//! Certificates as users make them.

use luthier_pki::Credentials;
use std::process::Command;

pub(super) const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
pub(super) const P521: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-521";

/// Makes a CA and a leaf with these options of `openssl req`, and returns the CA's certificate and
/// the leaf. Returns `None`, and reports the skip, without openssl.
pub(super) fn chain(authority: &str, leaf: &str) -> Option<(String, Credentials)> {
    let Ok(help) = Command::new("openssl").args(["req", "-help"]).output() else {
        eprintln!("SKIPPED a test of certificates: openssl is not installed");
        return None;
    };
    // A leaf without extensions is of version 1. From openssl 3.2 on that must be asked for.
    let help = [help.stdout, help.stderr].concat();
    let has_option = String::from_utf8_lossy(&help).contains("-x509v1");
    let version = if has_option { "-x509v1" } else { "" };

    let folder = tempfile::tempdir().unwrap();
    for options in [
        format!(
            "-keyout ca.key -out ca.crt -subj /CN=ca -addext basicConstraints=CA:TRUE {authority}"
        ),
        format!("-keyout key -out crt -subj /CN=leaf -CA ca.crt -CAkey ca.key {version} {leaf}"),
    ] {
        let mut command = Command::new("openssl");
        command.args(["req", "-x509", "-nodes", "-config", "/dev/null"]);
        let command = command
            .args(options.split_whitespace())
            .current_dir(&folder);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let read = |name| std::fs::read_to_string(folder.path().join(name)).unwrap();
    Some((
        read("ca.crt"),
        Credentials::new(read("crt"), read("key")).unwrap(),
    ))
}
