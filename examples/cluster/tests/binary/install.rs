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

#[test]
fn unit_requires_the_disks_of_its_directories_from_flags_and_configuration_and_behind_links() {
    let dir = Workdir::new();
    let root = dir.path().canonicalize().unwrap();
    let shown = root.display();
    dir.file(
        "config.yaml",
        &format!("data-dir: {shown}/data\netcd-snapshot-dir: /mnt/a b%\n"),
    );
    std::os::unix::fs::symlink("absent/../disk/luthier", root.join("data")).unwrap();

    let words = "install --no-start --unit-dir . server -c config.yaml --default-local-storage-path volumes";
    output(&mut dir.luthier(words)).unwrap();

    let unit = dir.read("luthier.service");
    let section = unit.split("[Service]").next().unwrap();
    let required = Vec::from_iter(
        section
            .lines()
            .filter_map(|line| line.strip_prefix("RequiresMountsFor=")),
    );
    for name in ["data", "data/storage", "disk/luthier", "volumes"] {
        assert!(required.contains(&&*format!("{shown}/{name}")), "{unit}");
    }
    assert!(required.contains(&r#""/mnt/a b%%""#), "{unit}");
}

#[test]
fn password_of_a_database_is_in_no_unit_and_in_no_error() {
    let dir = Workdir::new();
    let install = "install --no-start --unit-dir . server --datastore-endpoint";
    for (url, inherited) in [
        ("postgres://u:hid,den@a,b/d", "other"),
        ("postgres://u@a,b/d?password=hid,den", "other"),
        ("postgres://u@a,b/d", "hid,den"),
    ] {
        let mut command = dir.luthier(&format!("{install} {url}"));
        output(command.env("PGPASSWORD", inherited)).unwrap();

        let unit = dir.read("luthier.service");
        assert!(
            unit.contains("=postgres://u@a,b/d") && !unit.contains("hid"),
            "{unit}"
        );
        let variables = dir.read("luthier.service.env");
        assert!(variables.contains(r#"PGPASSWORD="hid,den""#), "{variables}");
    }

    for malformed in [
        "postgresql+psycopg://u:hid,den@a/d",
        "postgre://u:hid,den@a/d",
        "host=a password=hidden",
    ] {
        let mut server = dir.luthier("server --disable-agent --datastore-endpoint");
        let error = error_of(server.arg(malformed));
        assert!(!error.contains("hid"), "{error}");
    }
}
