//! The file in which a server or an agent keeps its identity.

use super::{
    error::{Error, ErrorKind, Result},
    machine::Machine,
};
use luthier_env::{Disk, DiskLock, Env, replace_disk_file};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{io, sync::Arc};

const FILE: &str = "identity.json";
const MAGIC: &str = "luthier-fleet";
/// The version of this file and, on a server, of the values in its store.
const VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    magic: String,
    version: u32,
    content: T,
}

/// A JSON file of mode 0600, in a folder that is locked while this value exists.
#[derive(Debug)]
pub(super) struct StateFile {
    env: Env,
    folder: &'static str,
    disk: Arc<dyn Disk>,
    _lock: DiskLock,
}

impl StateFile {
    pub(super) fn open(machine: &Machine, folder: &'static str) -> Result<Self> {
        let failed = |mut cause: io::Error| {
            if cause.kind() == io::ErrorKind::WouldBlock {
                cause = io::Error::other("another process uses it");
            }
            let subject = format!("the folder {folder}");
            Error::new(ErrorKind::Failed, "open", subject, cause)
        };
        let disk = machine.platform.disk(folder).map_err(failed)?;
        Ok(Self {
            env: machine.env.clone(),
            folder,
            _lock: disk.lock().map_err(failed)?,
            disk,
        })
    }

    pub(super) fn load<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let read = || -> io::Result<Option<T>> {
            let file = match self.disk.open(FILE) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                opened => opened?,
            };
            let mut json = vec![0; file.len()?.min(MAX_FILE_BYTES) as usize];
            file.read(0, &mut json)?;

            let envelope: Envelope<Value> = serde_json::from_slice(&json)?;
            if envelope.magic != MAGIC || envelope.version != VERSION {
                let Envelope { magic, version, .. } = envelope;
                let why = format!("it has the format {magic} {version}, not {MAGIC} {VERSION}");
                return Err(io::Error::other(why));
            }
            Ok(Some(serde_json::from_value(envelope.content)?))
        };
        read().map_err(|cause| self.error("read", cause))
    }

    pub(super) async fn save(&self, content: &impl Serialize) -> Result<()> {
        let envelope = Envelope {
            magic: MAGIC.to_owned(),
            version: VERSION,
            content,
        };
        let json = serde_json::to_vec(&envelope).map_err(|e| self.error("write", e.into()))?;

        let disk = self.disk.clone();
        let write = move || replace_disk_file(&*disk, FILE, |file| file.write(0, &json)).map(drop);
        let written = self.env.blocking(write).await;
        let written = written.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        written.map_err(|cause| self.error("write", cause))
    }

    fn error(&self, op: &'static str, cause: io::Error) -> Error {
        let subject = format!("{}/{FILE}", self.folder);
        Error::new(ErrorKind::Failed, op, subject, cause)
    }
}
