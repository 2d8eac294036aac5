use crate::{
    Authority, Credentials, Error, ErrorKind, Result, ServerIdentity, Template, TokenKey, der,
    file::{io_error, read, write},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::Env;
use std::{fmt, fs::DirBuilder, os::unix::fs::DirBuilderExt, path::Path, path::PathBuf, sync::Arc};

/// Everything secret of a cluster's identity, below one folder:
///
/// | file | content |
/// |---|---|
/// | `authority.pem` | the authority's certificate and key |
/// | `token-key.pem` | the key that signs service account tokens |
/// | `sealing-key.pem` | the key by which Secrets are kept in the store |
/// | `NAME.pem` | certificate, authority and key of one identity |
///
/// One process at a time writes to it: whoever owns the data directory sees to that. An agent, which has no authority, keeps its
/// certificates with [`Credentials::save`].
#[derive(Clone)]
pub struct Directory {
    env: Env,
    path: PathBuf,
    authority: Arc<Authority>,
    token_key: Arc<TokenKey>,
    sealing_key: [u8; 32],
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Directory {
    /// Loads what is there, and makes what is missing.
    ///
    /// # Errors
    /// `Io` when files cannot be read or written, `Malformed` and `Mismatch` when they are damaged: nothing is replaced then.
    pub fn open(env: Env, path: impl Into<PathBuf>) -> Result<Self> {
        let path = path.into();
        let failed = |e| io_error("create", &path, e);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .map_err(failed)?;
        let file = path.join("authority.pem");
        let authority = match read(&file)? {
            Some(pem) => Authority::from_pem(&pem, &pem)?,
            None => {
                // The name tells clusters apart in a list of trusted authorities.
                let name = format!("luthier-ca-{}", env.wall().0 / 1_000_000_000);
                let new = Authority::create(&env, &name)?;
                write(&file, &(new.certificate_pem().to_owned() + &new.key_pem()))?;
                new
            }
        };
        let file = path.join("token-key.pem");
        let token_key = match read(&file)? {
            Some(pem) => TokenKey::from_pem(&pem)?,
            None => {
                let new = TokenKey::generate()?;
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
        })
    }

    /// The cluster's authority.
    pub fn authority(&self) -> &Arc<Authority> {
        &self.authority
    }

    /// Returns the same folder with [`Authority::for_nodes`] as the issuer, for the serving
    /// certificate of a node that runs on a master.
    ///
    /// # Errors
    /// As [`Authority::for_nodes`].
    pub fn for_nodes(&self) -> Result<Self> {
        Ok(Self {
            authority: Arc::new(self.authority.for_nodes()?),
            ..self.clone()
        })
    }

    /// The key that signs service account tokens.
    pub fn token_key(&self) -> &Arc<TokenKey> {
        &self.token_key
    }

    /// The key by which Secrets are sealed in the store: 256 bits.
    pub fn sealing_key(&self) -> &[u8; 32] {
        &self.sealing_key
    }

    /// The credentials called `name`, from their file if they are this authority's, say what `template` says and need no renewal
    /// yet; else new ones. Call it again after [`Validity::renew_in`](crate::Validity::renew_in).
    ///
    /// # Errors
    /// `Io` when the file cannot be read or written; `Malformed` when a name of the template is no name.
    pub fn credentials(&self, name: &str, template: &Template) -> Result<Credentials> {
        if let Some(stored) = self.load(name)?
            && stored.serve(template, &self.env)
            && self.authority.signed(&stored)
        {
            return Ok(stored);
        }
        let new = self.authority.issue(&self.env, template)?;
        self.store(name, &new)?;
        Ok(new)
    }

    /// The [`credentials`](Self::credentials) called `name` as something to show in handshakes: they are renewed when one finds them due.
    ///
    /// # Errors
    /// As there.
    pub fn identity(&self, name: &str, template: &Template) -> Result<ServerIdentity> {
        let (directory, name, template) = (self.clone(), name.to_owned(), template.clone());
        ServerIdentity::renewed(&self.env, move || directory.credentials(&name, &template))
    }

    /// What the file called `name` holds, if it is there and whole.
    ///
    /// # Errors
    /// `Io` when it cannot be read.
    pub fn load(&self, name: &str) -> Result<Option<Credentials>> {
        Credentials::load(&self.file(name)?)
    }

    /// Keeps credentials that came from elsewhere under `name`.
    ///
    /// # Errors
    /// `Io` when they cannot be written.
    pub fn store(&self, name: &str, credentials: &Credentials) -> Result<()> {
        credentials.save(&self.file(name)?)
    }

    fn file(&self, name: &str) -> Result<PathBuf> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        let taken = matches!(name, "" | "authority" | "token-key" | "sealing-key");
        if taken || !name.bytes().all(plain) {
            return Err(Error::new(ErrorKind::Malformed, "name a file", name));
        }
        Ok(self.path.join(format!("{name}.pem")))
    }
}

const SEALING: &str = "LUTHIER SEALING KEY";

fn sealing_key(env: &Env, file: &Path) -> Result<[u8; 32]> {
    let Some(pem) = read(file)? else {
        let mut key = [0; 32];
        env.secret("sealing key", &mut key);
        write(file, &der::pem(SEALING, &key))?;
        return Ok(key);
    };
    let text: String = pem.lines().filter(|l| !l.starts_with("-----")).collect();
    let key = STANDARD.decode(text).ok();
    let key = key.filter(|_| pem.starts_with(&format!("-----BEGIN {SEALING}-----")));
    key.and_then(|k| k.try_into().ok())
        .ok_or_else(|| Error::new(ErrorKind::Malformed, "read", file.display().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

    #[tokio::test(start_paused = true)]
    async fn a_restart_finds_everything_again_and_renews_what_is_due() {
        let env = Env::simulated(1);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pki");
        let template = Template::client("admin").with_lifetime(Duration::from_secs(10_000));
        let first = Directory::open(env.clone(), &path).unwrap();
        let admin = first.credentials("admin", &template).unwrap();

        let again = Directory::open(env.clone(), &path).unwrap();
        assert_eq!(
            again.authority().certificate_pem(),
            first.authority().certificate_pem()
        );
        assert_eq!(again.token_key().id(), first.token_key().id());
        assert_eq!(again.sealing_key(), first.sealing_key());
        assert_eq!(again.credentials("admin", &template).unwrap(), admin);

        let other = template.clone().with_group("system:masters");
        assert_ne!(again.credentials("admin", &other).unwrap(), admin);
        again.store("admin", &admin).unwrap();
        let due = admin.validity().unwrap().renew_in(env.wall());
        env.sleep(due - Duration::from_secs(1)).await;
        assert_eq!(again.credentials("admin", &template).unwrap(), admin);
        env.sleep(Duration::from_secs(1)).await;
        let renewed = again.credentials("admin", &template).unwrap();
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

    #[tokio::test(start_paused = true)]
    async fn a_damaged_authority_is_reported_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("authority.pem"), "half a certif").unwrap();
        let error = Directory::open(Env::simulated(1), folder.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Malformed);
        let left = fs::read_to_string(folder.path().join("authority.pem")).unwrap();
        assert_eq!(left, "half a certif");
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_cannot_leave_the_folder() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Directory::open(Env::simulated(1), folder.path()).unwrap();
        for name in ["../x", "", "authority", "a/b"] {
            assert!(pki.load(name).is_err(), "{name}");
        }
    }
}
