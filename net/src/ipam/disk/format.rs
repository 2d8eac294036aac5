//! The file of leases: magic, version, the features that a reader must know, a checksum, and the records.
//!
//! Whole numbers are little-endian; a text is its length in two bytes and its UTF-8.

use super::Lease;
use crate::{AttachKey, ipam::pool::routed_lease};

const MAGIC: &[u8; 8] = b"LUTHIPAM";
const VERSION: u16 = 1;
/// None so far. A reader that finds one it does not know must not touch the file.
const FEATURES: u32 = 0;
const HEADER: usize = 8 + 2 + 4 + 4;

pub(super) struct Saved {
    pub(super) boot: String,
    pub(super) leases: Vec<(AttachKey, Lease)>,
}

pub(super) fn write<'a>(
    boot: &str,
    leases: impl Iterator<Item = (&'a AttachKey, &'a Lease)>,
) -> Vec<u8> {
    let mut body = vec![];
    let mut text = |text: &str| {
        let bytes = &text.as_bytes()[..text.len().min(u16::MAX.into())];
        body.extend_from_slice(&(bytes.len() as u16).to_le_bytes());
        body.extend_from_slice(bytes);
    };
    text(boot);
    for (key, lease) in leases {
        text(&key.network);
        text(&key.sandbox);
        text(&key.interface);
        let addresses: Vec<_> = lease.addresses.iter().map(ToString::to_string).collect();
        text(&addresses.join(" "));
    }
    let mut file = Vec::with_capacity(HEADER + body.len());
    file.extend_from_slice(MAGIC);
    file.extend_from_slice(&VERSION.to_le_bytes());
    file.extend_from_slice(&FEATURES.to_le_bytes());
    file.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    file.extend_from_slice(&body);
    file
}

pub(super) fn read(file: &[u8]) -> Result<Saved, String> {
    let Some((header, mut body)) = file.split_at_checked(HEADER) else {
        return Err("it is too short".into());
    };
    let number = |at: usize, len: usize| {
        let bytes = header[at..at + len].iter().rev();
        bytes.fold(0_u32, |n, b| n << 8 | u32::from(*b))
    };
    if header[..8] != *MAGIC {
        return Err("it is no file of leases".into());
    }
    if number(8, 2) > VERSION.into() || number(10, 4) & !FEATURES != 0 {
        return Err("a newer version wrote it".into());
    }
    if number(14, 4) != crc32fast::hash(body) {
        return Err("its checksum is wrong".into());
    }
    let mut text = || {
        let (len, rest) = body.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        body = rest;
        String::from_utf8(text.to_vec()).ok()
    };
    let boot = text().ok_or("it is cut short")?;
    let mut leases = vec![];
    while let Some(network) = text() {
        let mut rest = || text().ok_or("a lease is cut short");
        let key = AttachKey::new(network, rest()?, rest()?);
        let addresses = rest()?;
        let addresses: Result<_, _> = addresses.split_whitespace().map(str::parse).collect();
        let lease = routed_lease(addresses.map_err(|e| format!("{key}: {e}"))?);
        leases.push((key, lease));
    }
    Ok(Saved { boot, leases })
}
