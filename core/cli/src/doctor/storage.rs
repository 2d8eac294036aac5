//! The checks of the data directory, its disk, and the files that a start reads.

use super::{
    Cause, Findings, Problem, Skipped,
    start::{Start, skip_if},
};
use crate::{
    Failure, agent,
    components::scheduler_config,
    denial,
    output::{size, timestamp},
};
use luthier_assembly::{DataDir, admin};
use luthier_env::Right;
use luthier_runtime_oci::Registries;
use nix::{
    errno::Errno,
    sys::statvfs::statvfs,
    unistd::{AccessFlags, access},
};
use std::{
    fs,
    path::{self, PathBuf},
};

/// Room for a few WAL segments and a checkpoint of a small cluster.
const MIN_FREE_BYTES: u64 = 64_000_000;
const AUTHORITY_FILE: &str = "authority.pem";

pub(super) fn data_dir(start: &Start<'_>) -> Findings {
    let existing = nearest_existing(start);
    let path = existing.display();
    if !existing.is_dir() {
        return Ok(vec![Problem::new(
            format!("{path} is not a directory, so it cannot hold the data"),
            "move it away, or choose another directory with --data-dir",
        )]);
    }

    let problem = match access(&existing, AccessFlags::W_OK | AccessFlags::X_OK) {
        Err(Errno::EROFS) => Problem::new(
            format!("{path} is on a read-only file system"),
            "mount it for writing, or choose another directory with --data-dir",
        ),
        Err(errno) => Problem::new(
            format!("this user cannot write to {path}: {}", errno.desc()),
            denial::remedy(
                start.rights,
                Right::AllFiles,
                "choose a directory that you own with --data-dir",
            ),
        ),
        Ok(()) => {
            let file = start.data_dir.join("id");
            let copy = fs::read_to_string(start.data_dir.join("id-copy"));
            if !fs::read_to_string(&file).is_ok_and(|id| id.trim().len() != 8)
                || copy.is_ok_and(|id| id.trim().len() == 8)
            {
                return Ok(Vec::new());
            }
            Problem::new(
                format!("{} is not the ID of a data directory", file.display()),
                "restore the file, which has 8 hex digits, or choose another directory with \
                 --data-dir",
            )
        }
    };
    Ok(vec![problem])
}

/// Returns the data directory, or else the directory in which a start would create it.
fn nearest_existing(start: &Start<'_>) -> PathBuf {
    let path = path::absolute(start.data_dir).unwrap_or_else(|_| start.data_dir.to_owned());
    let found = path.ancestors().find(|one| one.symlink_metadata().is_ok());
    found.unwrap_or(&path).to_owned()
}

pub(super) fn disk(start: &Start<'_>) -> Findings {
    let existing = nearest_existing(start);
    let disk = statvfs(&existing).map_err(|_| Skipped("the data directory cannot be reached"))?;
    let path = existing.display();
    let kubelet = start
        .needs_node()
        .ok()
        .and_then(|()| start.node.kubelet.options().ok());

    let mut problems = Vec::new();
    let free = disk.blocks_available() * disk.fragment_size();
    let capacity = disk.blocks() * disk.fragment_size();
    let threshold = kubelet
        .as_ref()
        .map_or(0, |all| all.min_free_disk_bytes(capacity));
    // Some file systems report no sizes.
    if capacity > 0 && free < MIN_FREE_BYTES {
        let problem = Problem::new(
            format!("the disk of {path} is full: only {} are free", size(free)),
            "free some space, or choose another disk with --data-dir",
        );
        problems.push(problem.with_kind(Cause::DiskFull));
    } else if free < threshold {
        problems.push(Problem::new(
            format!(
                "the disk of {path} has {} free, and below {} the node evicts its pods",
                size(free),
                size(threshold)
            ),
            "free some space, choose another disk with --data-dir, or lower the thresholds of \
             --eviction-hard",
        ));
    }

    let threshold = kubelet.map_or(0, |all| all.min_free_inodes(disk.files()));
    if disk.files() > 0 && disk.files_available() < threshold.max(1) {
        problems.push(Problem::new(
            format!(
                "the disk of {path} has only {} free inodes",
                disk.files_available()
            ),
            "delete some files, or choose another disk with --data-dir",
        ));
    }
    Ok(problems)
}

pub(super) fn store(start: &Start<'_>) -> Findings {
    start.needs_no_process()?;
    // The record of the cluster outlives a lost store.
    let traces = ["store/identity", "cluster"];
    let has_store = traces.iter().any(|file| start.data_dir.join(file).exists());
    skip_if(!has_store, "the data directory has none")?;

    let Err(error) = &start.recorded else {
        return Ok(Vec::new());
    };
    Ok(vec![Problem::new(
        luthier_env::error_chain(error),
        "see \"Disaster recovery\" in docs/operate/store.md",
    )])
}

/// Checks the certificates that a start cannot renew: the CA's, and an agent's own.
pub(super) fn certificates(start: &Start<'_>) -> Findings {
    let pki = start.data_dir.join("pki");
    skip_if(
        !pki.join(AUTHORITY_FILE).exists(),
        "the data directory has none",
    )?;
    let all = match admin::certificates(start.data_dir) {
        Ok(all) => all,
        Err(error) => {
            let remedy = format!("restore {} from a backup", pki.display());
            return Ok(vec![Problem::new(Failure::from(error), remedy)]);
        }
    };

    let now = start.env.wall();
    let of_node = format!("node-{}", super::cluster::node_name(start));
    let mut problems = Vec::new();
    for one in all {
        let renewal = match one.file.as_str() {
            AUTHORITY_FILE => "replace the CA, as docs/operate/certificates.md describes",
            file if file == of_node && start.is_agent => {
                "run `kubectl delete node` for this node, and start it with a new token"
            }
            _ => continue,
        };
        let file = pki.join(&one.file);
        let file = file.display();
        let clock = format!("this machine's clock reads {}", timestamp(now));
        problems.extend(match one.validity {
            None => Some(Problem::new(format!("{file} is damaged"), renewal)),
            Some(valid) if now < valid.from => Some(Problem::new(
                format!(
                    "{file} is valid only from {}, and {clock}",
                    timestamp(valid.from)
                ),
                format!("set the clock. If it is right, {renewal}"),
            )),
            Some(valid) if valid.until <= now => Some(Problem::new(
                format!("{file} expired at {}, and {clock}", timestamp(valid.until)),
                format!("if the clock is right, {renewal}"),
            )),
            Some(_) => None,
        });
    }
    Ok(problems)
}

/// Checks the configuration files that flags name.
pub(super) fn files(start: &Start<'_>) -> Findings {
    let mut problems = Vec::new();
    let mut check = |flag: &str, error: Option<Failure>| {
        let remedy = format!("correct it, or change {flag}");
        problems.extend(error.map(|cause| Problem::new(cause, remedy)));
    };

    let scheduler = scheduler_config(start.server.scheduler_config.as_deref(), start.parts);
    check("--scheduler-config", scheduler.err());

    // A server that has a store needs its token no longer.
    let clustering = &start.server.clustering;
    if clustering.server.is_some() && !DataDir::has_own(start.data_dir, "store") {
        check(
            "--token or --token-file",
            agent::token(&clustering.token).err(),
        );
    }

    let own = start.data_dir.join("registries.yaml");
    let file = start.node.registry.private_registry.as_ref();
    if let Some(file) = file.or(own.exists().then_some(&own))
        && start.needs_node().is_ok()
    {
        check(
            "--private-registry",
            Registries::load(file).err().map(Into::into),
        );
    }
    Ok(problems)
}
