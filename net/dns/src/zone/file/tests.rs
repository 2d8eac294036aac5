use super::*;
use crate::{Endpoint, Port, Service};
use tempfile::TempDir;

const VERSION_1: &str = r#"{"magic":"luthier-dns-records","version":1,"features":[]}
{"set":[["a","db"],{"addresses":[],"ports":[],"subsets":[{"ports":[["sql","tcp",5432]],"endpoints":[["10.42.0.2","db-0"],["fd42::3",null]]}],"alias":null}]}
{"set":[["a","docs"],{"addresses":[],"ports":[],"subsets":[],"alias":"example.test."}]}
{"set":[["a","old"],{"addresses":["10.43.0.6"],"ports":[["http","tcp",80]],"subsets":[],"alias":null}]}
"complete"
{"remove":["a","old"]}
"#;

async fn restore(directory: &TempDir) -> ZoneFile {
    let zone = Zone::new("cluster.local").unwrap();
    ZoneFile::restore(&Env::real(), directory.path().join("records"), zone).await
}

async fn restore_text(text: &str) -> Zone {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("records"), text).unwrap();
    restore(&directory).await.zone
}

fn web(last: u8) -> Service {
    Service::cluster_ip([[10, 43, 0, last].into()], [Port::new("http", "TCP", 80)])
}

fn names(zone: &Zone) -> Vec<String> {
    let keys = zone.read().keys();
    keys.into_iter().map(|(_, name)| name).collect()
}

#[tokio::test]
async fn version_1_is_written_and_read() {
    let directory = tempfile::tempdir().unwrap();
    let file = restore(&directory).await;
    let zone = &file.zone;
    let at = |ip: &str| Endpoint::new(ip.parse().unwrap(), [Port::new("sql", "TCP", 5432)]);
    let db = Service::headless([at("10.42.0.2").with_hostname("db-0"), at("fd42::3")]);
    zone.set("a", "db", db).unwrap();
    zone.set("a", "docs", Service::external_name("example.test"))
        .unwrap();
    zone.set("a", "old", web(6)).unwrap();
    assert!(file.save(None).unwrap().is_none(), "not synced yet");

    zone.set_synced();
    let saved = file.save(None).unwrap();
    zone.remove("a", "old");
    file.save(saved).unwrap();

    assert_eq!(fs::read_to_string(&file.path).unwrap(), VERSION_1);
    let restored = restore_text(VERSION_1).await;
    assert_eq!(restored.read().services, zone.read().services);
    assert_eq!(restored.read().pointers, zone.read().pointers);
}

#[tokio::test]
async fn file_cut_at_any_byte_gives_nxdomain_only_with_a_whole_snapshot() {
    let snapshot_bytes = VERSION_1.find("\n{\"remove").unwrap();
    for length in 0..VERSION_1.len() {
        let zone = restore_text(&VERSION_1[..length]).await;
        assert_eq!(zone.read().synced, length >= snapshot_bytes, "{length}");
    }
}

#[tokio::test]
async fn newer_file_gives_no_records() {
    for (old, new) in [(":1,", ":2,"), ("[]}", "[\"x\"]}")] {
        let zone = restore_text(&VERSION_1.replacen(old, new, 1)).await;
        assert!(names(&zone).is_empty());
        assert!(!zone.read().synced);
    }
}

#[tokio::test]
async fn sync_removes_the_restored_services_that_the_source_lacks() {
    let zone = restore_text(VERSION_1).await;

    zone.set("a", "docs", Service::external_name("example.test"))
        .unwrap();
    assert_eq!(names(&zone), ["db", "docs"]);
    zone.set_synced();

    assert_eq!(names(&zone), ["docs"]);
}

#[tokio::test]
async fn changes_of_a_large_zone_write_a_line_each_and_at_most_double_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = restore(&directory).await;
    for n in 0..3000 {
        file.zone.set("a", &format!("s{n}"), web(n as u8)).unwrap();
    }
    file.zone.set_synced();
    let mut saved = file.save(None).unwrap().unwrap();

    let mut rewrites = 0;
    for n in 0..4000 {
        file.zone.set("a", "busy", web(n as u8)).unwrap();
        saved = file.save(Some(saved)).unwrap().unwrap();
        rewrites += usize::from(saved.last_write_bytes > 200);
        assert!(saved.log_bytes < saved.snapshot_bytes + 200);
    }

    assert_eq!(rewrites, 1);
}

#[tokio::test]
async fn file_that_is_emptied_while_in_use_is_rewritten() {
    let directory = tempfile::tempdir().unwrap();
    let file = restore(&directory).await;
    file.zone.set("a", "web", web(7)).unwrap();
    file.zone.set_synced();
    let saved = file.save(None).unwrap();

    fs::write(&file.path, "").unwrap();
    file.save(saved).unwrap();

    assert_eq!(names(&restore(&directory).await.zone), ["web"]);
}

#[tokio::test]
async fn foreign_file_that_appears_at_a_free_path_is_kept() {
    for name in ["records", "records.custom"] {
        let directory = tempfile::tempdir().unwrap();
        let file = restore(&directory).await;
        let path = directory.path().join(name);
        fs::write(&path, "mine").unwrap();
        file.zone.set_synced();

        file.save(None).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"mine");

        fs::remove_file(&path).unwrap();
        file.save(None).unwrap();
    }
}
