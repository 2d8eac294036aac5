//! The context of a named cluster in the user's kubeconfig.
//!
//! The choice of the file follows `PathOptions` in client-go's `tools/clientcmd/config.go`.

use crate::{
    Context, Outcome,
    catalog::{CONTEXT_PREFIX, Cluster, Record},
    discovery, kubeconfig,
    output::announce,
};
use luthier_assembly::{
    server::kubeconfig_file::{self, Document, Lock},
    terms::shell_word,
};
use luthier_env::Env;
use nix::unistd::{AccessFlags, access};
use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::fs::MetadataExt,
    path::{self, Path, PathBuf},
};

const MAX_PREVIOUS_CONTEXTS: usize = 256;
const OTHER_FILE: &str = "name another file with --kubeconfig";

/// The kubeconfig that gets a cluster's context.
pub(super) struct Destination {
    path: PathBuf,
}

/// Reads the kubeconfig in the cluster's data directory, and renames its entries to the cluster's
/// context name.
pub(super) fn own(cluster: &Cluster) -> Outcome<Document> {
    let path = cluster.data_dir().join(kubeconfig::FILE_NAME);
    let own = read(&path)?.extract(kubeconfig::CONTEXT);
    if own.authority().is_none() {
        let start = cluster.start_command();
        return Err(format!("the cluster has no kubeconfig yet: run `{start}`").into());
    }
    Ok(own.renamed(&cluster.context_name()))
}

impl Destination {
    pub(super) fn choose(given: Option<&Path>, record: &Record) -> Outcome<Self> {
        let listed = files_of_kubectl();
        let usual = listed.iter().find(|file| file.exists()).or(listed.last());
        let recorded = record.kubeconfigs.first().map(Path::new);
        let path = given.or(recorded).or(usual.map(PathBuf::as_path));
        let path = path.ok_or("this user has no home directory: pass --kubeconfig")?;
        Ok(Self {
            path: path::absolute(path)?,
        })
    }

    /// Checks that the context can be added, so that a command fails before it starts the cluster.
    pub(super) fn check(&self, cluster: &Cluster) -> Outcome {
        if self.is_discarded() {
            return Ok(());
        }
        self.check_writable().context(self.path.display())?;

        // kubectl merges its files and keeps the first entry of each name, so the name must be
        // unused in all of them.
        let files = merged_with(&self.path);
        for file in files.iter().filter(|file| file.is_file()) {
            require_free_name(cluster, &read(file)?).context(file.display())?;
        }
        Ok(())
    }

    fn check_writable(&self) -> Outcome {
        let path = &self.path;
        let nearest = path.ancestors().find(|one| one.exists()).unwrap_or(path);
        let is_protected = fs::metadata(nearest)?.permissions().readonly();

        let fault = if path.exists() && !path.is_file() {
            "it is not a regular file:"
        } else if is_protected || access(nearest, AccessFlags::W_OK).is_err() {
            "it is read-only: make it writable, or"
        } else if is_in_data_dir(path) {
            // Commands on that data directory use this file, and would reach the wrong cluster.
            "it is the kubeconfig of a data directory: unset KUBECONFIG, or"
        } else {
            return Ok(());
        };
        Err(format!("{fault} {OTHER_FILE}").into())
    }

    /// Adds or updates the context of a running cluster, and makes it the current one.
    pub(super) async fn add(&self, env: &Env, cluster: &Cluster) -> Outcome {
        let own = own(cluster)?;
        let path = &self.path;
        let mut record = cluster.record()?;
        record.authority = own.authority().map(str::to_owned);
        prepend(&mut record.kubeconfigs, vec![path.display().to_string()]);
        if self.is_discarded() {
            return cluster.save(&record);
        }

        kubeconfig_file::create(path).context(path.display())?;
        let _lock = Lock::acquire(env, path).await.context(path.display())?;
        let mut file = read(path)?;
        require_free_name(cluster, &file).context(path.display())?;

        // The record is saved before the kubeconfig, so that `delete` finds the context even if
        // this process is killed between the two writes.
        prepend(
            &mut record.previous_contexts,
            history(file.current_context()),
        );
        record
            .previous_contexts
            .retain(|name| *name != cluster.context_name());
        record.previous_contexts.truncate(MAX_PREVIOUS_CONTEXTS);
        cluster.save(&record)?;

        let mode = fs::metadata(path).context(path.display())?.mode() & 0o777;
        file.insert(&own);
        kubeconfig_file::save_private(path, &file).context(path.display())?;
        if mode & 0o077 != 0 {
            announce(&format!(
                "changed the mode of {} from {mode:o} to 600, because it now holds an \
                 administrator's key",
                path.display()
            ));
        }
        Ok(())
    }

    /// Returns the instructions for connecting to the cluster with kubectl.
    pub(super) fn instructions(&self, cluster: &Cluster) -> String {
        if self.is_discarded() {
            return format!(
                "`luthier cluster kubeconfig {}` prints its kubeconfig.",
                cluster.name
            );
        }

        let path = shell_word(&self.path);
        let mut text = format!(
            "Its context {} is the current one in {path}:\n\n",
            cluster.context_name()
        );
        let listed = files_of_kubectl();
        if !listed.contains(&self.path) {
            text += &format!("  export KUBECONFIG={path}\n");
        } else if listed.iter().find(|file| file.exists()) != Some(&self.path) {
            // The current context of an earlier file takes precedence.
            text += &format!("  kubectl config use-context {}\n", cluster.context_name());
        }
        text + "  kubectl get nodes"
    }

    fn is_discarded(&self) -> bool {
        self.path == Path::new("/dev/null")
    }
}

