//! The key that encrypts Secrets at rest.

use crate::{
    Error,
    data_dir::check_unshared,
    server::socket::{EncryptionStatus, SecretsCommand},
};
use luthier_macros::compiled_once;
use std::path::Path;

/// Counts the Secrets through the server that is running in the data directory `dir`.
///
/// # Errors
/// Fails if no server is running there, or it cannot read its store.
#[compiled_once]
pub async fn encryption_status(dir: impl AsRef<Path>) -> Result<EncryptionStatus, Error> {
    check_unshared(dir.as_ref()).map_err(|e| e.with_op("read"))?;
    SecretsCommand::Status
        .send(dir.as_ref())
        .await
        .map_err(|e| e.with_op("read"))
}

/// Gives the cluster a new key for Secrets, through the server that is running in the data
/// directory `dir`, and returns once all are re-encrypted.
///
/// # Guarantees
/// All servers can read all Secrets throughout, and finish a rotation that was interrupted. Earlier
/// snapshots, and earlier backups of `pki`, stay usable.
///
/// # Caveats
/// The new key is derived from the CA's private key and the original encryption key, so a rotation
/// does not lock out someone who has both.
///
/// # Errors
/// As [`encryption_status`], and if a member of the Raft store has only run earlier releases.
#[compiled_once]
pub async fn rotate_encryption_key(dir: impl AsRef<Path>) -> Result<EncryptionStatus, Error> {
    check_unshared(dir.as_ref()).map_err(|e| e.with_op("rotate"))?;
    SecretsCommand::Rotate
        .send(dir.as_ref())
        .await
        .map_err(|e| e.with_op("rotate"))
}
