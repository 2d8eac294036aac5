//! Revocation of all certificates of one name.

use crate::der;
use luthier_env::{Env, hex};
use ring::digest::{SHA256, digest};
use std::fmt;

/// The start of a serial number that has a generation. Other signers draw all 20 bytes at random.
const SERIAL_TAG: &[u8] = b"LUT";
/// The length of such a number, which is the most that RFC 5280 allows. Others have 16 bytes.
const SERIAL_BYTES: usize = 20;
const MAX_RECORD_NAME_BYTES: usize = 253;

/// The mark of the certificates that were requested for a name since its last revocation.
///
/// To revoke a name, record a new generation for it, and from then on accept only certificates of
/// that generation. This needs neither a list of issued certificates nor a clock, and the name can
/// be used again. A renewal must get the generation of the certificate that requests it.
///
/// ```
/// use luthier_env::Env;
/// use luthier_pki::{Generation, Revocation};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
/// let generation = Generation::new(&Env::real());
/// let revocation = Revocation::AllBut(generation);
/// assert!(revocation.covers(None));
/// assert!(!revocation.covers(Some(generation)));
/// # });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Generation(u64);

impl Generation {
    /// The key of the generation among the attributes of a requester.
    pub const ATTRIBUTE: &str = "luthier.dev/certificate-generation";

    /// Draws a generation. A counter would repeat its values after a restore of the records.
    pub fn new(env: &Env) -> Self {
        Self(env.fresh_rng("certificate generation").next_u64())
    }

    /// Parses the hexadecimal form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// Returns the generation of a certificate in DER, if it has one.
    pub fn of(certificate: &[u8]) -> Option<Self> {
        let serial = der::read(certificate, |parsed| parsed.raw_serial().to_vec()).ok()?;
        if serial.len() != SERIAL_BYTES {
            return None;
        }
        let bytes = serial.strip_prefix(SERIAL_TAG)?.first_chunk()?;
        Some(Self(u64::from_be_bytes(*bytes)))
    }

    /// Returns a serial number with this generation, filled up from `random`.
    pub(crate) fn serial(self, random: &[u8; 16]) -> Vec<u8> {
        let mut serial = SERIAL_TAG.to_vec();
        serial.extend(self.0.to_be_bytes());
        serial.extend(random);
        serial.truncate(SERIAL_BYTES);
        serial
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The revoked certificates of one name. [`Generation`] has an example.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Revocation {
    /// The name has no record, so it was never revoked.
    #[default]
    Never,
    /// Only certificates of this generation are valid.
    AllBut(Generation),
    /// The record cannot be read, so no certificate is known to be valid.
    All,
}

impl Revocation {
    /// The start of every [`record_name`](Self::record_name).
    pub const RECORD_PREFIX: &str = "luthier-revoked";
    /// The version of the records that this release reads and writes.
    pub const RECORD_VERSION: &str = "1";

    /// Returns the name of the record for `name`. It is a DNS subdomain if `name` is one.
    pub fn record_name(name: &str) -> String {
        let plain = format!("{}.{name}", Self::RECORD_PREFIX);
        if plain.len() <= MAX_RECORD_NAME_BYTES {
            return plain;
        }
        let hash = hex(digest(&SHA256, name.as_bytes()));
        format!("{}-{hash}", Self::RECORD_PREFIX)
    }

    /// Reads the two fields of a record.
    pub fn from_record(version: &str, generation: &str) -> Self {
        match Generation::parse(generation) {
            Some(generation) if version == Self::RECORD_VERSION => Self::AllBut(generation),
            _ => Self::All,
        }
    }

    /// Returns whether a certificate of this generation, or of none, is revoked.
    pub fn covers(self, generation: Option<Generation>) -> bool {
        match self {
            Self::Never => false,
            Self::AllBut(valid) => generation != Some(valid),
            Self::All => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_or_newer_record_revokes_every_certificate() {
        let generation = Some(Generation(7));
        assert!(!Revocation::from_record("1", "0000000000000007").covers(generation));
        assert!(Revocation::from_record("2", "0000000000000007").covers(generation));
        assert!(Revocation::from_record("1", "").covers(None));
    }

    #[test]
    fn longest_name_has_a_record_name_that_fits() {
        assert!(Revocation::record_name(&"a".repeat(253)).len() <= MAX_RECORD_NAME_BYTES);
    }
}
