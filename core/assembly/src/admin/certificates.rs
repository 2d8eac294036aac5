//! The rotation of the certificates in the data directory of a server or an agent.

use crate::{
    DataDir, Error, ErrorKind,
    data_dir::write_atomically,
    join::expiry::{self, ROTATE_FILE},
    server::certificate_files::authority,
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use std::{path::Path, time::Duration};

const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of [`rotate_certificates`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CertificateRotation {
    /// The running process uses the new certificates.
    Completed,
    /// No process is running. The next one replaces the certificates.
    AtNextStart,
}

/// Replaces the keys and certificates of the server or agent in the data directory `dir`, without a
/// restart. The CA stays, and the old certificates remain valid until they expire.
///
/// # Errors
/// Fails if the CA is missing or has expired, or a running process has not finished after 60 s. In
/// the last case it goes on trying.
#[compiled_once]
pub async fn rotate_certificates(
    env: &Env,
    dir: impl AsRef<Path>,
) -> Result<CertificateRotation, Error> {
    rotate(env, dir.as_ref())
        .await
        .map_err(|e| e.with_op("rotate"))
}

async fn rotate(env: &Env, dir: &Path) -> Result<CertificateRotation, Error> {
    crate::data_dir::check_unshared(dir)?;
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
