//! Images with odd layers: tar dialects, paths, links, whiteouts and sparse files.

use super::{
    case::{
        Case,
        Expected::{Refused, Tree},
    },
    tar_writer::*,
};

/// `security.capability` with `CAP_NET_RAW`, permitted and effective.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// An ACL that lets user 33 read: a version, then tag, permissions and ID of each entry.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x04\0\x21\0\0\0\
    \x04\0\0\0\xff\xff\xff\xff\x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

pub(super) fn cases() -> Vec<Case> {
    [
        dialects(),
        endings(),
        headers(),
        records(),
        sparse(),
        paths(),
        links(),
        whiteouts(),
    ]
    .concat()
}

fn one(name: &str, entries: &[Entry]) -> Case {
    Case::new(name).layer(archive(Dialect::Gnu, entries))
}

/// Returns an image that has `entries` in a layer over [`sample`].
fn over_sample(name: &str, entries: &[Entry]) -> Case {
    one(name, &sample()).layer(archive(Dialect::Gnu, entries))
}

pub(super) fn sample() -> Vec<Entry> {
    vec![
        directory("t").mode(0o1777),
        directory("t/d").mode(0o2775).owner(33, 34).time(77),
        file("t/d/old", "old").mode(0o6711).owner(7, 8),
        hard_link("t/hard", "t/d/old").mode(0o6711).owner(7, 8),
        symlink("t/link", "d").owner(5, 6).time(55),
        entry(b'6', "t/pipe", ""),
        file("t/z", "last"),
    ]
}

fn dialects() -> Vec<Case> {
    let mut cases = Vec::new();
    for dialect in DIALECTS {
        let case = Case::new(format!("dialect {dialect:?}")).layer(archive(dialect, &sample()));
        let mut lowest = case.clone();
        lowest.name += " as the lowest layer";
        lowest.layers.reverse();
        cases.extend([case, lowest]);
    }

    let binary = |name, entry| Case::new(name).layer(archive(Dialect::Binary, &[entry]));
    cases.extend([
        binary(
            "large owner",
            file("f", "").owner(3_000_000_000, 70_000_000),
        ),
        binary("owner of -1", file("f", "").owner(-1, -1)),
        binary("time before 1970", file("f", "").time(-5)),
        binary("time after 2262", file("f", "").time(1 << 40)),
        binary("negative size", file("f", "").patch(SIZE, [0xff; 12])).expect(Refused),
        binary(
            "number over 63 bits",
            file("f", "").patch(MTIME, [0x81; 12]),
        )
        .expect(Refused),
    ]);
    cases
}

fn endings() -> Vec<Case> {
    let whole = archive(Dialect::Ustar, &sample());
    let cut = |name, bytes: usize| Case::new(name).layer(whole[..whole.len() - bytes].to_vec());
    let followed = |name, at: usize, rest: &[u8]| {
        Case::new(name).layer([&whole[..whole.len() - at], rest].concat())
    };
    let more = archive(Dialect::Gnu, &[file("more", "")]);
    vec![
        cut("half a trailer", 512),
        cut("no trailer", 1024),
        cut("no padding", 1024 + 508),
        cut("part of the padding", 1024 + 100),
        cut("part of a trailer block", 100).expect(Refused),
        cut("truncated content", 1024 + 510).expect(Refused),
        cut("no bytes", whole.len()).expect(Tree(&[])),
        one("only a trailer", &[]),
        followed("garbage after the trailer", 0, b"garbage"),
        followed("archive after the trailer", 0, &more),
        followed("header after one block of zeros", 512, &more).expect(Refused),
        Case::new("not a tar")
            .layer(vec![b'x'; 1024])
            .expect(Refused),
    ]
}

