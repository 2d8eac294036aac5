//! The on-disk directory of a cluster's keys and certificates.

use crate::{
    CertificateAuthority, CertificateTemplate, Credentials, Error, ErrorKind, Result,
    ServerIdentity, TokenKey, check_clock_of, der,
    file::{io_error, read, write},
    tls::WeakIdentity,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::{Env, lock};
use std::{
    fmt,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::Path,
    path::PathBuf,
    sync::{Arc, Mutex},
};

/// A directory that holds a cluster's CA, keys and certificates:
///
/// | file | content |
/// |---|---|
/// | `authority.pem` | the CA certificate and key |
/// | `token-key.pem` | the key that signs service account tokens |
/// | `sealing-key.pem` | the key that encrypts Secrets at rest |
/// | `NAME.pem` | the certificate, CA certificate and key of one identity |
///
/// Only one process may write to it at a time; the owner of the data directory must ensure that. An
/// agent has no CA, and stores its certificates with [`Credentials::save`].
#[derive(Clone)]
pub struct PkiDir {
    env: Env,
    path: PathBuf,
    authority: Arc<CertificateAuthority>,
    token_key: Arc<TokenKey>,
    sealing_key: [u8; 32],
    /// Another CA whose stored certificates stay in use until they are due.
    former_authority: Option<Arc<CertificateAuthority>>,
    /// The identities that this directory and its clones have returned.
    identities: Arc<Mutex<Vec<WeakIdentity>>>,
}

impl fmt::Debug for PkiDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PkiDir")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl PkiDir {
    /// Opens the directory, creating it and any missing keys. A new token key is ECDSA.
    ///
    /// # Errors
    /// `Io` if a file cannot be read or written. `Malformed` or `Mismatch` if a file is corrupt; it
    /// is not replaced. `Clock` if there is no CA and the date is implausible; nothing is written.
    pub fn open(env: Env, path: impl Into<PathBuf>) -> Result<Self> {
        Self::open_with(env, path, TokenKey::generate)
    }

    /// Opens the directory like [`open`](Self::open), but makes a missing token key with
    /// `new_token_key`, such as [`TokenKey::generate_rsa`].
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_with(
        env: Env,
        path: impl Into<PathBuf>,
        new_token_key: fn() -> Result<TokenKey>,
    ) -> Result<Self> {
        let path = path.into();
        let file = path.join("authority.pem");
        if !file.exists() {
            check_clock_of(&env)?;
        }
        let failed = |e| io_error("create", &path, e);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .map_err(failed)?;
        let authority = match read(&file)? {
            Some(pem) => CertificateAuthority::from_pem(&pem, &pem)?,
            None => {
                // The timestamp distinguishes clusters in a list of trusted CAs.
                let name = format!("luthier-ca-{}", env.wall().0 / 1_000_000_000);
                let new = CertificateAuthority::create(&env, &name)?;
                write(&file, &(new.certificate_pem().to_owned() + &new.key_pem()))?;
                new
            }
        };
        let file = path.join("token-key.pem");
        let token_key = match read(&file)? {
            Some(pem) => TokenKey::from_pem(&pem)?,
            None => {
                let new = new_token_key()?;
                write(&file, new.pem())?;
                new
            }
        };
        let sealing_key = sealing_key(&env, &path.join("sealing-key.pem"))?;
        Ok(Self {
            env,
            path,
            authority: Arc::new(authority),
            token_key: Arc::new(token_key),
            sealing_key,
            former_authority: None,
            identities: Arc::default(),
        })
    }

    /// Returns the cluster CA.
    pub fn authority(&self) -> &Arc<CertificateAuthority> {
        &self.authority
    }

    /// Returns the same directory with [`CertificateAuthority::for_nodes`] as the issuer, for the
    /// serving certificate of a node that runs on a server.
    ///
    /// # Errors
    /// As [`CertificateAuthority::for_nodes`].
    pub fn for_nodes(&self) -> Result<Self> {
        Ok(Self {
            authority: Arc::new(self.authority.for_nodes()?),
            // During an upgrade, servers of an earlier release trust only the cluster CA.
            former_authority: Some(self.authority.clone()),
            ..self.clone()
        })
    }

    /// Returns the key that signs service account tokens.
    pub fn token_key(&self) -> &Arc<TokenKey> {
        &self.token_key
    }

    /// Returns the 256-bit key that encrypts Secrets at rest.
    #[doc(alias = "encryption_key")]
    pub fn sealing_key(&self) -> &[u8; 32] {
        &self.sealing_key
    }

    /// Derives another key for Secrets from `salt`, the [`sealing_key`](Self::sealing_key) and the
    /// CA's private key. Every server of a cluster computes the same one.
    ///
    /// # Errors
    /// `Crypto` if the key cannot be derived.
    pub fn derive_sealing_key(&self, salt: &[u8]) -> Result<[u8; 32]> {
        self.authority
            .derive(&[b"sealing key", &self.sealing_key, salt])
    }

    /// Returns the credentials `name`, issuing new ones if necessary.
    ///
    /// Stored credentials are reused if this CA signed them, they match `template` and renewal is
    /// not due. Call again after [`Validity::renew_in`](crate::Validity::renew_in).
    ///
    /// # Errors
    /// `Io` if the file cannot be read or written, `Malformed` if the template has an invalid name.
    pub fn credentials(&self, name: &str, template: &CertificateTemplate) -> Result<Credentials> {
        if let Some(stored) = self.load(name)?
            && stored.is_valid_for(template, &self.env)
            && [&self.authority]
                .into_iter()
                .chain(&self.former_authority)
                .any(|ca| ca.signed(&stored))
        {
            return Ok(stored);
        }
        let new = self.authority.issue(&self.env, template)?;
        self.store(name, &new)?;
        Ok(new)
    }

    /// Returns the [`credentials`](Self::credentials) `name` as a TLS identity that renews itself
    /// during a handshake when renewal is due.
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn identity(&self, name: &str, template: &CertificateTemplate) -> Result<ServerIdentity> {
        let template = template.clone();
        self.identity_with(name, move || template.clone())
    }

    /// Returns an [`identity`](Self::identity) whose names may change. It calls `template` at each
    /// renewal, and at [`reload_identities`](Self::reload_identities).
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn identity_with(
        &self,
        name: &str,
        template: impl Fn() -> CertificateTemplate + Send + Sync + 'static,
    ) -> Result<ServerIdentity> {
        let (directory, name) = (self.clone(), name.to_owned());
        let next = move || directory.credentials(&name, &template());
        let identity = ServerIdentity::renewed(&self.env, next)?;
        let mut all = lock(&self.identities);
        all.retain(|other| other.upgrade().is_some());
        all.push(identity.downgrade());
        Ok(identity)
    }

    /// Renews each [`identity`](Self::identity) that is due, without waiting for a handshake.
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn renew_identities(&self) -> Result<()> {
        self.live_identities()
            .iter()
            .try_for_each(|one| one.renew(false))
    }

    /// Makes each [`identity`](Self::identity) read its file again. One whose file was removed gets
    /// a new key and certificate.
    ///
    /// # Errors
    /// As [`credentials`](Self::credentials).
    pub fn reload_identities(&self) -> Result<()> {
        self.live_identities()
            .iter()
            .try_for_each(|one| one.renew(true))
    }

    fn live_identities(&self) -> Vec<ServerIdentity> {
        let all = lock(&self.identities);
        all.iter().filter_map(WeakIdentity::upgrade).collect()
    }

    /// Loads the credentials `name`. Returns `None` if the file is missing or corrupt.
    ///
    /// # Errors
    /// `Io` if the file cannot be read.
    pub fn load(&self, name: &str) -> Result<Option<Credentials>> {
        Credentials::load(&self.file(name)?)
    }

    /// Stores credentials under `name`.
    ///
    /// # Errors
    /// `Io` if the file cannot be written.
    pub fn store(&self, name: &str, credentials: &Credentials) -> Result<()> {
        credentials.save(&self.file(name)?)
    }

    fn file(&self, name: &str) -> Result<PathBuf> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        let is_reserved = matches!(name, "" | "authority" | "token-key" | "sealing-key");
        if is_reserved || !name.bytes().all(is_allowed) {
            return Err(Error::new(
                ErrorKind::Malformed,
                "use credential name",
                name,
            ));
        }
        Ok(self.path.join(format!("{name}.pem")))
    }
}

