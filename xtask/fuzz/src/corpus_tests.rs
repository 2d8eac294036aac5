use flate2::read::GzDecoder;
use std::{fs::File, io::Read, path::Path};

/// Replays a corpus, which must have both accepted and rejected inputs.
fn replay(name: &str, target: fn(&[u8]) -> bool) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{name}.tar.gz"));
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path).unwrap()));
    let (mut accepted, mut rejected) = (0, 0);
    for entry in archive.entries().unwrap() {
        let (mut entry, mut input) = (entry.unwrap(), vec![]);
        entry.read_to_end(&mut input).unwrap();
        let Ok(is_accepted) = std::panic::catch_unwind(|| target(&input)) else {
            panic!("{name} fails on {}", entry.path().unwrap().display());
        };
        *if is_accepted {
            &mut accepted
        } else {
            &mut rejected
        } += 1;
    }
    assert!(accepted > 1 && rejected > 1, "{accepted} and {rejected}");
}

#[test]
fn json_corpus_replays() {
    replay("json", crate::json);
}

#[test]
fn yaml_corpus_replays() {
    replay("yaml", crate::yaml);
}

#[test]
fn protobuf_corpus_replays() {
    replay("protobuf", crate::protobuf);
}

#[test]
fn patch_corpus_replays() {
    replay("patch", crate::patch);
}

#[test]
fn selector_corpus_replays() {
    replay("selector", crate::selector);
}

#[test]
fn spdy_corpus_replays() {
    replay("spdy", crate::spdy);
}
