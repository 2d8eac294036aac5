//! Writes tar archives byte by byte, so that they can be as odd as those of any tool.

pub(super) const BLOCK_BYTES: usize = 512;
/// The offsets of header fields.
pub(super) const MODE: usize = 100;
pub(super) const UID: usize = 108;
pub(super) const SIZE: usize = 124;
pub(super) const MTIME: usize = 136;
pub(super) const CHECKSUM: usize = 148;
pub(super) const MAGIC: usize = 257;
pub(super) const DEVICE: usize = 329;
pub(super) const PREFIX: usize = 345;

/// A format of headers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Dialect {
    V7,
    Ustar,
    Star,
    Gnu,
    /// GNU, with every number in base 256.
    Binary,
    /// USTAR, with the names, the owner and the time in records.
    Pax,
}

pub(super) const DIALECTS: [Dialect; 6] = [
    Dialect::V7,
    Dialect::Ustar,
    Dialect::Star,
    Dialect::Gnu,
    Dialect::Binary,
    Dialect::Pax,
];

#[derive(Clone, Default)]
pub(super) struct Entry {
    flag: u8,
    name: Vec<u8>,
    link: Vec<u8>,
    content: Vec<u8>,
    mode: i64,
    owner: (i64, i64),
    time: i64,
    records: Vec<(String, Vec<u8>)>,
    /// Bytes that overwrite the header before its checksum is computed.
    patches: Vec<(usize, Vec<u8>)>,
}

pub(super) fn entry(flag: u8, name: impl AsRef<[u8]>, content: impl AsRef<[u8]>) -> Entry {
    Entry {
        flag,
        name: name.as_ref().to_vec(),
        content: content.as_ref().to_vec(),
        mode: 0o644,
        time: 1_000_000_000,
        ..Entry::default()
    }
}

pub(super) fn file(name: impl AsRef<[u8]>, content: impl AsRef<[u8]>) -> Entry {
    entry(b'0', name, content)
}

pub(super) fn directory(name: &str) -> Entry {
    entry(b'5', name, "").mode(0o755)
}

pub(super) fn symlink(name: &str, target: &str) -> Entry {
    Entry {
        link: target.into(),
        ..entry(b'2', name, "")
    }
}

pub(super) fn hard_link(name: &str, target: &str) -> Entry {
    Entry {
        link: target.into(),
        ..entry(b'1', name, "")
    }
}

/// Returns the entries and a trailer of two blocks.
pub(super) fn archive(dialect: Dialect, entries: &[Entry]) -> Vec<u8> {
    let mut bytes: Vec<_> = entries.iter().flat_map(|e| e.encode(dialect)).collect();
    bytes.extend([0; 2 * BLOCK_BYTES]);
    bytes
}

/// Returns a PAX record, whose length counts its own digits.
pub(super) fn record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + 3;
    let length = (rest..).find(|length| length.to_string().len() + rest == *length);
    [
        format!("{} {key}=", length.unwrap()).as_bytes(),
        value,
        b"\n",
    ]
    .concat()
}

impl Entry {
    pub(super) fn mode(self, mode: i64) -> Self {
        Self { mode, ..self }
    }

    pub(super) fn owner(self, uid: i64, gid: i64) -> Self {
        Self {
            owner: (uid, gid),
            ..self
        }
    }

    pub(super) fn time(self, time: i64) -> Self {
        Self { time, ..self }
    }

    /// Adds a record to a PAX header before the entry.
    pub(super) fn with(mut self, key: &str, value: impl AsRef<[u8]>) -> Self {
        self.records.push((key.into(), value.as_ref().to_vec()));
        self
    }

    pub(super) fn patch(mut self, at: usize, bytes: impl AsRef<[u8]>) -> Self {
        self.patches.push((at, bytes.as_ref().to_vec()));
        self
    }

    fn encode(&self, dialect: Dialect) -> Vec<u8> {
        if dialect == Dialect::Pax {
            return self.with_fields_in_records().encode(Dialect::Ustar);
        }

        let mut bytes = Vec::new();
        if !self.records.is_empty() {
            let records = self.records.iter().flat_map(|(k, v)| record(k, v));
            bytes = entry(b'x', "pax", Vec::from_iter(records)).encode(Dialect::Ustar);
        }
        bytes.extend(self.header(dialect));
        bytes.extend(&self.content);
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        bytes
    }

    fn with_fields_in_records(&self) -> Self {
        let stripped = Self {
            name: b"in-records".to_vec(),
            link: Vec::new(),
            owner: (1, 1),
            time: 1,
            ..self.clone()
        };
        stripped
            .with("path", &self.name)
            .with("linkpath", &self.link)
            .with("uid", self.owner.0.to_string())
            .with("gid", self.owner.1.to_string())
            .with("mtime", format!("{}.25", self.time))
    }

    fn header(&self, dialect: Dialect) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        let mut put = |at: usize, bytes: &[u8]| block[at..at + bytes.len()].copy_from_slice(bytes);

        // The formats that have a prefix put the directory there
        let slash = self.name.iter().rposition(|byte| *byte == b'/');
        match slash.filter(|at| *at > 0 && matches!(dialect, Dialect::Ustar | Dialect::Star)) {
            Some(at) => {
                put(PREFIX, &self.name[..at]);
                put(0, &self.name[at + 1..]);
            }
            None => put(0, &self.name),
        }
        put(156, &[self.flag]);
        put(157, &self.link);

        for (at, width, number) in [
            (MODE, 8, self.mode),
            (UID, 8, self.owner.0),
            (116, 8, self.owner.1),
            (SIZE, 12, self.content.len() as i64),
            (MTIME, 12, self.time),
        ] {
            if dialect == Dialect::Binary {
                let mut field = i128::from(number).to_be_bytes()[16 - width..].to_vec();
                field[0] |= 0x80;
                put(at, &field);
            } else {
                put(
                    at,
                    format!("{number:0digits$o}", digits = width - 1).as_bytes(),
                );
            }
        }

        match dialect {
            Dialect::V7 => {}
            Dialect::Gnu | Dialect::Binary => put(MAGIC, b"ustar  "),
            Dialect::Ustar | Dialect::Pax => put(MAGIC, b"ustar\x0000"),
            Dialect::Star => {
                put(MAGIC, b"ustar\x0000");
                put(476, b"07346545000 07346545000 ");
                put(508, b"tar");
            }
        }
        self.patches.iter().for_each(|(at, bytes)| put(*at, bytes));

        put(CHECKSUM, b"        ");
        let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
        block[CHECKSUM..][..7].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        block
    }
}
