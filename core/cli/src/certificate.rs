//! `luthier certificate`: lists and replaces the certificates of a server or an agent.

use crate::{Outcome, args::DataDir, output::outln};
use clap::Subcommand;
use luthier_assembly::admin::{self, CertificateInfo, CertificateRotation};
use luthier_env::{Env, WallTime};

#[derive(Debug, Subcommand)]
pub(crate) enum Certificate {
    /// List this machine's certificates, and fail if one is not valid
    Check {
        #[command(flatten)]
        data: DataDir,
    },
    /// Replace this machine's certificates and their keys, without a restart. The CA stays
    Rotate {
        #[command(flatten)]
        data: DataDir,
    },
}

pub(crate) async fn run(command: Certificate) -> Outcome {
    let env = Env::real();
    match command {
        Certificate::Check { data } => check(&admin::certificates(data.data_dir)?, env.wall())?,
        Certificate::Rotate { data } => {
            match admin::rotate_certificates(&env, data.data_dir).await? {
                CertificateRotation::Completed => outln!(
                    "The new certificates are in use. The old ones stay valid until they expire."
                )?,
                CertificateRotation::AtNextStart => {
                    outln!("Nothing is running here: the next start replaces the certificates.")?;
                }
            }
        }
    }
    Ok(())
}

fn check(all: &[CertificateInfo], now: WallTime) -> Outcome {
    let width = all.iter().map(|one| one.file.len()).max().unwrap_or(0);
    let date = |time: Option<WallTime>| {
        time.map_or("-".to_owned(), |time| {
            luthier_kube::time(time).0.strftime("%F").to_string()
        })
    };
    outln!("{:width$}  EXPIRES     RENEWS      STATUS", "FILE")?;
    let mut invalid = vec![];
    for one in all {
        let status = status(one, now).unwrap_or_else(|fault| {
            invalid.push(format!("{} is {fault}", one.file));
            fault
        });
        let (expires, renews) = (date(one.validity.map(|v| v.until)), date(one.renew_at));
        outln!("{:width$}  {expires:10}  {renews:10}  {status}", one.file)?;
    }
    if invalid.is_empty() {
        return Ok(());
    }
    let faults = invalid.join(", ");
    Err(
        format!("{faults}. A restart replaces what it can, and names the remedy for the rest")
            .into(),
    )
}

/// Returns a word for the state of a certificate. The error is that of an unusable one.
pub(crate) fn status(
    certificate: &CertificateInfo,
    now: WallTime,
) -> Result<&'static str, &'static str> {
    let state = certificate.state(now);
    if state.is_usable() {
        Ok(state.name())
    } else {
        Err(state.name())
    }
}
