use super::*;
use proptest::prelude::*;

/// Returns a GNU header with its content and padding. `patches` overwrite bytes of the header.
fn entry(flag: u8, name: &str, content: &[u8], patches: &[(usize, &[u8])]) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    let basics = [(0, name.as_bytes()), (156, &[flag][..])];
    for (at, bytes) in basics.iter().chain(patches) {
        header.as_mut_bytes()[*at..at + bytes.len()].copy_from_slice(bytes);
    }
    header.set_cksum();

    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

/// Returns a PAX header. Each record is `KEY=VALUE`, of 6 to 95 bytes.
fn pax(records: &[&str]) -> Vec<u8> {
    let lines = records.iter().map(|r| format!("{} {r}\n", r.len() + 4));
    entry(b'x', "pax", lines.collect::<String>().as_bytes(), &[])
}

/// Returns each entry's header, and up to 1 KiB of its content with the holes.
fn read(bytes: &[u8]) -> io::Result<Vec<(Header, Vec<u8>)>> {
    let mut reader = TarReader::new(bytes);
    let mut all = Vec::new();
    while let Some(header) = reader.next_entry()? {
        let mut content = Vec::new();
        let source: Box<dyn Read> = match &header.fragments {
            Some(fragments) => Box::new(Expanded::new(&mut reader, fragments, header.size())),
            None => Box::new(&mut reader),
        };
        source.take(1024).read_to_end(&mut content)?;
        all.push((header, content));
    }
    Ok(all)
}

/// Returns the file `real` with the content `..ab.c..`, where dots are holes, in each sparse form.
fn sparse_forms() -> [Vec<u8>; 4] {
    let common = ["GNU.sparse.size=8", "GNU.sparse.numblocks=2", "path=real"];
    let pairs = [
        "GNU.sparse.offset=2",
        "GNU.sparse.numbytes=2",
        "GNU.sparse.offset=5",
        "GNU.sparse.numbytes=1",
    ];
    let version_1 = [
        "GNU.sparse.major=1",
        "GNU.sparse.minor=0",
        "GNU.sparse.name=real",
        "GNU.sparse.realsize=8",
    ];
    let mut with_map = b"2\n2\n2\n5\n1\n".to_vec();
    with_map.resize(BLOCK_BYTES, 0);
    with_map.extend(b"abc");
    let gnu: [(usize, &[u8]); 5] = [
        (386, b"2"),
        (398, b"2"),
        (410, b"5"),
        (422, b"1"),
        (483, b"10"),
    ];

    let stored = entry(b'0', "stored", b"abc", &[]);
    [
        entry(b'S', "real", b"abc", &gnu),
        [pax(&[&common[..], &pairs].concat()), stored.clone()].concat(),
        [
            pax(&[&common[..], &["GNU.sparse.map=2,2,5,1"]].concat()),
            stored,
        ]
        .concat(),
        [pax(&version_1), entry(b'0', "stored", &with_map, &[])].concat(),
    ]
}

#[test]
fn sparse_file_has_its_name_and_holes_in_each_form() {
    for form in sparse_forms() {
        let (header, content) = read(&form).unwrap().remove(0);
        assert_eq!(header.path, b"real");
        assert_eq!(content, b"\0\0ab\0c\0\0");
    }
}

#[test]
fn sparse_map_that_does_not_fit_the_file_is_rejected() {
    for map in [
        "5,1,2,2", "2,2,8,1", "2,2,5,2", "2,2,5,0", "2,2,-1,1", "2,3",
    ] {
        let map = format!("GNU.sparse.map={map}");
        let header = pax(&["GNU.sparse.size=8", "GNU.sparse.numblocks=2", &map]);
        let error = read(&[header, entry(b'0', "f", b"abc", &[])].concat()).unwrap_err();
        assert!(error.to_string().contains("sparse map"), "{map}: {error}");
    }
}

#[test]
fn size_of_an_entry_without_content_skips_nothing() {
    for flag in *b"123456\0" {
        let sized = entry(flag, "first/", b"", &[(124, b"00000001000")]);
        let all = read(&[sized, entry(b'0', "second", b"", &[])].concat()).unwrap();
        assert_eq!(all.len(), 2, "{flag}");
    }
}

#[test]
fn archive_may_end_in_its_padding_or_trailer_but_not_in_a_header_or_content() {
    let whole = [entry(b'0', "f", b"abc", &[]), vec![0; 1024]].concat();
    for length in [0, 515, 600, 1024, 1536, 2048] {
        assert!(read(&whole[..length]).is_ok(), "{length}");
    }
    for length in [100, 512, 514, 1100, 1600] {
        assert!(read(&whole[..length]).is_err(), "{length}");
    }
}

#[test]
fn times_may_be_negative_and_have_fractions() {
    let file = entry(b'0', "f", b"", &[(136, &[0xff; 12])]);
    assert_eq!(read(&file).unwrap()[0].0.modified, Time(-1_000_000_000));
    for (text, nanoseconds) in [
        ("mtime=-0.5", -500_000_000),
        ("mtime=1.0000000019", 1_000_000_001),
    ] {
        let all = read(&[pax(&[text]), file.clone()].concat()).unwrap();
        assert_eq!(all[0].0.modified, Time(nanoseconds));
    }
}

proptest! {
    #[test]
    fn damaged_archive_never_panics(
        form in 0..4usize,
        changes in prop::collection::vec((0..2048usize, any::<u8>()), 1..8),
    ) {
        let mut bytes = sparse_forms()[form].clone();
        for (at, byte) in changes {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        // Otherwise most changes would only fail the checksum
        let mut header = tar::Header::new_old();
        header.as_mut_bytes().copy_from_slice(&bytes[..BLOCK_BYTES]);
        header.set_cksum();
        bytes[..BLOCK_BYTES].copy_from_slice(header.as_bytes());

        for (header, content) in read(&bytes).unwrap_or_default() {
            prop_assert!(content.len() as u64 <= header.size());
        }
    }
}