fn headers() -> Vec<Case> {
    let sized = |name, entry: Entry| {
        one(
            name,
            &[
                file("first", "1"),
                entry.patch(SIZE, "00000001000"),
                file("next", ""),
            ],
        )
    };
    let mut signed = archive(Dialect::Gnu, &[file(b"caf\xe9", "")]);
    let stated = u32::from_str_radix(str::from_utf8(&signed[CHECKSUM..][..6]).unwrap(), 8).unwrap();
    signed[CHECKSUM..][..6].copy_from_slice(format!("{:06o}", stated - 256).as_bytes());
    let mut wrong = signed.clone();
    wrong[0] = b'k';
    let long = "n".repeat(200);

    vec![
        sized("directory with a size", directory("d")),
        sized("symbolic link with a size", symlink("l", "first")),
        sized("hard link with a size", hard_link("l", "first")),
        sized("FIFO with a size", entry(b'6', "p", "")),
        sized("old directory with a size", entry(0, "d/", "")),
        one("file with a trailing slash", &[file("f/", "content")]),
        one("old regular file", &[entry(0, "f", "content")]),
        one(
            "blank numbers",
            &[file("f", "").patch(MODE, [b' '; 24]).patch(MTIME, [0; 12])],
        ),
        one(
            "padded numbers",
            &[file("f", "")
                .patch(MODE, "  755 \0\0")
                .patch(UID, "\0\x0017\0 1 ")],
        ),
        one(
            "number without a terminator",
            &[file("f", "").patch(UID, "00000017")],
        ),
        one(
            "type in the mode",
            &[file("f", "").mode(0o40755), directory("d").mode(0o100700)],
        ),
        one("decimal digit", &[file("f", "").patch(MODE, "0000789")]).expect(Refused),
        one("signed number", &[file("f", "").patch(UID, "+000007")]).expect(Refused),
        one(
            "unknown magic",
            &[file("f", "").patch(MAGIC, "other").patch(PREFIX, "ignored")],
        ),
        one(
            "prefix of an old Go",
            &[file("f", "").patch(PREFIX, "prefix")],
        ),
        one(
            "GNU times",
            &[file("f", "").patch(PREFIX, "07346545000\x0007346545000")],
        ),
        Case::new("signed checksum").layer(signed),
        Case::new("wrong checksum").layer(wrong).expect(Refused),
        one(
            "long names",
            &[
                entry(b'L', "@", format!("{long}\0")),
                entry(b'K', "@", &long),
                symlink("l", "x"),
            ],
        ),
        one(
            "two long names",
            &[
                entry(b'L', "@", "first"),
                entry(b'L', "@", "second"),
                file("f", ""),
            ],
        ),
        one(
            "long name and PAX path",
            &[entry(b'L', "@", "long"), file("f", "").with("path", "pax")],
        ),
        one(
            "long name without an entry",
            &[file("f", ""), entry(b'L', "@", "long")],
        ),
        one(
            "name over 255 bytes",
            &[entry(b'L', "@", long.repeat(2)), file("f", "")],
        )
        .expect(Refused),
        one(
            "devices",
            &[
                entry(b'3', "null", "").patch(DEVICE, "0000001\x000000003"),
                entry(b'4', "disk", "")
                    .patch(DEVICE, "0000400\x000001000")
                    .owner(0, 6),
            ],
        ),
        one("contiguous file", &[entry(b'7', "f", "")]).expect(Refused),
        one("volume label", &[entry(b'V', "label", "")]).expect(Refused),
    ]
}

fn records() -> Vec<Case> {
    let with = |name, key, value: &[u8]| one(name, &[file("f", "content").with(key, value)]);
    let raw = |name, text: &str| one(name, &[entry(b'x', "pax", text), file("f", "")]);
    let attribute = |name: &str| format!("SCHILY.xattr.{name}");
    vec![
        with("PAX time", "mtime", b"1234567890.1234567899"),
        with("negative PAX time", "mtime", b"-1.5"),
        with("PAX time without a fraction", "mtime", b"+12."),
        with("empty PAX value", "path", b""),
        with("unknown PAX key", "VENDOR.key", b"a\nb=\0"),
        with("PAX user name", "uname", b"web"),
        with("PAX time with an exponent", "mtime", b"1e9").expect(Refused),
        with("malformed PAX ctime", "ctime", b"x").expect(Refused),
        with("PAX path with a NUL", "path", b"a\0b").expect(Refused),
        one(
            "PAX size",
            &[file("f", "content")
                .patch(SIZE, "00000000000")
                .with("size", "7")],
        ),
        one(
            "PAX time of a directory",
            &[directory("d").with("mtime", "9.5"), file("d/f", "")],
        ),
        one(
            "repeated PAX key",
            &[file("f", "").with("uid", "1").with("uid", "2")],
        ),
        one(
            "two PAX headers",
            &[
                entry(b'x', "pax", record("uid", b"1")),
                file("f", "").with("gid", "2"),
            ],
        ),
        one(
            "global header",
            &[
                entry(b'g', "tmp/global", record("uid", b"9")),
                file("f", ""),
            ],
        ),
        raw("PAX record of the wrong length", "12 uid=1\n").expect(Refused),
        raw("PAX record without a key", "6 =ab\n").expect(Refused),
        one(
            "extended attributes",
            &[
                file("ping", "")
                    .owner(1, 1)
                    .with(&attribute("security.capability"), CAPABILITY),
                directory("d").with(&attribute("user.big"), [b'\n'; 2000]),
                symlink("l", "d").with(&attribute("user.note"), "on a link"),
                file("f", "")
                    .with(&attribute("com.apple.provenance"), "x")
                    .with(&attribute("user.empty"), ""),
            ],
        ),
        one(
            "ACLs",
            &[
                directory("d").with(&attribute("system.posix_acl_default"), ACL),
                file("f", "")
                    .mode(0o640)
                    .with(&attribute("system.posix_acl_access"), ACL),
            ],
        ),
        over_sample(
            "attribute of overlayfs",
            &[directory("t/d").with(&attribute("trusted.overlay.opaque"), "y")],
        ),
    ]
}