const SEALING_KEY_PEM_LABEL: &str = "LUTHIER SEALING KEY";

fn sealing_key(env: &Env, file: &Path) -> Result<[u8; 32]> {
    let Some(pem) = read(file)? else {
        let mut key = [0; 32];
        env.secret("sealing key", &mut key);
        write(file, &der::pem(SEALING_KEY_PEM_LABEL, &key))?;
        return Ok(key);
    };
    let text: String = pem.lines().filter(|l| !l.starts_with("-----")).collect();
    let key = STANDARD.decode(text).ok();
    let key = key.filter(|_| pem.starts_with(&format!("-----BEGIN {SEALING_KEY_PEM_LABEL}-----")));
    key.and_then(|k| k.try_into().ok())
        .ok_or_else(|| Error::new(ErrorKind::Malformed, "read", file.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

    #[tokio::test(start_paused = true)]
    async fn reopened_directory_reuses_keys_and_renews_due_certificates() {
        let env = Env::simulated(1);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pki");
        let template =
            CertificateTemplate::client("admin").with_lifetime(Duration::from_secs(10_000));
        let first = PkiDir::open(env.clone(), &path).unwrap();
        let admin = first.credentials("admin", &template).unwrap();

        let reopened = PkiDir::open_with(env.clone(), &path, TokenKey::generate_rsa).unwrap();
        assert_eq!(
            reopened.authority().certificate_pem(),
            first.authority().certificate_pem()
        );
        assert_eq!(reopened.token_key().id(), first.token_key().id());
        assert_eq!(reopened.sealing_key(), first.sealing_key());
        assert_eq!(reopened.credentials("admin", &template).unwrap(), admin);

        let other = template.clone().with_group("system:masters");
        assert_ne!(reopened.credentials("admin", &other).unwrap(), admin);
        reopened.store("admin", &admin).unwrap();
        let due = admin.validity().unwrap().renew_in(env.wall());
        env.sleep(due - Duration::from_secs(1)).await;
        assert_eq!(reopened.credentials("admin", &template).unwrap(), admin);
        env.sleep(Duration::from_secs(1)).await;
        let renewed = reopened.credentials("admin", &template).unwrap();
        assert_ne!(renewed, admin);

        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o700
        );
        for file in fs::read_dir(&path).unwrap() {
            let file = file.unwrap();
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[tokio::test]
    async fn unset_clock_writes_nothing_and_replaces_no_certificate() {
        let clock = Arc::new(luthier_env::VirtualClock::new(luthier_env::WallTime(0)));
        let unset = Env::real().node("board", Some(clock));
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pki");
        let error = PkiDir::open(unset.clone(), &path).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Clock);
        assert!(!path.exists());

        let template = CertificateTemplate::client("admin");
        let pki = PkiDir::open(Env::real(), &path).unwrap();
        let admin = pki.credentials("admin", &template).unwrap();
        let later = PkiDir::open(unset, &path).unwrap();
        let error = later.credentials("admin", &template).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Clock);
        assert_eq!(later.load("admin").unwrap(), Some(admin));
    }

    #[tokio::test(start_paused = true)]
    async fn corrupt_ca_file_is_reported_and_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("authority.pem"), "half a certif").unwrap();
        let error = PkiDir::open(Env::simulated(1), folder.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Malformed);
        let content = fs::read_to_string(folder.path().join("authority.pem")).unwrap();
        assert_eq!(content, "half a certif");
    }

    #[tokio::test(start_paused = true)]
    async fn reserved_and_path_traversing_names_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let pki = PkiDir::open(Env::simulated(1), folder.path()).unwrap();
        for name in ["../x", "", "authority", "a/b"] {
            assert!(pki.load(name).is_err(), "{name}");
        }
    }
}
