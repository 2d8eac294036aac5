//! The lease file format: magic, version, required features, checksum and records.
//!
//! Integers are little-endian. A string is a two-byte length followed by UTF-8.

use super::Lease;
use crate::{AttachKey, ipam::pool::routed_lease};

const MAGIC: &[u8; 8] = b"LUTHIPAM";
const VERSION: u16 = 1;
/// The known feature flags. None is defined. A reader must not modify a file with an unknown flag.
const FEATURES: u32 = 0;
const HEADER_BYTES: usize = 8 + 2 + 4 + 4;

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
    let mut file = Vec::with_capacity(HEADER_BYTES + body.len());
    file.extend_from_slice(MAGIC);
    file.extend_from_slice(&VERSION.to_le_bytes());
    file.extend_from_slice(&FEATURES.to_le_bytes());
    file.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    file.extend_from_slice(&body);
    file
}

pub(super) fn read(file: &[u8]) -> Result<Saved, String> {
    let Some((header, mut body)) = file.split_at_checked(HEADER_BYTES) else {
        return Err("the header is truncated".into());
    };
    let number = |at: usize, len: usize| {
        let bytes = header[at..at + len].iter().rev();
        bytes.fold(0_u32, |n, b| n << 8 | u32::from(*b))
    };
    if header[..8] != *MAGIC {
        return Err("not a lease file: wrong magic number".into());
    }
    if number(8, 2) > VERSION.into() || number(10, 4) & !FEATURES != 0 {
        return Err("the file was written by a newer version".into());
    }
    if number(14, 4) != crc32fast::hash(body) {
        return Err("checksum mismatch".into());
    }
    let mut text = || {
        let (len, rest) = body.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        body = rest;
        String::from_utf8(text.to_vec()).ok()
    };
    let boot = text().ok_or("the boot id is truncated")?;
    let mut leases = vec![];
    while let Some(network) = text() {
        let mut rest = || text().ok_or("a lease record is truncated");
        let key = AttachKey::new(network, rest()?, rest()?);
        let addresses = rest()?;
        let addresses: Result<_, _> = addresses.split_whitespace().map(str::parse).collect();
        let lease = routed_lease(addresses.map_err(|e| format!("{key}: {e}"))?);
        leases.push((key, lease));
    }
    Ok(Saved { boot, leases })
}
