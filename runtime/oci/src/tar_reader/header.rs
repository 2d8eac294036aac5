//! The header block of a tar entry (POSIX.1, "ustar Interchange Format"; GNU tar, "Basic Tar
//! Format"; star(5)).

use super::{Fragment, malformed};
use std::{ffi::OsStr, io, ops::Range, os::unix::ffi::OsStrExt, path::Path};

pub(super) const BLOCK_BYTES: usize = 512;
const CHECKSUM: Range<usize> = 148..156;

/// An entry of a tar archive, without its content.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(super) path: Vec<u8>,
    pub(super) link: Vec<u8>,
    /// The length of the content, with its holes. Meaningless for a kind without content.
    pub(super) size: i64,
    pub(crate) mode: i64,
    pub(crate) uid: i64,
    pub(crate) gid: i64,
    pub(crate) modified: Time,
    pub(crate) accessed: Option<Time>,
    /// The major and minor number of a device.
    pub(crate) device: (i64, i64),
    /// The names and values of the extended attributes.
    pub(crate) attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// The stored parts of a sparse file, in ascending order and within its size.
    pub(crate) fragments: Option<Vec<Fragment>>,
}

/// The type of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    HardLink,
    Symlink,
    CharDevice,
    BlockDevice,
    Directory,
    Fifo,
    /// PAX records for the whole archive.
    GlobalHeader,
    /// Any other type, with its flag.
    Other(u8),
}

/// Nanoseconds since 1970, negative before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Time(pub(crate) i128);

/// A block that is read as a header.
pub(super) struct Block(pub(super) [u8; BLOCK_BYTES]);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    V7,
    Ustar,
    Star,
    Gnu,
}

impl Header {
    pub(crate) fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Returns the target of a hard or symbolic link.
    pub(crate) fn link(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.link))
    }

    /// Returns the length of a file, with its holes.
    pub(crate) fn size(&self) -> u64 {
        u64::try_from(self.size).unwrap_or(0)
    }
}

impl Kind {
    /// Returns whether content follows the header. If not, the header's size is ignored.
    pub(super) fn has_content(self) -> bool {
        matches!(self, Self::File | Self::GlobalHeader | Self::Other(_))
    }
}

impl Time {
    pub(super) fn from_seconds(seconds: i64) -> Self {
        Self(i128::from(seconds) * 1_000_000_000)
    }
}

impl Block {
    pub(super) fn is_zero(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    pub(super) fn type_flag(&self) -> u8 {
        self.0[156]
    }

    pub(super) fn format(&self) -> Format {
        match (&self.0[257..263], &self.0[263..265], &self.0[508..]) {
            (b"ustar\0", _, b"tar\0") => Format::Star,
            (b"ustar\0", _, _) => Format::Ustar,
            (b"ustar ", b" \0", _) => Format::Gnu,
            _ => Format::V7,
        }
    }

    pub(super) fn parse(&self) -> io::Result<Header> {
        self.verify_checksum()?;

        let mut header = Header {
            kind: self.kind(),
            path: self.text(0..100).to_vec(),
            link: self.text(157..257).to_vec(),
            mode: self.number("mode", 100..108)?,
            uid: self.number("uid", 108..116)?,
            gid: self.number("gid", 116..124)?,
            size: self.number("size", 124..136)?,
            modified: Time::from_seconds(self.number("mtime", 136..148)?),
            accessed: None,
            device: (0, 0),
            attributes: Vec::new(),
            fragments: None,
        };

        let (prefix, accessed) = match self.format() {
            Format::V7 => return Ok(header),
            Format::Ustar => (self.text(345..500), None),
            Format::Star => {
                self.number("ctime", 488..500)?;
                (self.text(345..476), Some(self.number("atime", 476..488)?))
            }
            Format::Gnu => self.gnu_prefix_or_atime(),
        };
        if !prefix.is_empty() {
            header.path = [prefix, &header.path].join(&b'/');
        }
        header.accessed = accessed.map(Time::from_seconds);
        header.device = (
            self.number("devmajor", 329..337)?,
            self.number("devminor", 337..345)?,
        );
        Ok(header)
    }

    /// Parses the numeric field at `range`: octal digits, or base 256 if the first bit is set.
    pub(super) fn number(&self, name: &str, range: Range<usize>) -> io::Result<i64> {
        let field = &self.0[range];
        let parsed = if field[0] & 0x80 == 0 {
            octal(field)
        } else {
            base_256(field)
        };
        parsed.ok_or_else(|| malformed(format_args!("the {name} is not a number")))
    }

    fn text(&self, range: Range<usize>) -> &[u8] {
        until_nul(&self.0[range])
    }

    fn kind(&self) -> Kind {
        match self.type_flag() {
            0 | b'0' | b'S' => Kind::File,
            b'1' => Kind::HardLink,
            b'2' => Kind::Symlink,
            b'3' => Kind::CharDevice,
            b'4' => Kind::BlockDevice,
            b'5' => Kind::Directory,
            b'6' => Kind::Fifo,
            b'g' => Kind::GlobalHeader,
            flag => Kind::Other(flag),
        }
    }

    /// Accepts the sum of the bytes taken as unsigned or, as Sun's tar did, as signed.
    fn verify_checksum(&self) -> io::Result<()> {
        let mut bytes = self.0;
        bytes[CHECKSUM].fill(b' ');
        let unsigned: i64 = bytes.iter().map(|byte| i64::from(*byte)).sum();
        let signed: i64 = bytes.iter().map(|b| i64::from(b.cast_signed())).sum();

        match octal(&self.0[CHECKSUM]) {
            Some(stated) if stated == unsigned || stated == signed => Ok(()),
            _ => Err(malformed("the checksum is wrong")),
        }
    }

    /// Go before 1.8 wrote USTAR's prefix where GNU headers have their times. So a text there
    /// that is no pair of times counts as a prefix.
    fn gnu_prefix_or_atime(&self) -> (&[u8], Option<i64>) {
        let time = |range: Range<usize>| {
            let is_set = self.0[range.start] != 0;
            is_set.then(|| self.number("time", range)).transpose()
        };
        let prefix = self.text(345..500);

        match (time(345..357), time(357..369)) {
            (Ok(accessed), Ok(_)) => (&[], accessed),
            _ if prefix.is_ascii() => (prefix, None),
            _ => (&[], None),
        }
    }
}

pub(super) fn until_nul(bytes: &[u8]) -> &[u8] {
    let end = bytes.iter().position(|byte| *byte == 0);
    &bytes[..end.unwrap_or(bytes.len())]
}

/// Parses digits between any spaces and NULs. A blank field is 0.
fn octal(field: &[u8]) -> Option<i64> {
    let is_digit = |byte: &u8| !matches!(byte, 0 | b' ');
    let Some(first) = field.iter().position(is_digit) else {
        return Some(0);
    };
    let last = field.iter().rposition(is_digit)?;

    let mut digits = until_nul(&field[first..=last]).iter();
    digits.try_fold(0, |number, digit| {
        Some(number * 8 + i64::from(char::from(*digit).to_digit(8)?))
    })
}

/// Parses a big-endian two's complement number that starts at the second bit.
fn base_256(field: &[u8]) -> Option<i64> {
    let (first, rest) = field.split_first()?;
    let top = i128::from((first << 1).cast_signed() >> 1);
    let number = (rest.iter()).fold(top, |number, byte| number << 8 | i128::from(*byte));
    i64::try_from(number).ok()
}
