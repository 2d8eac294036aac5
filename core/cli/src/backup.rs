//! `luthier backup`: saves, verifies and restores all that a server needs.

use crate::{
    Outcome, args,
    output::{outln, remark, size},
    progress::Progress,
};
use luthier_assembly::{
    DataDir, Defaults,
    admin::{Backup, BackupReport, VolumeOutcome},
};
use luthier_env::Env;
use luthier_rootless::{ErrorKind, Namespaces, is_machine_root};
use std::{
    io::{self, IsTerminal},
    os::unix::fs::MetadataExt,
    path::{self, Path},
    sync::OnceLock,
};

/// Takes the IDs of a node without root, to see and set owners as its pods do.
pub(crate) fn enter_namespaces(command: &args::Backup) -> Outcome {
    match command {
        args::Backup::Save { backup, data, .. } => enter(backup, &data.data_dir),
        args::Backup::Restore { backup, data } => {
            crate::rootless::check_user(&data.data_dir)?;
            enter(backup, &data.data_dir)
        }
        args::Backup::Verify { .. } => Ok(()),
    }
}

fn enter(backup: &Path, dir: &Path) -> Outcome {
    if is_machine_root() {
        return Ok(());
    }

    let record = DataDir::namespaces_record(dir);
    let backup = path::absolute(backup)?;
    let device = || {
        backup
            .ancestors()
            .find_map(|path| path.metadata().ok())
            .map(|found| found.dev())
    };
    let outside = device();
    // Only in the node's own namespaces can its containers be found and paused.
    if !Namespaces::is_held(&record) || Namespaces::enter_if_held(&record)?.is_none() {
        return enter_new(dir);
    }
    if device() != outside {
        return Err(format!(
            "the disk of {} was mounted after the node's start, and its namespaces lack it: use \
             a directory on another disk, or run `luthier down` first",
            backup.display()
        )
        .into());
    }
    Ok(())
}

fn enter_new(dir: &Path) -> Outcome {
    match Namespaces::create(dir) {
        // Such a machine runs only host programs, whose files are the user's.
        Err(error) if error.kind() == ErrorKind::Forbidden => Ok(()),
        entered => Ok(entered.map(drop)?),
    }
}

pub(crate) async fn run(command: args::Backup) -> Outcome {
    let env = Env::real();
    match command {
        args::Backup::Save {
            backup,
            data,
            skip_volumes,
            no_pause,
            allow_incomplete,
        } => {
            let mut target = with_progress(&env, &backup);
            if no_pause {
                target = target.without_pause();
            }
            if skip_volumes {
                target = target.without_volumes();
            }
            if allow_incomplete {
                target = target.with_missing_volumes();
            }
            let report = target.save(&env, &data.data_dir).await?;
            drop(target); // clears the spinner

            outln!("saved to {}: {}", backup.display(), content(&report))?;
            print_volumes(&report, "includes")?;
            outln!("Keep it on another machine, and secret: it has the cluster's keys.")?;
            remark_on_gaps(&report);
            let must_be_complete =
                !allow_incomplete && Defaults::of(&data.data_dir)? >= Defaults::V0_1_2;
            if must_be_complete && !report.is_complete() {
                return Err(format!(
                    "{} is incomplete, as listed above. It is kept, and restores all that it has. \
                     To accept such a backup, pass --allow-incomplete",
                    backup.display()
                )
                .into());
            }
        }
        args::Backup::Verify { backup } => {
            let report = with_progress(&env, &backup).verify(&env).await?;

            outln!(
                "{} matches its index: {}",
                backup.display(),
                content(&report)
            )?;
            print_volumes(&report, "includes")?;
            remark_on_gaps(&report);
        }
        args::Backup::Restore { backup, data } => {
            let report = with_progress(&env, &backup)
                .restore(&env, &data.data_dir)
                .await?;

            outln!(
                "restored to {}: {}",
                data.data_dir.display(),
                content(&report)
            )?;
            print_volumes(&report, "restored")?;
            for (written, path) in &report.relocated {
                outln!(
                    "the volume at {} is mounted from {}",
                    written.display(),
                    path.display()
                )?;
            }
            print_kept(&report)?;
            for what in &report.not_restored {
                remark(&format!("not restored: {what}"));
            }
            remark_on_gaps(&report);
        }
    }
    Ok(())
}

/// Returns a backup that shows its progress beside a spinner, or in lines without a terminal.
fn with_progress(env: &Env, path: &Path) -> Backup {
    let env = env.clone();
    let spinner = OnceLock::new();
    Backup::at(path).with_progress(move |now| {
        let text = format!("{}: {} files, {}", now.step, now.files, size(now.bytes));
        if io::stderr().is_terminal() {
            spinner.get_or_init(|| Progress::new(&env)).begin(text);
        } else {
            remark(&text);
        }
    })
}

fn content(report: &BackupReport) -> String {
    let mut names = Vec::from_iter(report.has_store.then_some("store"));
    names.extend(&report.copied);
    names.join(", ")
}

/// Prints a line for each volume. Those of the copied ones begin with `verb`.
fn print_volumes(report: &BackupReport, verb: &str) -> Outcome {
    for (path, outcome) in &report.volumes {
        let path = path.display();
        match outcome {
            VolumeOutcome::Empty => outln!("the backup has no files for the volume at {path}")?,
            VolumeOutcome::Kept => outln!("not replaced, since it has files: {path}")?,
            _ => outln!("{verb} the volume at {path}")?,
        }
    }
    Ok(())
}

fn print_kept(report: &BackupReport) -> Outcome {
    let (partly, wholly): (Vec<&str>, Vec<&str>) = report
        .kept
        .iter()
        .copied()
        .partition(|name| report.copied.contains(name));
    if !wholly.is_empty() {
        outln!("kept as found: {}", wholly.join(", "))?;
    }
    for name in partly {
        outln!("{name} got only the entries that it lacked, and keeps those that it had")?;
    }
    Ok(())
}

fn remark_on_gaps(report: &BackupReport) {
    if !report.has_store {
        remark(
            "the datastore is external, and not in the backup: save it with its own tool, such as `etcdctl snapshot` or pg_dump",
        );
    }
    for what in &report.omitted {
        remark(&format!("not in the backup: {what}"));
    }
    for path in &report.changing {
        remark(&format!(
            "{path} kept changing while it was saved, so a database in it may be unusable: stop \
             its writers, and save again"
        ));
    }
    if report.left_out > 0 {
        remark(&format!(
            "{} files or folders are left out: their paths are too long, or were renamed meanwhile",
            report.left_out
        ));
    }
}
