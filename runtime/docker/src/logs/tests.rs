use super::*;
use std::ops::Range;
use tempfile::TempDir;

struct Files(TempDir);

impl Files {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn open(&self) -> LogCopier {
        LogCopier::open(&self.path("d"), &self.path("0.log"), &self.path("cursor")).unwrap()
    }

    fn write(&self, numbers: Range<u32>) {
        let mut file = open_target(&self.path("d")).unwrap();
        for n in numbers {
            let time = format!("2026-01-01T00:00:00.{n:09}Z");
            writeln!(
                file,
                r#"{{"log":"{n}\n","stream":"stdout","time":"{time}"}}"#
            )
            .unwrap();
        }
    }

    fn rotate(&self) {
        for (from, to) in [("d.3", "d.4"), ("d.2", "d.3"), ("d.1", "d.2"), ("d", "d.1")] {
            #[expect(clippy::disallowed_methods, reason = "rotates a log")]
            let _ = fs::rename(self.path(from), self.path(to));
        }
    }

    fn numbers(&self, name: &str) -> Vec<u32> {
        let text = fs::read_to_string(self.path(name)).unwrap();
        let number = |line: &str| line[30..].strip_prefix(" stdout F ")?.parse().ok();
        text.lines().map(|line| number(line).expect(line)).collect()
    }
}

#[test]
fn partial_and_torn_entries_are_converted() {
    let entries = br#"{"log":"a\u003c","stream":"stdout","time":"2026-01-01T00:00:00.5Z"}
garbage
{"log":"to{"log":"b\r\n","stream":"stderr","attrs":{},"time":"2026-01-01T00:00:01Z"}
"#;
    let expected = "2026-01-01T00:00:00.500000000Z stdout P a<\n\
                    2026-01-01T00:00:01.000000000Z stderr F b\r\n";
    assert_eq!(String::from_utf8(convert(entries)).unwrap(), expected);
}

#[test]
fn rotations_by_docker_lose_no_line_with_or_without_a_restart() {
    for restarts in [false, true] {
        let files = Files::new();
        let mut copier = files.open();
        files.write(0..5);
        copier.copy_all().unwrap();
        for n in 1..5 {
            files.write(n * 5..n * 5 + 5);
            files.rotate();
        }
        files.write(25..20_000);
        if restarts {
            drop(copier);
            copier = files.open();
        }
        copier.copy_all().unwrap();
        assert!(files.numbers("0.log").into_iter().eq(0..20_000));
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "rotates a log")]
fn crash_at_any_byte_of_a_write_doubles_no_line_even_if_the_log_is_then_renamed() {
    for (written, renames) in (0..=84).flat_map(|n| [(n, false), (n, true)]) {
        let files = Files::new();
        files.write(0..1);
        files.open().copy_all().unwrap();
        let cursor = fs::read(files.path("cursor")).unwrap();
        files.write(1..3);
        files.open().copy_all().unwrap();
        fs::write(files.path("cursor"), cursor).unwrap();
        open_target(&files.path("0.log"))
            .unwrap()
            .set_len(42 + written)
            .unwrap();
        if renames {
            fs::rename(files.path("0.log"), files.path("old")).unwrap();
        } else {
            fs::write(files.path("old"), "").unwrap();
        }
        files.write(3..4);
        files.open().copy_all().unwrap();
        assert_eq!(
            [files.numbers("old"), files.numbers("0.log")].concat(),
            [0, 1, 2, 3]
        );
    }
}

#[test]
fn truncated_source_is_read_from_its_beginning() {
    for end in [3, 9] {
        let files = Files::new();
        let mut copier = files.open();
        files.write(0..2);
        copier.copy_all().unwrap();
        fs::write(files.path("d"), "").unwrap();
        files.write(2..end);
        copier.copy_all().unwrap();
        assert_eq!(files.numbers("0.log"), Vec::from_iter(0..end));
    }
}
