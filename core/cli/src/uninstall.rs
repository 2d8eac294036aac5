//! `luthier uninstall`: the reverse of `luthier install`, and then `luthier down`.

use crate::{
    Context, Outcome,
    args::install::Uninstall,
    down, kubeconfig,
    output::announce,
    own_parts::OwnParts,
    unit::{self, Manager, Unit},
};
use luthier_assembly::DataDir;
use std::path::{Path, PathBuf};

const MAX_LISTED_FILES: usize = 20;

pub(crate) async fn run(args: &Uninstall, parts: &OwnParts) -> Outcome {
    let manager = Manager::of_flag(args.user);
    let unit_dir = args
        .unit_dir
        .clone()
        .map_or_else(|| manager.unit_dir(), Ok)?;
    let unit = Unit::read(&unit_dir)?;
    let path = data_dir(args, &unit_dir, unit.as_ref())?;
    let uses_systemctl = unit.is_some() && unit::has_systemd() && !args.no_systemctl;

    if uses_systemctl {
        let _request = down::request(&path, args.grace.limit());
        manager.systemctl(&["disable", "--now", unit::NAME])?;
    }

    // A service that never started has no data directory.
    let has_data =
        path.join("id").try_exists().context(path.display())? && DataDir::has_own(&path, "id");
    if has_data || unit.is_none() {
        let data = down::stop_and_purge(&path, args.grace.limit(), parts).await?;
        announce("removed the pods and their network");
        if args.remove_data {
            remove_data(data)?;
        } else {
            announce_kept_data(&path);
        }
    }

    // Last, because after a failure above the next attempt needs the unit to find the data.
    if let Some(unit) = unit {
        remove(&unit::environment_file(&unit.path))?;
        remove(&unit.path)?;
        announce(&format!("removed {}", unit.path.display()));
    }
    if uses_systemctl {
        manager.systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

fn announce_kept_data(path: &Path) {
    announce(&format!(
        "the data is kept: `luthier uninstall --remove-data --data-dir {}` deletes it",
        luthier_assembly::terms::shell_word(path)
    ));

    let is_server = DataDir::has_own(path, kubeconfig::FILE_NAME);
    if !is_server && DataDir::has_node_keys(path) {
        announce(
            "it includes the node's keys, with which this machine can rejoin without a token: to \
             remove the node for good, delete the data and then run `kubectl delete node`",
        );
    }
}

/// Returns the directory to clean up. It is never guessed, because it may be deleted.
fn data_dir(args: &Uninstall, unit_dir: &Path, unit: Option<&Unit>) -> Outcome<PathBuf> {
    let Some(unit) = unit else {
        let missing = format!(
            "no service is installed in {}: name its folder with --unit-dir, or a cluster without \
             a service with --data-dir",
            unit_dir.display()
        );
        return Ok(args.data_dir.clone().ok_or(missing)?);
    };

    let is_same = |a: &Path, b: &Path| {
        a == b
            || a.canonicalize()
                .is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
    };
    match (unit.data_dir(), &args.data_dir) {
        (Ok(Some(own)), Some(given)) if !is_same(&own, given) => Err(format!(
            "the service keeps its data in {}, not in {}: to remove only the latter, and keep the \
             service, add --unit-dir with an empty folder",
            own.display(),
            given.display()
        )
        .into()),
        (_, Some(given)) => Ok(given.clone()),
        (Ok(Some(own)), None) if own.is_absolute() => Ok(own),
        (Ok(_), None) => Err("the service names no data directory: pass --data-dir".into()),
        (Err(why), None) => {
            Err(format!("cannot find the service's data directory: {why}; pass --data-dir").into())
        }
    }
}

/// Deletes a data directory. One that is a mount point, or has files of the user's, stays.
pub(crate) fn remove_data(data: DataDir) -> Outcome {
    let path = data.path().to_owned();
    let kept = data.remove()?;

    if path.exists() {
        announce(&format!(
            "removed Luthier's own files from {}",
            path.display()
        ));
    } else {
        announce(&format!("removed {}", path.display()));
    }
    if !kept.is_empty() {
        announce("kept the files that Luthier did not create, or cannot prove that it did:");
    }
    for name in kept.iter().take(MAX_LISTED_FILES) {
        let note = if path.join(name).is_symlink() {
            " (a link, with all data behind it)"
        } else {
            ""
        };
        announce(&format!("  {}{note}", name.display()));
    }
    if kept.len() > MAX_LISTED_FILES {
        announce(&format!("  and {} more", kept.len() - MAX_LISTED_FILES));
    }
    Ok(())
}

/// Removes a file or a tree, if it exists. It follows no link.
fn remove(path: &Path) -> Outcome {
    luthier_fstree::remove(path).context(path.display())
}
