//! The user's named clusters on disk. Each has a folder with its record, its log and its data.

use crate::{Context, Outcome, invalid_value::InvalidValue, unit::Manager};
use luthier_assembly::DataDir;
use luthier_env::replace_file;
use luthier_rootless::is_machine_root;
use nix::unistd::{User, geteuid};
use serde_json::{Value, json};
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{self, Path, PathBuf},
};

const FOLDER: &str = "luthier-clusters";
const RECORD_FILE: &str = "cluster.json";
const RECORD_VERSION: u64 = 1;
/// The start of the name of a cluster's context, and of its node.
pub(crate) const CONTEXT_PREFIX: &str = "luthier-";
/// With the prefix, the node's name must fit a label's value.
const MAX_NAME_BYTES: usize = 63 - CONTEXT_PREFIX.len();

/// The place of a named cluster, which need not exist.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
}

/// The facts from which a cluster is started again, and removed.
#[derive(Debug, Default)]
pub(crate) struct Record {
    /// The flags of `luthier server`, as `--name=value`.
    pub(crate) flags: Vec<String>,
    /// The files that have got the cluster's context, the latest first.
    pub(crate) kubeconfigs: Vec<String>,
    /// The contexts that were current before the cluster's, the latest first.
    pub(crate) previous_contexts: Vec<String>,
    /// The encoded CA, by which the cluster's entries are recognized.
    pub(crate) authority: Option<String>,
    /// The name of the program that last started the cluster, if that has parts of its own.
    pub(crate) program: Option<String>,
}

/// Accepts a name that is valid for a folder, a context and a node.
pub(crate) fn valid_name(text: &str) -> Result<String, InvalidValue> {
    if text.len() <= MAX_NAME_BYTES && luthier_apimachinery::name::is_label(text) {
        return Ok(text.to_owned());
    }
    Err(InvalidValue::new(format!(
        "expected 1 to {MAX_NAME_BYTES} lowercase letters, digits and hyphens, with no hyphen at \
         either end"
    )))
}

/// Returns the folder of all clusters.
pub(crate) fn root() -> Outcome<PathBuf> {
    let root = path::absolute(Manager::User.data_dir()?.with_file_name(FOLDER))?;

    // `sudo -E` keeps HOME. Root neither leaves its files there, nor takes flags from there.
    let nearest = root.ancestors().find_map(|dir| fs::metadata(dir).ok());
    if is_machine_root() && nearest.is_some_and(|dir| dir.uid() != 0) {
        let user = User::from_uid(geteuid())?.ok_or("root has no home directory: set HOME")?;
        return Ok(user.dir.join(".local/share").join(FOLDER));
    }
    Ok(root)
}

/// Returns all clusters, ordered by name.
pub(crate) fn all() -> Outcome<Vec<Cluster>> {
    let root = root()?;
    let entries = match fs::read_dir(&root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.context(root.display())?,
    };

    let mut clusters = Vec::new();
    for entry in entries {
        clusters.extend(Cluster::in_folder(&entry.context(root.display())?.path()));
    }
    clusters.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(clusters)
}

/// Returns a further sentence for an error, with the names of the clusters, if there are any.
pub(crate) fn hint() -> String {
    let names = Vec::from_iter(all().into_iter().flatten().map(|cluster| cluster.name));
    if names.is_empty() {
        return String::new();
    }
    format!(
        ". --cluster selects one of your named clusters: {}",
        names.join(", ")
    )
}

impl Cluster {
    pub(crate) fn named(name: &str) -> Outcome<Self> {
        Ok(Self {
            name: valid_name(name).context(format!("invalid cluster name `{name}`"))?,
            folder: root()?.join(name),
        })
    }

    /// Returns the cluster, or fails if it does not exist.
    pub(crate) fn find(name: &str) -> Outcome<Self> {
        let cluster = Self::named(name)?;
        if cluster.exists() {
            return Ok(cluster);
        }
        Err(format!("this user has no cluster named {name}: see `luthier cluster list`").into())
    }

    pub(crate) fn of_data_dir(dir: &Path) -> Option<Self> {
        let folder = dir.parent()?;
        let is_in_catalog = folder.parent()?.ends_with(FOLDER);
        Self::in_folder(folder).filter(|cluster| is_in_catalog && cluster.data_dir() == dir)
    }

    fn in_folder(folder: &Path) -> Option<Self> {
        let cluster = Self {
            name: valid_name(folder.file_name()?.to_str()?).ok()?,
            folder: folder.to_owned(),
        };
        cluster.exists().then_some(cluster)
    }

    pub(crate) fn exists(&self) -> bool {
        self.record_file().exists()
    }

    pub(crate) fn is_running(&self) -> bool {
        DataDir::is_locked(&self.data_dir())
    }

    pub(crate) fn context_name(&self) -> String {
        format!("{CONTEXT_PREFIX}{}", self.name)
    }

    /// Returns the command that starts the cluster, for a message.
    pub(crate) fn start_command(&self) -> String {
        // That command reports a damaged record.
        let program = self.record().ok().and_then(|record| record.program);
        let program = program.as_deref().unwrap_or("luthier");
        format!("{program} cluster start {}", self.name)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.folder.join("server.log")
    }

    pub(crate) fn previous_log(&self) -> PathBuf {
        self.folder.join("server.log.1")
    }

    pub(crate) fn record_file(&self) -> PathBuf {
        self.folder.join(RECORD_FILE)
    }

    pub(crate) fn record(&self) -> Outcome<Record> {
        let damaged = || {
            format!(
                "{} is damaged: restore it, or run `luthier cluster delete {}`",
                self.record_file().display(),
                self.name
            )
        };
        Ok(self.record_unless_damaged()?.ok_or_else(damaged)?)
    }

    pub(crate) fn record_unless_damaged(&self) -> Outcome<Option<Record>> {
        let file = self.record_file();
        let bytes = fs::read(&file).context(file.display())?;
        let value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if value["version"].as_u64() > Some(RECORD_VERSION) {
            return Err("a newer release has written it: use that release").context(file.display());
        }
        Ok(Record::decode(&value))
    }

    pub(crate) fn save(&self, record: &Record) -> Outcome {
        let value = json!({
            "version": RECORD_VERSION,
            "flags": record.flags,
            "kubeconfigs": record.kubeconfigs,
            "previousContexts": record.previous_contexts,
            "authority": record.authority,
            "program": record.program,
        });
        let file = self.record_file();
        replace_file(&file, format!("{value:#}\n").as_bytes()).context(file.display())
    }
}

impl Record {
    fn decode(value: &Value) -> Option<Self> {
        let list = |key: &str| serde_json::from_value::<Vec<String>>(value[key].clone()).ok();
        Some(Self {
            flags: list("flags")?,
            kubeconfigs: list("kubeconfigs")?,
            previous_contexts: list("previousContexts")?,
            authority: value["authority"].as_str().map(str::to_owned),
            program: value["program"].as_str().map(str::to_owned),
        })
    }
}
