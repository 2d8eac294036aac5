//! The certificates in the data directory of a server or an agent.

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{explain, write_atomically},
    join::expiry::{self, ROTATE_FILE},
    published::AUTHORITY,
};
use luthier_env::{Env, WallTime, error_chain};
use luthier_pki::Validity;
use std::{fs, path::Path, time::Duration};

const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

/// The outcome of [`rotate_certificates`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CertificateRotation {
    /// The running process uses the new certificates.
    Completed,
    /// No process is running. The next one replaces the certificates.
    AtNextStart,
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
        let (path, file) = (
            entry.path(),
            entry.file_name().to_string_lossy().into_owned(),
        );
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
        let renew_at =
            validity
                .filter(|_| file != AUTHORITY)
                .map(|validity| match is_agent_client {
                    true => expiry::early_renewal(validity),
                    false => validity.renew_at(),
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

/// Replaces the keys and certificates of the server or agent in the data directory `dir`, without a
/// restart. The CA stays, and the old certificates remain valid until they expire.
///
/// # Errors
/// Fails if the CA is missing or has expired, or a running process has not finished after 60 s. In
/// the last case it goes on trying.
pub async fn rotate_certificates(
    env: &Env,
    dir: impl AsRef<Path>,
) -> Result<CertificateRotation, Error> {
    rotate(env, dir.as_ref())
        .await
        .map_err(|e| e.with_op("rotate"))
}

async fn rotate(env: &Env, dir: &Path) -> Result<CertificateRotation, Error> {
    expiry::require_unexpired(authority(&dir.join("pki"))?, env.wall())?;
    let request = dir.join("pki").join(ROTATE_FILE);
    write_atomically(&request, "")?;
    let finished = async {
        while request.exists() {
            if !DataDir::is_locked(dir) {
                return CertificateRotation::AtNextStart;
            }
            env.sleep(POLL_INTERVAL).await;
        }
        CertificateRotation::Completed
    };
    env.timeout(ROTATION_TIMEOUT, finished).await.map_err(|_| {
        let text = format!(
            "the process in {} has not replaced its certificates after {ROTATION_TIMEOUT:?}, and \
             goes on trying: see its log",
            dir.display()
        );
        Error::message(ErrorKind::Certificate, text)
    })
}

fn authority(pki: &Path) -> Result<Validity, Error> {
    let file = pki.join(AUTHORITY);
    let invalid = |error: &dyn std::error::Error| {
        let (file, why) = (file.display(), error_chain(error));
        let text = format!("{file}: {why}; expected the data directory of a server or an agent");
        Error::message(ErrorKind::Certificate, text).with_op("read")
    };
    let pem = fs::read_to_string(&file).map_err(|e| invalid(&e))?;
    Validity::of_pem(&pem).map_err(|e| invalid(&e))
}
