//! The result cache: one record on disk for each attachment.

use super::{chain::Chain, netns::Netns};
use crate::state_file;
use ipnet::IpNet;
use luthier_env::{Disk, DiskLock, Env, RealDisk};
use luthier_net::{AttachKey, AttachRequest, Attachment, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

pub(super) const FORMAT: u64 = 1;

/// The inputs and the result of an `ADD`, which `CHECK` and `DEL` must repeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) format: u64,
    pub(super) request: AttachRequest,
    pub(super) netns: Netns,
    pub(super) chain: Chain,
    /// The capability arguments.
    pub(super) arguments: Value,
    /// The value of `CNI_ARGS`.
    pub(super) args: String,
    /// The pod ranges that a plugin was given.
    pub(super) ranges: Vec<IpNet>,
    /// The output of the last plugin that succeeded.
    pub(super) result: Option<Value>,
    /// Present from the end of `ADD` to the start of `DEL`.
    pub(super) attachment: Option<Attachment>,
    /// The positions of the chained plugins whose `CHECK` passed right after `ADD`.
    pub(super) checked: Vec<usize>,
}

#[derive(Clone, Debug)]
pub(super) enum Entry {
    Intact(Arc<Record>),
    /// The file cannot be decoded.
    Damaged,
}

#[derive(Debug)]
pub(super) struct Cache {
    env: Env,
    directory: PathBuf,
    entries: Mutex<BTreeMap<AttachKey, Entry>>,
    _lock: DiskLock,
}

impl Cache {
    pub(super) fn open(env: &Env, directory: &Path) -> Result<Self> {
        let subject = || directory.display().to_string();
        let lock = RealDisk::new(directory).and_then(|disk| disk.lock());
        let lock = lock.map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => {
                let kind = ErrorKind::NotReady("another process has locked the directory".into());
                Error::new(kind, "open", subject())
            }
            _ => Error::io("open", subject(), e),
        })?;
        let mut entries = BTreeMap::new();
        for key in state_file::keys(directory)? {
            let entry = read(&state_file::path(directory, &key))?;
            entries.insert(key, entry);
        }
        Ok(Self {
            env: env.clone(),
            directory: directory.into(),
            entries: Mutex::new(entries),
            _lock: lock,
        })
    }

    pub(super) fn get(&self, key: &AttachKey) -> Option<Entry> {
        self.entries().get(key).cloned()
    }

    pub(super) fn keys(&self) -> BTreeSet<AttachKey> {
        self.entries().keys().cloned().collect()
    }

    pub(super) fn records(&self) -> Vec<Arc<Record>> {
        let entries = self.entries();
        entries
            .values()
            .filter_map(Entry::record)
            .cloned()
            .collect()
    }

    /// Stores a record, on disk first.
    pub(super) async fn put(&self, record: &Record) -> Result<()> {
        let key = &record.request.key;
        state_file::write(&self.env, state_file::path(&self.directory, key), record).await?;
        self.remember(record);
        Ok(())
    }

    /// Stores a record in memory only.
    pub(super) fn remember(&self, record: &Record) {
        let entry = Entry::Intact(Arc::new(record.clone()));
        self.entries().insert(record.request.key.clone(), entry);
    }

    /// Stores a record in memory, unless a sandbox that exists has one of its addresses. Returns
    /// that address and its holder otherwise.
    pub(super) fn claim(&self, record: &Record, boot: &str) -> Option<(IpAddr, AttachKey)> {
        let mut entries = self.entries();
        let others = entries.values().filter_map(Entry::record);
        for other in others.filter(|other| other.request.key != record.request.key) {
            let shared = |a: &IpAddr| record.addresses().any(|own| own == *a);
            if let Some(address) = other.addresses().find(shared)
                && other.netns.exists(boot)
            {
                return Some((address, other.request.key.clone()));
            }
        }
        let entry = Entry::Intact(Arc::new(record.clone()));
        entries.insert(record.request.key.clone(), entry);
        None
    }

    pub(super) fn remove(&self, key: &AttachKey) -> Result<()> {
        state_file::remove(&state_file::path(&self.directory, key))?;
        self.entries().remove(key);
        Ok(())
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<AttachKey, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    pub(super) fn record(&self) -> Option<&Arc<Record>> {
        match self {
            Self::Intact(record) => Some(record),
            Self::Damaged => None,
        }
    }
}

impl Record {
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.attachment.iter().flat_map(|a| &a.addresses);
        addresses.map(IpNet::addr)
    }
}

fn read(path: &Path) -> Result<Entry> {
    let subject = path.display().to_string();
    let bytes = fs::read(path).map_err(|e| Error::io("read", &subject, e))?;
    let json = serde_json::from_slice::<Value>(&bytes);
    let format = json.as_ref().ok().and_then(|json| json["format"].as_u64());
    if let Some(format) = format.filter(|format| *format > FORMAT) {
        let why = format!("it has format {format}; run the release that wrote it");
        return Err(Error::new(ErrorKind::Corrupt(why), "read", subject));
    }
    Ok(match json.and_then(Record::deserialize) {
        Ok(record) => Entry::Intact(Arc::new(record)),
        Err(e) => {
            tracing::warn!("the CNI result {subject} is damaged ({e}); it will be detached");
            Entry::Damaged
        }
    })
}
