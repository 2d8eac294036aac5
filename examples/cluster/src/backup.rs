//! `luthier backup`: saves and restores all that a server needs.

use crate::{
    Outcome, args,
    output::{outln, remark},
};
use luthier::{
    admin::{Backup, BackupReport},
    env::Env,
};

pub(crate) async fn run(command: args::Backup) -> Outcome {
    let env = Env::real();
    match command {
        args::Backup::Save {
            backup,
            data,
            skip_volumes,
        } => {
            let mut target = Backup::at(&backup);
            if skip_volumes {
                target = target.without_volumes();
            }
            let report = target.save(&env, &data.data_dir).await?;

            outln!("saved to {}: {}", backup.display(), content(&report))?;
            outln!("Keep it on another machine, and secret: it has the cluster's keys.")?;
            remark_on_gaps(&report);
        }
        args::Backup::Restore { backup, data } => {
            let report = Backup::at(backup).restore(&env, &data.data_dir).await?;

            outln!(
                "restored to {}: {}",
                data.data_dir.display(),
                content(&report)
            )?;
            if !report.kept.is_empty() {
                outln!("kept as found: {}", report.kept.join(", "))?;
            }
            remark_on_gaps(&report);
        }
    }
    Ok(())
}

fn content(report: &BackupReport) -> String {
    let mut names = Vec::from_iter(report.has_store.then_some("store"));
    names.extend(&report.copied);
    names.join(", ")
}

fn remark_on_gaps(report: &BackupReport) {
    if !report.has_store {
        remark("the datastore is external, and not in the backup: use `etcdctl snapshot` for it");
    }
    if report.left_out > 0 {
        remark(&format!(
            "{} files or folders are left out: their paths are too long, or were renamed meanwhile",
            report.left_out
        ));
    }
}
