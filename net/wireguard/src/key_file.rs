//! The node's private keys on disk, and their rotation.
//!
//! An interface has one key. So the next key is saved, then published, and used from the moment
//! at which the node sees its own publication, as its peers do.
//!
//! Traffic between two nodes pauses from when one has seen the new key until the other has. A
//! restart at any step goes on from there. A file that is damaged, or from a newer release, is
//! refused and kept.

use crate::key::{KeyPair, PublicKey};
use luthier_env::{Env, replace_file};
use luthier_net::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

const FILE_NAME: &str = "wireguard-key.json";
const FORMAT: &str = "luthier-wireguard-key";
const VERSION: u32 = 1;
/// The precision of the time of last use. A clock that is set back by less soon catches up.
const USE_PRECISION: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(crate) struct KeyFile {
    path: PathBuf,
    content: Content,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Header {
    format: String,
    version: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Content {
    #[serde(flatten)]
    header: Header,
    current: Key,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<Key>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Key {
    private_key: KeyPair,
    created_unix_nanos: u64,
}

impl Key {
    fn generate(env: &Env) -> Self {
        Self {
            private_key: KeyPair::generate(env),
            created_unix_nanos: env.wall().0,
        }
    }

    fn created(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.created_unix_nanos)
    }
}

impl KeyFile {
    /// Reads the keys in `directory`, or creates the first.
    pub(crate) fn open(env: &Env, directory: &Path) -> Result<Self> {
        let path = directory.join(FILE_NAME);
        let subject = path.display().to_string();
        let failed = |e| Error::io("open", &subject, e);

        let bytes = match fs::read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let created = DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(directory);
                created.map_err(failed)?;
                return Self::create(env, path);
            }
            read => read.map_err(failed)?,
        };
        let content = parse(&bytes).map_err(|why| {
            let why = format!("{why}; remove the file to get a new key");
            Error::new(ErrorKind::Corrupt(why), "read", &subject)
        })?;

        // A restored backup may have lost the mode.
        fs::set_permissions(&path, Permissions::from_mode(0o600)).map_err(failed)?;
        Ok(Self { path, content })
    }

    fn create(env: &Env, path: PathBuf) -> Result<Self> {
        let header = Header {
            format: FORMAT.into(),
            version: VERSION,
        };
        let content = Content {
            header,
            current: Key::generate(env),
            next: None,
        };
        write(&path, &content)?;
        Ok(Self { path, content })
    }

    /// Returns the key in use.
    pub(crate) fn current(&self) -> &KeyPair {
        &self.content.current.private_key
    }

    pub(crate) fn created(&self) -> SystemTime {
        self.content.current.created()
    }

    /// Returns the key that peers should know: the next one during a rotation.
    pub(crate) fn to_publish(&self) -> PublicKey {
        let key = self.content.next.as_ref().unwrap_or(&self.content.current);
        key.private_key.public
    }

    pub(crate) fn is_older_than(&self, env: &Env, lifetime: Duration) -> bool {
        let created = self.content.current.created_unix_nanos;
        Duration::from_nanos(env.wall().0.saturating_sub(created)) >= lifetime
    }

    /// Records the time of the key's use as the file's modification time, and starts a rotation if
    /// the clock has gone back since the last: peers would drop the key's handshakes as replays.
    pub(crate) fn follow_clock(&mut self, env: &Env, now: SystemTime) -> Result<()> {
        let subject = self.path.display().to_string();
        let failed = |e| Error::io("date", &subject, e);
        let last_use = fs::metadata(&self.path).and_then(|file| file.modified());
        let last_use = last_use.map_err(failed)?;

        if now + USE_PRECISION < last_use {
            tracing::info!("replacing the WireGuard key, because the clock has gone back");
            self.start_rotation(env)?;
        } else if now < last_use + USE_PRECISION {
            return Ok(());
        }
        set_last_use(&self.path, now).map_err(failed)
    }

    /// Saves a next key, unless there is one, and returns it.
    pub(crate) fn start_rotation(&mut self, env: &Env) -> Result<PublicKey> {
        if self.content.next.is_none() {
            let mut content = self.content.clone();
            content.next = Some(Key::generate(env));
            write(&self.path, &content)?;
            self.content = content;
        }
        Ok(self.to_publish())
    }

    /// Makes the next key the current one if it is `published`, and returns whether it did.
    pub(crate) fn finish_rotation(&mut self, published: PublicKey) -> bool {
        let is_published = |next: &mut Key| next.private_key.public == published;
        let Some(next) = self.content.next.take_if(is_published) else {
            return false;
        };
        self.content.current = next;

        // The file has the new key either way, so a later process makes the same change.
        if let Err(error) = write(&self.path, &self.content) {
            tracing::warn!("the previous WireGuard key stays on disk: {error}");
        }
        true
    }
}

