//! The entries of a layer's tar stream, with bounded headers.
//!
//! The tar crate reads long names and PAX headers of any size into memory, and splits PAX records
//! at newlines, which breaks binary values such as file capabilities. So the header bytes are
//! recorded on their way to it, and the PAX records are parsed here.

use std::{
    cell::RefCell,
    io::{self, ErrorKind, Read},
};
use tar::{Archive, Entry, Header};

const MAX_HEADER_BYTES: usize = 1 << 20;
const BLOCK_BYTES: usize = 512;

/// The keys and values of an entry's PAX header.
pub(super) type Records<'a> = [(&'a [u8], &'a [u8])];

/// A reader that keeps what it reads while `headers` is set.
pub(super) struct Recording<'a> {
    inner: &'a mut dyn Read,
    headers: &'a RefCell<Option<Vec<u8>>>,
}

impl Read for Recording<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        if let Some(headers) = self.headers.borrow_mut().as_mut() {
            if headers.len() + n > MAX_HEADER_BYTES {
                let why = format!("a tar header is over {MAX_HEADER_BYTES} bytes");
                return Err(io::Error::new(ErrorKind::InvalidData, why));
            }
            headers.extend_from_slice(&buffer[..n]);
        }
        Ok(n)
    }
}

pub(super) fn for_each(
    stream: &mut dyn Read,
    mut visit: impl FnMut(&mut Entry<'_, Recording<'_>>, &Records<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let headers = RefCell::new(Some(Vec::new()));
    let mut archive = Archive::new(Recording {
        inner: stream,
        headers: &headers,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        let recorded = headers.take().unwrap_or_default();
        // It begins with the padding of the entry before
        let records = pax_records(&recorded[recorded.len() % BLOCK_BYTES..]);
        let malformed = || io::Error::new(ErrorKind::InvalidData, "malformed PAX header");
        visit(&mut entry, &records.ok_or_else(malformed)?)?;
        io::copy(&mut entry, &mut io::sink())?;
        headers.replace(Some(Vec::new()));
    }
    Ok(())
}

/// Finds the PAX header among an entry's headers, and parses its `LENGTH KEY=VALUE\n` records.
fn pax_records(mut blocks: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut records = Vec::new();
    loop {
        let (header, rest) = blocks.split_at_checked(BLOCK_BYTES)?;
        let header = Header::from_byte_slice(header);
        let kind = header.entry_type();
        if !(kind.is_pax_local_extensions() || kind.is_gnu_longname() || kind.is_gnu_longlink()) {
            return Some(records);
        }
        let size = usize::try_from(header.entry_size().ok()?).ok()?;
        let mut data = rest.get(..size)?;
        while kind.is_pax_local_extensions() && !data.is_empty() {
            let space = data.iter().position(|b| *b == b' ')?;
            let length = str::from_utf8(&data[..space]).ok()?.parse().ok()?;
            let record = data.get(space + 1..length)?.strip_suffix(b"\n")?;
            let equals = record.iter().position(|b| *b == b'=')?;
            records.push((&record[..equals], &record[equals + 1..]));
            data = &data[length..];
        }
        blocks = rest.get(size.next_multiple_of(BLOCK_BYTES)..)?;
    }
}
