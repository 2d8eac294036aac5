//! The context of a named cluster in the user's kubeconfig.
//!
//! The file is chosen as by `PathOptions` in client-go's `tools/clientcmd/config.go`.

use crate::{
    Context, Outcome,
    catalog::{CONTEXT_PREFIX, Cluster, Record},
    discovery, kubeconfig,
    output::announce,
};
use luthier::{
    env::Env,
    server::kubeconfig_file::{self, Document, Lock},
    terms::shell_word,
};
use nix::unistd::{AccessFlags, access};
use std::{
    collections::BTreeSet,
    env, fs,
    path::{self, Path, PathBuf},
};

const MAX_PREVIOUS_CONTEXTS: usize = 256;
const OTHER_FILE: &str = "name another file with --kubeconfig";

/// The kubeconfig that gets a cluster's context.
pub(super) struct Destination {
    path: PathBuf,
}

/// Returns the cluster's own kubeconfig, under the name of its context.
pub(super) fn own(cluster: &Cluster) -> Outcome<Document> {
    let path = cluster.data_dir().join(kubeconfig::FILE_NAME);
    let own = read(&path)?.extract(kubeconfig::CONTEXT);
    if own.authority().is_none() {
        let name = &cluster.name;
        return Err(format!(
            "the cluster has no kubeconfig yet: run `luthier cluster start {name}`"
        )
        .into());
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

    /// Fails if the context could not be added, before anything starts.
    pub(super) fn check(&self, cluster: &Cluster) -> Outcome {
        if self.is_discarded() {
            return Ok(());
        }
        self.check_writable().context(self.path.display())?;

        // kubectl takes each name from the first of its files that has it.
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
            // The commands for that directory would follow the new context.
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

        // First, so that no file has a context that `delete` does not find.
        prepend(
            &mut record.previous_contexts,
            history(file.current_context()),
        );
        record
            .previous_contexts
            .retain(|name| *name != cluster.context_name());
        record.previous_contexts.truncate(MAX_PREVIOUS_CONTEXTS);
        cluster.save(&record)?;

        file.insert(&own);
        kubeconfig_file::save_private(path, &file).context(path.display())
    }

    /// Returns the text that tells a user how to reach the cluster.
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

/// Removes the cluster's entries from the files that got them, and from those that kubectl reads.
pub(super) async fn remove(env: &Env, cluster: &Cluster, record: &Record) -> Outcome {
    let own = own(cluster).ok();
    let authority = own.as_ref().and_then(Document::authority);
    let Some(authority) = record.authority.as_deref().or(authority) else {
        return Ok(());
    };
    let name = cluster.context_name();

    // A damaged file is an obstacle only if it is known to have had the context.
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

/// Returns the files that kubectl reads when it reads `path`, in their order.
fn merged_with(path: &Path) -> Vec<PathBuf> {
    let files = files_of_kubectl();
    if files.iter().any(|file| file == path) {
        return files;
    }
    vec![path.to_owned()]
}

/// Returns the context that kubectl uses: that of the first of `files` which names one.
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

/// Returns the current context and, if it is a named cluster's, those before it. That cluster may
/// be deleted first.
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
        // The start writes a lost kubeconfig again, and the check is then repeated.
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