fn parse(bytes: &[u8]) -> std::result::Result<Content, String> {
    // serde's own message could quote a key.
    let damaged = |e: serde_json::Error| format!("it is damaged at column {}", e.column());
    let header: Header = serde_json::from_slice(bytes).map_err(damaged)?;
    if header.format != FORMAT {
        return Err(format!("its format is not {FORMAT}"));
    }
    if header.version > VERSION {
        return Err(format!(
            "a newer release wrote it, in version {}",
            header.version
        ));
    }
    serde_json::from_slice(bytes).map_err(damaged)
}

fn write(path: &Path, content: &Content) -> Result<()> {
    let bytes = serde_json::to_vec(content).map_err(io::Error::other);
    let written = bytes.and_then(|bytes| replace_file(path, &bytes));

    // The file system may have another clock, as a file server does.
    let newest = content.next.as_ref().unwrap_or(&content.current);
    let written = written.and_then(|()| set_last_use(path, newest.created()));
    written.map_err(|e| Error::io("write", path.display().to_string(), e))
}

fn set_last_use(path: &Path, time: SystemTime) -> io::Result<()> {
    fs::File::open(path)?.set_modified(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn key_is_replaced_once_after_a_restart_with_a_clock_that_went_back() {
        let env = Env::real();
        let directory = tempfile::tempdir().unwrap();
        let open = || KeyFile::open(&env, directory.path()).unwrap();
        let start = open().created();
        let published_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            open().follow_clock(&env, now).unwrap();
            open().to_publish()
        };
        let first = published_at(0);
        assert_eq!([published_at(3600), published_at(3590)], [first, first]);

        let next = published_at(600);
        assert!(open().finish_rotation(next));
        assert_eq!(published_at(610), next);
    }

    #[tokio::test]
    async fn key_is_private_and_survives_a_restart_at_each_step_of_a_rotation() {
        let env = Env::real();
        let directory = tempfile::tempdir().unwrap();
        let open = || KeyFile::open(&env, &directory.path().join("new")).unwrap();
        let first = open().current().public;
        assert_eq!(open().to_publish(), first);
        let mode = fs::metadata(open().path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        let next = open().start_rotation(&env).unwrap();
        assert_eq!(open().start_rotation(&env).unwrap(), next);
        assert!(!open().finish_rotation(first));
        assert_eq!(
            [open().current().public, open().to_publish()],
            [first, next]
        );

        assert!(open().finish_rotation(next));
        assert_eq!([open().current().public, open().to_publish()], [next, next]);
        assert!(
            !fs::read_to_string(open().path)
                .unwrap()
                .contains("\"next\"")
        );
    }

    #[test]
    fn file_of_version_1_has_the_public_key_of_rfc_7748() {
        let content = parse(
            br#"{"format":"luthier-wireguard-key","version":1,"current":{"createdUnixNanos":7,
            "privateKey":"dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo="}}"#,
        );
        let public = content.unwrap().current.private_key.public;
        assert_eq!(
            public.to_string(),
            "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="
        );
    }

    #[tokio::test]
    async fn damaged_or_newer_file_is_refused_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        for (text, cause) in [
            ("", "damaged"),
            (r#"{"format":"other","version":1}"#, "format"),
            (r#"{"format":"luthier-wireguard-key","version":2}"#, "newer"),
            (
                r#"{"format":"luthier-wireguard-key","version":1,"current":"secret"}"#,
                "damaged",
            ),
        ] {
            fs::write(&path, text).unwrap();
            let error = KeyFile::open(&Env::real(), directory.path()).unwrap_err();
            assert!(matches!(&error.kind, ErrorKind::Corrupt(why) if why.contains(cause)));
            assert!(!error.to_string().contains("secret"));
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }
}