fn sparse() -> Vec<Case> {
    let version_0 = |content| {
        file("f", content)
            .with("GNU.sparse.size", "100000")
            .with("GNU.sparse.numblocks", "2")
    };
    let version_1 = |map: &str| {
        let mut content = map.as_bytes().to_vec();
        content.resize(content.len().next_multiple_of(BLOCK_BYTES), 0);
        content.extend(b"abc");
        file("GNUSparseFile.0/f", content)
            .with("GNU.sparse.major", "1")
            .with("GNU.sparse.minor", "0")
            .with("GNU.sparse.name", "real")
            .with("GNU.sparse.realsize", "100000")
    };
    let mut pairs = version_0("abc");
    for (offset, length) in [("5000", "2"), ("70000", "1")] {
        pairs = pairs
            .with("GNU.sparse.offset", offset)
            .with("GNU.sparse.numbytes", length);
    }
    let listed = |name, map| one(name, &[version_0("abc").with("GNU.sparse.map", map)]);
    let gnu = entry(b'S', "t/f", "abc")
        .patch(386, "10000")
        .patch(398, "3")
        .patch(483, "20000");

    vec![
        one("sparse 0.0", &[pairs]),
        listed("sparse 0.1", "0,1,99998,2"),
        one(
            "sparse 1.0",
            &[version_1("2\n8192\n3\n100000\n0\n"), file("next", "")],
        ),
        one(
            "sparse 1.0 with a long map",
            &[version_1(&format!("301\n{}9\n3\n", "0\n0\n".repeat(300)))],
        ),
        one(
            "sparse of an unknown version",
            &[version_1("1\n0\n3\n").with("GNU.sparse.major", "2")],
        ),
        listed("sparse map out of order", "10,1,0,2").expect(Refused),
        listed("sparse map beyond the size", "0,1,99999,2").expect(Refused),
        listed("sparse map with too little data", "0,2,10,2").expect(Refused),
        listed("sparse map with too much data", "0,1,10,1").expect(Refused),
        one("old GNU sparse file", &[gnu]).expect(Tree(&["f"])),
    ]
}

fn paths() -> Vec<Case> {
    vec![
        one(
            "path above the root",
            &[
                file("../f", "1"),
                file("a/../../b/g", "2"),
                directory("../../d"),
            ],
        ),
        one(
            "absolute and doubled slashes",
            &[file("/a//b/./f", ""), file("./g", "")],
        ),
        one(
            "entries for the root",
            &[
                directory("./").mode(0o700),
                directory("/"),
                file("..", ""),
                file("", ""),
            ],
        ),
        one("name that is not UTF-8", &[file(b"\xff\n \\", "")]),
        one(
            "repeated file",
            &[file("f", "first"), file("f", "second").mode(0o600)],
        ),
        one(
            "repeated directory",
            &[
                directory("d"),
                file("d/f", ""),
                directory("d/").mode(0o711).time(5),
            ],
        ),
        one(
            "directory after its content",
            &[file("d/e/f", ""), directory("d").owner(3, 4)],
        ),
        one(
            "file replaces a directory",
            &[file("d/f", ""), file("d", "file")],
        ),
        one(
            "directory replaces a file",
            &[file("d", ""), directory("d"), file("d/f", "")],
        ),
        one("file below a file", &[file("f", ""), file("f/g", "")]).expect(Refused),
        one(
            "implied directory in a set-gid one",
            &[directory("d").mode(0o2755).owner(0, 9), file("d/e/f", "")],
        ),
        over_sample(
            "implied directories keep their attributes",
            &[file("t/d/e/new", "")],
        ),
        over_sample(
            "types change between layers",
            &[file("t/d", ""), directory("t/z"), symlink("t/pipe", "z")],
        ),
    ]
}

