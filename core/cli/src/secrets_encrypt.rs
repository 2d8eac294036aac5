//! `luthier secrets-encrypt`: the key that encrypts Secrets at rest.

use crate::{Outcome, args::DataDir, output::outln};
use clap::Subcommand;
use luthier_assembly::admin;

#[derive(Debug, Subcommand)]
pub(crate) enum SecretsEncrypt {
    /// Show the active key, and count the Secrets that it encrypts. Run this on a server
    Status {
        #[command(flatten)]
        data: DataDir,
    },
    /// Give all servers a new key and re-encrypt every Secret. Run this on one server
    RotateKeys {
        #[command(flatten)]
        data: DataDir,
    },
}

pub(crate) async fn run(command: SecretsEncrypt) -> Outcome {
    let status = match command {
        SecretsEncrypt::Status { data } => admin::encryption_status(data.data_dir).await?,
        SecretsEncrypt::RotateKeys { data } => admin::rotate_encryption_key(data.data_dir).await?,
    };
    outln!("Active key: {} (AES-256-GCM)", status.active_key)?;
    outln!("Secrets under the active key: {}", status.current)?;
    outln!("Secrets under an earlier key or none: {}", status.stale)?;
    outln!("Secrets that cannot be decrypted: {}", status.unreadable)?;
    Ok(())
}
