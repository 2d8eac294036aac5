//! PAX extended headers (POSIX.1, "pax Extended Header").

use super::{Header, Time, malformed};
use std::{collections::BTreeMap, io};

/// The records of one extended header. Of several with one key, the last counts.
#[derive(Default)]
pub(super) struct Records(BTreeMap<Vec<u8>, Vec<u8>>);

impl Records {
    /// Returns a record's value. An empty one counts as absent.
    pub(super) fn get(&self, key: &str) -> Option<&[u8]> {
        let value = self.0.get(key.as_bytes())?;
        (!value.is_empty()).then_some(value.as_slice())
    }

    pub(super) fn number(&self, key: &str) -> io::Result<Option<i64>> {
        self.parsed(key, decimal)
    }

    fn parsed<T>(&self, key: &str, parse: fn(&[u8]) -> Option<T>) -> io::Result<Option<T>> {
        let invalid = || malformed(format_args!("the PAX record {key} is not a number"));
        let value = self.get(key);
        value
            .map(|text| parse(text).ok_or_else(invalid))
            .transpose()
    }
}

/// Parses records of the form `LENGTH KEY=VALUE\n`. Values may have any bytes.
pub(super) fn parse(mut text: &[u8]) -> io::Result<Records> {
    let mut records = Records::default();
    // Version 0.0 of sparse files repeats two keys; version 0.1 has their values in one list
    let mut sparse_map = Vec::new();

    while !text.is_empty() {
        let record = split_record(text);
        let (key, value, rest) = record.ok_or_else(|| malformed("a PAX record is invalid"))?;
        text = rest;

        let place = match key {
            b"GNU.sparse.offset" => 0,
            b"GNU.sparse.numbytes" => 1,
            _ => {
                records.0.insert(key.to_vec(), value.to_vec());
                continue;
            }
        };
        if sparse_map.len() % 2 != place || value.contains(&b',') {
            return Err(malformed("the sparse map is out of order"));
        }
        sparse_map.push(value);
    }

    if !sparse_map.is_empty() {
        let list = sparse_map.join(&b',');
        records.0.insert(b"GNU.sparse.map".to_vec(), list);
    }
    Ok(records)
}

/// Overrides the fields of a header with the records.
pub(super) fn apply(records: &Records, header: &mut Header) -> io::Result<()> {
    if let Some(path) = records.get("path") {
        header.path = path.to_vec();
    }
    if let Some(link) = records.get("linkpath") {
        header.link = link.to_vec();
    }

    header.uid = records.number("uid")?.unwrap_or(header.uid);
    header.gid = records.number("gid")?.unwrap_or(header.gid);
    header.size = records.number("size")?.unwrap_or(header.size);
    header.modified = records.parsed("mtime", time)?.unwrap_or(header.modified);
    header.accessed = records.parsed("atime", time)?.or(header.accessed);
    records.parsed("ctime", time)?;

    for (key, value) in &records.0 {
        if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
            header.attributes.push((name.to_vec(), value.clone()));
        }
    }
    Ok(())
}

pub(super) fn decimal(text: &[u8]) -> Option<i64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the key and the value of the first record, and the text after it.
fn split_record(text: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (digits, _) = split_once(text, b' ')?;
    let length = usize::try_from(decimal(digits)?).ok()?;
    let record = text.get(digits.len() + 1..length)?.strip_suffix(b"\n")?;
    let (key, value) = split_once(record, b'=')?;

    let is_text = matches!(key, b"path" | b"linkpath" | b"uname" | b"gname");
    let has_nul = key.contains(&0) || is_text && value.contains(&0);
    (!key.is_empty() && !has_nul).then_some((key, value, &text[length..]))
}

/// Parses seconds with an optional fraction, which is cut after nanoseconds.
fn time(text: &[u8]) -> Option<Time> {
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, &[]));
    if !fraction.iter().all(u8::is_ascii_digit) {
        return None;
    }

    let digits = fraction.iter().chain(&[b'0'; 9]).take(9);
    let nanoseconds = digits.fold(0, |sum, digit| sum * 10 + i128::from(digit - b'0'));
    let sign = if seconds.starts_with(b"-") { -1 } else { 1 };
    let whole = Time::from_seconds(decimal(seconds)?);
    Some(Time(whole.0 + sign * nanoseconds))
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..at], &text[at + 1..]))
}