/// Removes the cluster's entries from the recorded kubeconfigs and from those that kubectl reads.
///
/// Each file keeps its current mode, because it may have gained other credentials since `add`.
pub(super) async fn remove(env: &Env, cluster: &Cluster, record: &Record) -> Outcome {
    let own = own(cluster).ok();
    let authority = own.as_ref().and_then(Document::authority);
    let Some(authority) = record.authority.as_deref().or(authority) else {
        return Ok(());
    };
    let name = cluster.context_name();

    // An unreadable file is skipped, unless the cluster's record lists it.
    let mut listed = Vec::new();
    let mut paths = BTreeSet::from_iter(record.kubeconfigs.iter().map(PathBuf::from));
    for path in files_of_kubectl().into_iter().filter(|path| path.is_file()) {
        if let Ok(file) = read(&path) {
            paths.extend(file.list_with(&name).map(|_| path));
            listed.push(file);
        }
    }

    for path in paths.iter().filter(|path| path.is_file()) {
        let _lock = Lock::acquire(env, path).await.context(path.display())?;
        let mut file = read(path)?;
        let before = file.current_context().map(str::to_owned);
        let next = record.previous_contexts.iter().find(|previous| {
            // Another command may have deleted a named cluster since `listed` was read.
            let is_elsewhere = !previous.starts_with(CONTEXT_PREFIX)
                && listed.iter().any(|other| other.has_context(previous));
            previous.is_empty() || file.has_context(previous) || is_elsewhere
        });

        file.remove(&name, authority, next.map(String::as_str));
        kubeconfig_file::save(path, &file).context(path.display())?;
        if file.is_changed() {
            announce(&format!(
                "removed the context {name} from {}",
                path.display()
            ));
        }
        if before.as_deref() != file.current_context()
            && let Some(current) = current_context(&merged_with(path))
        {
            announce(&format!("the current context is {current} again"));
        }
    }
    Ok(())
}

/// Returns `path` and the files that kubectl merges with it, in order of precedence.
fn merged_with(path: &Path) -> Vec<PathBuf> {
    let files = files_of_kubectl();
    if files.iter().any(|file| file == path) {
        return files;
    }
    vec![path.to_owned()]
}

/// Returns the first `current-context` that is set in `files`, as kubectl does.
fn current_context(files: &[PathBuf]) -> Option<String> {
    let existing = files.iter().filter(|path| path.is_file());
    existing.flat_map(|path| read(path)).find_map(|file| {
        let name = file.current_context().filter(|name| !name.is_empty());
        name.map(str::to_owned)
    })
}

/// Copies the cluster's current credentials to each file that has its context.
pub(super) async fn renew(env: &Env, cluster: &Cluster) -> Outcome {
    let own = own(cluster)?;
    let record = cluster.record()?;
    for path in &record.kubeconfigs {
        let path = Path::new(path);
        if !path.is_file() {
            continue;
        }

        let _lock = Lock::acquire(env, path).await.context(path.display())?;
        let mut file = read(path)?;
        file.renew(&own);
        kubeconfig_file::save(path, &file).context(path.display())?;
    }
    Ok(())
}

/// Returns the contexts that `remove` may restore, most recent first. If `current` belongs to a
/// named cluster, its previous contexts follow, because that cluster may be deleted earlier.
fn history(current: Option<&str>) -> Vec<String> {
    let mut contexts = Vec::from_iter(current.map(str::to_owned));
    if let Some(name) = current.and_then(|context| context.strip_prefix(CONTEXT_PREFIX))
        && let Ok(record) = Cluster::find(name).and_then(|cluster| cluster.record())
    {
        contexts.extend(record.previous_contexts);
    }
    contexts
}

fn prepend(list: &mut Vec<String>, mut first: Vec<String>) {
    list.retain(|item| !first.contains(item));
    first.append(list);
    *list = first;
}

fn require_free_name(cluster: &Cluster, file: &Document) -> Outcome {
    let name = cluster.context_name();
    let list = match own(cluster) {
        Ok(own) => file.conflict_with(&own),
        // Starting the cluster recreates its missing kubeconfig, and `add` then checks again.
        Err(_) if cluster.exists() => None,
        Err(_) => file.list_with(&name),
    };
    let Some(list) = list else {
        return Ok(());
    };

    let kind = list.trim_end_matches('s');
    Err(format!(
        "its {kind} {name} belongs to another cluster: choose another name, run `kubectl config \
         delete-{kind} {name}`, or {OTHER_FILE}"
    )
    .into())
}

fn read(path: &Path) -> Outcome<Document> {
    kubeconfig_file::read(path).context(path.display())
}

fn is_in_data_dir(path: &Path) -> bool {
    let has_name = path
        .canonicalize()
        .is_ok_and(|real| real.ends_with(kubeconfig::FILE_NAME));
    has_name && discovery::data_dir_holding(&[path.to_owned()]).is_some()
}

/// Returns the absolute paths of the files that kubectl merges.
fn files_of_kubectl() -> Vec<PathBuf> {
    let list = env::var_os("KUBECONFIG").unwrap_or_default();
    let mut files = Vec::from_iter(env::split_paths(&list).filter(|file| file != Path::new("")));
    if files.is_empty() {
        files.extend(env::home_dir().map(|home| home.join(".kube/config")));
    }
    files.iter().flat_map(path::absolute).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_context_is_that_of_the_first_file_which_names_one() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["absent", "empty", "work", "other"].map(|name| dir.path().join(name));
        for (path, name) in files[1..].iter().zip(["", "work", "other"]) {
            let text = format!("apiVersion: v1\nkind: Config\ncurrent-context: '{name}'\n");
            fs::write(path, text).unwrap();
        }

        assert_eq!(current_context(&files).as_deref(), Some("work"));
        assert_eq!(current_context(&files[..2]), None);
    }
}