fn links() -> Vec<Case> {
    vec![
        one(
            "file through a link",
            &[directory("d"), symlink("l", "/d"), file("l/f", "")],
        ),
        one(
            "file through a dangling link",
            &[symlink("l", "a/b"), file("l/c/f", "")],
        ),
        one(
            "file through a link above the root",
            &[symlink("l", "../../.."), file("l/f", "")],
        ),
        one(
            "directory replaces a link",
            &[
                directory("d"),
                symlink("l", "d"),
                directory("l"),
                file("l/f", ""),
            ],
        ),
        one("loop of links", &[symlink("l", "l"), file("l/f", "")]).expect(Refused),
        one("link without a target", &[symlink("l", "")]).expect(Refused),
        one(
            "hard link with other attributes",
            &[
                file("f", ""),
                hard_link("l", "/f").mode(0o4700).owner(5, 6).time(7),
            ],
        ),
        one(
            "hard link to a symbolic link",
            &[symlink("s", "/etc/passwd"), hard_link("l", "s").mode(0)],
        ),
        one(
            "hard link through a link",
            &[file("d/f", ""), symlink("s", "d"), hard_link("l", "../s/f")],
        ),
        one(
            "hard link to a replaced file",
            &[file("f", "1"), hard_link("l", "f"), file("f", "2")],
        ),
        one("hard link to nothing", &[hard_link("l", "absent")]).expect(Refused),
        one(
            "hard link to a directory",
            &[directory("d"), hard_link("l", "d")],
        )
        .expect(Refused),
        over_sample(
            "file through a link of a lower layer",
            &[file("t/link/new", "")],
        ),
        over_sample(
            "one of two hard links is replaced",
            &[file("t/hard", "new")],
        ),
        one("hard link to a lower layer", &[file("t/f", "")])
            .layer(archive(Dialect::Gnu, &[hard_link("t/l", "t/f")]))
            .expect(Tree(&["f", "l"])),
    ]
}

fn whiteouts() -> Vec<Case> {
    let mark = |name: &str| file(name, "");
    let new = || file("t/d/new", "");
    let again = archive(Dialect::Gnu, &[directory("t/d"), new()]);
    let replaced = |name, entries: &[Entry]| {
        let case = one(name, &[file("t/d/old", "")]).layer(archive(Dialect::Gnu, entries));
        case.expect(Tree(&["d", "d/new"]))
    };
    let mut lowest = one(
        "whiteout in the lowest layer",
        &[mark("f"), mark(".wh.f"), mark(".wh.g")],
    );
    lowest.layers.reverse();
    let longest = format!("t/{}", "n".repeat(255));
    let named = |path: &str| [mark("x").with("path", path)];

    vec![
        over_sample(
            "whiteouts of each type",
            &["t/.wh.d", "t/.wh.link", "t/.wh.pipe", "t/.wh.z"].map(mark),
        ),
        over_sample(
            "whiteout of nothing",
            &[mark("t/.wh.absent"), mark("new/.wh.absent")],
        ),
        over_sample(
            "whiteouts that are not files",
            &[directory("t/.wh.z"), symlink("t/.wh.d", "x")],
        ),
        over_sample(
            "whiteout and then the file",
            &[mark("t/.wh.z"), file("t/z", "again")],
        ),
        over_sample(
            "whiteout through a link",
            &[symlink("s", "t/d"), mark("s/.wh.old")],
        ),
        over_sample("whiteout as a device", &[entry(b'3', "t/z", "")]),
        over_sample("deleted and created again", &[mark("t/.wh.d")]).layer(again),
        over_sample(
            "opaque before its content",
            &[mark("t/d/.wh..wh..opq"), new()],
        ),
        over_sample("opaque after its content", &[new(), mark("t/.wh..wh..opq")]),
        over_sample(
            "directories of AUFS",
            &[directory(".wh..wh.plnk"), mark(".wh..wh.aufs")],
        ),
        over_sample("file below a whiteout's name", &[mark("t/.wh.d/f")]),
        one("whiteout of the longest name", &named(&longest)).layer(archive(
            Dialect::Gnu,
            &named(&longest.replace('/', "/.wh.")),
        )),
        over_sample("whiteout of the parent", &[mark("t/d/.wh...")]).expect(Refused),
        over_sample("whiteout without a name", &[mark("t/.wh.")]).expect(Refused),
        lowest,
        replaced(
            "whiteout and then the directory",
            &[mark("t/.wh.d"), directory("t/d"), new()],
        ),
        replaced("directory and then its whiteout", &[new(), mark("t/.wh.d")]),
    ]
}
