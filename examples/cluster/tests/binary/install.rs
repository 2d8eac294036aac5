//! The files that `luthier install` writes.

use crate::workdir::{Workdir, error_of};
use luthier_lab::output;
use std::{fs, os::unix::fs::MetadataExt};

#[test]
fn install_keeps_secrets_out_of_the_unit_and_leaves_a_foreign_unit_alone() {
    let dir = Workdir::new();
    let mut install = dir.luthier("install --no-start --unit-dir . agent -s https://a:1 -t hidden");
    install.args(["-d", "/a %b$c"]);

    // The second run replaces the unit of the first.
    for _ in 0..2 {
        let printed = output(&mut install).unwrap();
        assert!(!printed.contains("hidden"), "{printed}");
    }
    let unit = dir.read("luthier.service");
    assert!(unit.contains(r#""--data-dir=/a %%b$$c""#), "{unit}");
    assert!(!unit.contains("hidden"), "{unit}");

    let variables = dir.read("luthier.service.env");
    let tokens = Vec::from_iter(variables.lines().filter(|line| line.contains("TOKEN")));
    assert_eq!(tokens, [r#"LUTHIER_TOKEN="hidden""#]);
    let file = fs::metadata(dir.path().join("luthier.service.env")).unwrap();
    assert_eq!(file.mode() & 0o7777, 0o600);

    dir.file("luthier.service", "[Unit]");
    assert!(error_of(&mut install).contains("move it away"));
    assert_eq!(dir.read("luthier.service"), "[Unit]");
}
