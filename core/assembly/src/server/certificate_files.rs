//! The certificates in the data directory of a server or an agent.

use crate::{Error, ErrorKind, data_dir::explain, published::AUTHORITY};
use luthier_env::{WallTime, error_chain};
use luthier_pki::Validity;
use std::{fs, path::Path};

/// A certificate is reported as expiring for this long. All but the CA are renewed before that.
const WARNING_DAYS: u64 = 70;
const DAY_NANOS: u64 = 24 * 3600 * 1_000_000_000;

/// A certificate in the `pki` directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The name of its file.
    pub file: String,
    /// Its validity period, or `None` if it cannot be parsed.
    pub validity: Option<Validity>,
    /// The time at which a running process renews it. `None` for the CA.
    pub renew_at: Option<WallTime>,
}

impl CertificateInfo {
    /// Returns the state of the certificate at the time `now`.
    pub fn state(&self, now: WallTime) -> CertificateState {
        match self.validity {
            None => CertificateState::Damaged,
            Some(validity) if now < validity.from => CertificateState::NotValidYet,
            Some(validity) if validity.until <= now => CertificateState::Expired,
            Some(validity) if validity.until.0 - now.0 < WARNING_DAYS * DAY_NANOS => {
                CertificateState::Expiring
            }
            Some(_) if self.renew_at.is_some_and(|at| at <= now) => CertificateState::Due,
            Some(_) => CertificateState::Ok,
        }
    }
}

/// The state of a certificate at some time.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateState {
    /// Valid, and not due for renewal.
    Ok,
    /// Valid, and past the time of its renewal.
    Due,
    /// Valid for less than 70 days.
    Expiring,
    /// Past its validity period.
    Expired,
    /// Before its validity period.
    NotValidYet,
    /// The file cannot be parsed.
    Damaged,
}

impl CertificateState {
    /// Returns the state in lowercase words.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Due => "due",
            Self::Expiring => "expiring",
            Self::Expired => "expired",
            Self::NotValidYet => "not valid yet",
            Self::Damaged => "damaged",
        }
    }

    /// Returns whether a peer accepts the certificate.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Ok | Self::Due | Self::Expiring)
    }
}

/// Lists the certificates in the data directory `dir`, by file name.
///
/// # Errors
/// Fails if `dir` has no readable CA certificate, or a file cannot be read.
pub fn certificates(dir: impl AsRef<Path>) -> Result<Vec<CertificateInfo>, Error> {
    let dir = dir.as_ref().join("pki");
    authority(&dir)?;
    let mut all = vec![];
    for entry in fs::read_dir(&dir).map_err(|e| explain(&dir, &e))? {
        let entry = entry.map_err(|e| explain(&dir, &e))?;
        let path = entry.path();
        let file = entry.file_name().to_string_lossy().into_owned();
        let is_agent_client = file.starts_with("node-");
        let is_server_file = file.ends_with(".pem") && !file.ends_with("-key.pem");
        // A file that is being replaced has a temporary sibling.
        if !(is_agent_client || is_server_file || file.starts_with("serving-"))
            || file.ends_with(".new")
        {
            continue;
        }
        let pem = fs::read(&path).map_err(|e| explain(&path, &e))?;
        let validity = Validity::of_pem(&String::from_utf8_lossy(&pem)).ok();
        let renew_at = validity.filter(|_| file != AUTHORITY).map(|validity| {
            if is_agent_client {
                validity.renew_early_at()
            } else {
                validity.renew_at()
            }
        });
        all.push(CertificateInfo {
            file,
            validity,
            renew_at,
        });
    }
    all.sort_by(|a, b| a.file.cmp(&b.file));
    Ok(all)
}

pub(crate) fn authority(pki: &Path) -> Result<Validity, Error> {
    let file = pki.join(AUTHORITY);
    let invalid = |error: &dyn std::error::Error| {
        let file = file.display();
        let why = error_chain(error);
        let text = format!("{file}: {why}; expected the data directory of a server or an agent");
        Error::message(ErrorKind::Certificate, text).with_op("read")
    };
    let pem = fs::read_to_string(&file).map_err(|e| invalid(&e))?;
    Validity::of_pem(&pem).map_err(|e| invalid(&e))
}
