//! The agents of a cluster, from their first certificate to their removal.

use crate::{
    Error, ErrorKind, Result,
    keys::{LONG_LIFETIME, Signer, random_text},
};
use luthier_env::{Env, hex};
use luthier_macros::compiled_once;
use luthier_pki::{CertificateTemplate, Credentials, SigningRequest, Subject, Validity};
use luthier_store::{
    Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Revision, Store, StoreExt, Txn,
};
use luthier_store_recovery::Timelines;
use ring::digest::{SHA256, digest};
use rustls::{pki_types::CertificateDer, server::ParsedCertificate};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// The start of an agent's only group. Its key ID follows.
const GROUP_PREFIX: &str = "agent:";
const KEY_ID_CHARS: usize = 32;
const MAX_AGENTS: usize = 4096;
const MAX_REMOVED_AGENTS: usize = 4096;
const MAX_REQUEST_BYTES: usize = 4096;
const LIFETIME: Duration = Duration::from_secs(365 * 86_400);
/// It is early, because an agent that is off until its certificate expires needs a token again.
const RENEWAL_AGE: Duration = Duration::from_secs(30 * 86_400);

/// The agents of a cluster. Each has the key `SYSTEM/agents/NAME` in the store until it is removed.
///
/// # Expected flow
/// An agent makes a key with [`AgentId::request`], and shows a token to be
/// [admitted](Self::admit). From then on it shows its certificate, and each of its requests needs a
/// [permit](Self::permit). When [renewal is due](Admission::is_due), it makes another key and has
/// that [certified](Self::renew).
///
/// # Guarantees
/// An agent that renews its certificate gets [`Revoked`](ErrorKind::Revoked) only if it was removed
/// or replaced, and never because the store has lost its record.
#[derive(Clone, Debug)]
pub struct Roster {
    pub(crate) env: Env,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) signer: Arc<Signer>,
    pub(crate) timelines: Timelines,
    pub(crate) system: &'static str,
}

/// The subject of an agent's certificates.
#[derive(Debug)]
pub struct AgentId {
    name: String,
    /// A random text that distinguishes this agent from a removed one of the same name.
    key_id: String,
    /// Whether the store's current history is known to have had this agent.
    was_registered: AtomicBool,
    /// The digest of the public key in the certificate or the request.
    public_key: String,
    /// The period of the certificate, if it has shown one.
    pub(crate) validity: Option<Validity>,
}

/// An agent's certificate, and that of the CA.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Admission {
    /// The agent's certificate as PEM.
    pub certificate: String,
    /// The CA's certificate as PEM.
    pub authority: String,
}

/// One start of an agent. The default precedes the first.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The number of starts from the agent's directory.
    starts: u64,
    /// A random number, which differs between copies of that directory.
    nonce: u64,
}

/// The proof that a process was an agent when it was checked.
#[derive(Debug)]
pub struct Permit<'a> {
    /// The agent's name.
    pub name: &'a str,
    /// The revision at which the process registered.
    pub epoch: Revision,
    agent: &'a AgentId,
    key: String,
}

/// An agent's claim to its name.
#[derive(Serialize, Deserialize)]
struct Registration {
    key_id: String,
    /// The first certificate request, by which a repeated join is recognized.
    request: String,
    /// The only process that may act as this agent.
    process: Process,
}

impl Roster {
    /// Reserves the name in a certificate request, and signs it. It can be repeated. The caller
    /// must have the role [`Agent`](crate::Role::Agent). The certificate lasts for a year if the
    /// agent `renews` it, and otherwise for a century.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) if the name is not a label of RFC 1123, or at a bound.
    /// - [`Denied`](ErrorKind::Denied) if the request asks for more than an agent's identity.
    /// - [`Exists`](ErrorKind::Exists) if another agent has the name.
    /// - [`Revoked`](ErrorKind::Revoked) if this agent was removed.
    #[compiled_once]
    pub async fn admit(&self, request: &str, renews: bool) -> Result<Admission> {
        let (agent, parsed) = parse(request)?;
        self.register(&agent, request).await?;
        self.sign(&parsed, if renews { LIFETIME } else { LONG_LIFETIME })
    }

    /// Signs an agent's request for a new key. Its former certificate stays valid until it expires.
    ///
    /// # Errors
    /// [`Denied`](ErrorKind::Denied) if the request is for another subject than the permit.
    pub async fn renew(&self, permit: &Permit<'_>, request: &str) -> Result<Admission> {
        let (agent, parsed) = parse(request)?;
        if agent.name != permit.name || agent.key_id != permit.agent.key_id {
            let why = "the request is for another agent";
            return Err(Error::new(ErrorKind::Denied, "renew", permit.name, why));
        }

        // The response may be lost, so the agent may later ask to be admitted with either key.
        let both = json!([permit.agent.public_key, agent.public_key]).to_string();
        let txn = permit
            .txn()
            .then(Put::new(self.renewal_key(permit.name), both));
        if !self.store.txn(txn).await.map_err(Error::store)?.succeeded {
            let why = "the agent was removed or has started again";
            return Err(Error::new(ErrorKind::Revoked, "renew", permit.name, why));
        }
        self.sign(&parsed, LIFETIME)
    }

    /// Checks that the agent is registered, and that `process` is its latest start.
    ///
    /// # Errors
    /// - [`Revoked`](ErrorKind::Revoked) if it was removed or replaced. It should stop its work.
    /// - [`NotFound`](ErrorKind::NotFound) if a restore has lost its record. It should keep its
    ///   work, and ask to be admitted again.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the record is missing for an unknown reason.
    pub async fn permit<'a>(&self, agent: &'a AgentId, process: Process) -> Result<Permit<'a>> {
        let name = agent.name.as_str();
        let key = self.key(name);
        loop {
            let found = self.read(name).await?;
            let Some((mut registration, epoch)) =
                found.filter(|(found, _)| found.key_id == agent.key_id)
            else {
                return Err(self.explain_absence(agent).await?);
            };
            agent.mark_registered();
            if registration.process == process {
                return Ok(Permit {
                    name,
                    epoch,
                    agent,
                    key,
                });
            }
            if registration.process.starts >= process.starts {
                let why = "another process has started with this identity";
                return Err(Error::new(ErrorKind::Revoked, "admit", name, why));
            }

            registration.process = process;
            let update = self
                .store
                .update(key.clone(), epoch, json!(registration).to_string());
            update.await.map_err(Error::store)?;
        }
    }

    /// Revokes the certificates of the agent `name`, if there is one, and frees the name. The keys
    /// in `owned` are deleted in the same transaction.
    ///
    /// # Errors
    /// Fails if the store does.
    #[compiled_once]
    pub async fn remove(&self, name: &str, owned: &[KeyRange]) -> Result<()> {
        while let Some((registration, epoch)) = self.read(name).await? {
            let mut removal = Txn::new()
                .when(Compare::modified(self.key(name), epoch))
                .then(Delete::new(KeyRange::one(self.key(name))))
                .then(Delete::new(KeyRange::one(self.renewal_key(name))));
            for keys in owned {
                removal = removal.then(Delete::new(keys.clone()));
            }
            let removed = self.list(self.removal_key("")).await?;
            if removed.len() >= MAX_REMOVED_AGENTS
                && let Some(oldest) = removed.into_iter().min_by_key(|kv| kv.modified)
            {
                removal = removal.then(Delete::new(KeyRange::one(oldest.key)));
            }

            let record = Put::new(
                self.removal_key(&registration.key_id),
                json!(name).to_string(),
            );
            let mut done = self.store.txn(removal.clone().then(record)).await;
            // A full store must not prevent a revocation.
            if done
                .as_ref()
                .is_err_and(|e| *e.kind() == luthier_store::ErrorKind::NoSpace)
            {
                done = self.store.txn(removal).await;
            }
            if done.map_err(Error::store)?.succeeded {
                break;
            }
        }
        Ok(())
    }

    async fn register(&self, agent: &AgentId, request: &str) -> Result<()> {
        let refused = |kind, why: &str| Err(Error::new(kind, "register", &agent.name, why));
        loop {
            let found = self.read(&agent.name).await?;
            if self.is_removed(agent).await? {
                return Err(agent.removed());
            }
            if let Some((registration, _)) = found {
                if registration.key_id == agent.key_id
                    && (registration.request == request || self.is_renewed_key(agent).await?)
                {
                    return Ok(());
                }
                let why = "another agent has this name; remove that agent, or choose another name";
                return refused(ErrorKind::Exists, why);
            }
            if self.list(self.key("")).await?.len() >= MAX_AGENTS {
                let why = format!("there are {MAX_AGENTS} agents; remove one first");
                return refused(ErrorKind::Invalid, &why);
            }

            let registration = Registration {
                key_id: agent.key_id.clone(),
                request: request.to_owned(),
                process: Process::default(),
            };
            let txn = Txn::new()
                .when(Compare::version(self.key(&agent.name), 0))
                .when(Compare::version(self.removal_key(&agent.key_id), 0))
                .then(Put::new(
                    self.key(&agent.name),
                    json!(registration).to_string(),
                ));
            if self.store.txn(txn).await.map_err(Error::store)?.succeeded {
                return Ok(());
            }
        }
    }

    /// Returns the refusal of an agent that has a certificate and no registration.
    async fn explain_absence(&self, agent: &AgentId) -> Result<Error> {
        // The record of a removal may have been dropped, and older servers write none.
        if agent.was_registered.load(Ordering::Relaxed) || self.is_removed(agent).await? {
            return Ok(agent.removed());
        }

        let (history, _) = self
            .timelines
            .read(&*self.store)
            .await
            .map_err(Error::store)?;
        if history.restored_at() > 0 {
            let why = "the store was restored without this agent, so it must join again";
            return Ok(Error::new(ErrorKind::NotFound, "admit", &agent.name, why));
        }
        let why = "the server has no record of this agent or of its removal, and may have lost \
                   data; if the agent was removed, delete its folder";
        Ok(Error::new(
            ErrorKind::Unavailable,
            "admit",
            &agent.name,
            why,
        ))
    }

    fn sign(&self, request: &SigningRequest, lifetime: Duration) -> Result<Admission> {
        let ca = &self.signer.ca;
        let signed = ca.sign(
            &self.env,
            request,
            &["client auth", "digital signature"],
            lifetime,
        );
        Ok(Admission {
            certificate: signed
                .map_err(|e| Error::new(ErrorKind::Failed, "sign", "a certificate request", e))?,
            authority: ca.certificate_pem().to_owned(),
        })
    }

    async fn read(&self, name: &str) -> Result<Option<(Registration, Revision)>> {
        let Some(kv) = self.store.get(self.key(name)).await.map_err(Error::store)? else {
            return Ok(None);
        };
        let decoded = serde_json::from_slice(&kv.value);
        let decoded =
            decoded.map_err(|e| Error::new(ErrorKind::Failed, "decode", self.key(name), e))?;
        Ok(Some((decoded, kv.modified)))
    }

    async fn is_renewed_key(&self, agent: &AgentId) -> Result<bool> {
        let stored = self
            .store
            .get(self.renewal_key(&agent.name))
            .await
            .map_err(Error::store)?;
        let keys = stored.and_then(|kv| serde_json::from_slice::<Vec<String>>(&kv.value).ok());
        Ok(keys.is_some_and(|keys| keys.contains(&agent.public_key)))
    }

    async fn is_removed(&self, agent: &AgentId) -> Result<bool> {
        let record = self.store.get(self.removal_key(&agent.key_id)).await;
        Ok(record.map_err(Error::store)?.is_some())
    }

    async fn list(&self, prefix: String) -> Result<Vec<KeyValue>> {
        let request = RangeRequest::new(KeyRange::prefix(prefix)).with_keys_only();
        Ok(self.store.range(request).await.map_err(Error::store)?.kvs)
    }

    fn key(&self, name: &str) -> String {
        format!("{}/agents/{name}", self.system)
    }

    fn renewal_key(&self, name: &str) -> String {
        format!("{}/renewed/{name}", self.system)
    }

    fn removal_key(&self, key_id: &str) -> String {
        format!("{}/removed/{key_id}", self.system)
    }
}

impl AgentId {
    /// Draws the identity of a new agent.
    pub fn new(env: &Env, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            key_id: random_text(env, "key ID", KEY_ID_CHARS),
            was_registered: AtomicBool::new(false),
            public_key: String::new(),
            validity: None,
        }
    }

    /// Returns the identity in an earlier [`request`](Self::request).
    ///
    /// # Errors
    /// Fails if that is not the request of an agent.
    pub fn from_request(request: &str) -> Result<Self> {
        Ok(parse(request)?.0)
    }

    /// Makes a key, and returns its certificate request and the key, as PEM.
    ///
    /// # Errors
    /// [`Failed`](ErrorKind::Failed) if no key can be generated.
    pub fn request(&self) -> Result<(String, String)> {
        let group = format!("{GROUP_PREFIX}{}", self.key_id);
        Credentials::request(&CertificateTemplate::client(&self.name).with_group(group))
            .map_err(|e| Error::new(ErrorKind::Failed, "make a key for", &self.name, e))
    }

    pub(crate) fn of_certificate(leaf: &CertificateDer<'_>) -> Option<Self> {
        let (subject, validity) = Subject::with_validity(leaf).ok()?;
        let key = ParsedCertificate::try_from(leaf)
            .ok()?
            .subject_public_key_info();
        // Servers that issued only lasting certificates left no record of a removal, and agents
        // that get them cannot join again. For those, a missing registration is a removal.
        let lifetime = Duration::from_nanos(validity.until.0.saturating_sub(validity.from.0));
        Some(Self {
            was_registered: AtomicBool::new(lifetime > 2 * LIFETIME),
            public_key: hex(digest(&SHA256, &key)),
            validity: Some(validity),
            ..Self::of(&subject)?
        })
    }

    fn of(subject: &Subject) -> Option<Self> {
        let [group] = &subject.groups[..] else {
            return None;
        };
        let key_id = group.strip_prefix(GROUP_PREFIX)?;
        (key_id.len() == KEY_ID_CHARS).then(|| Self {
            name: subject.user.clone(),
            key_id: key_id.to_owned(),
            was_registered: AtomicBool::new(false),
            public_key: String::new(),
            validity: None,
        })
    }

    pub(crate) fn mark_registered(&self) {
        self.was_registered.store(true, Ordering::Relaxed);
    }

    fn removed(&self) -> Error {
        let why = "the agent was removed; to join again, delete its folder";
        Error::new(ErrorKind::Revoked, "admit", &self.name, why)
    }
}

impl Admission {
    /// Returns whether the certificate is valid now. If not, the agent must be admitted again.
    pub fn is_valid(&self, env: &Env) -> bool {
        Validity::of_pem(&self.certificate).is_ok_and(|period| period.contains(env.wall()))
    }

    /// Returns whether the certificate is 30 days old, and should be renewed.
    pub fn is_due(&self, env: &Env) -> bool {
        let from = Validity::of_pem(&self.certificate).map_or(0, |period| period.from.0);
        Duration::from_nanos(env.wall().0.saturating_sub(from)) >= RENEWAL_AGE
    }
}

impl Process {
    /// Returns the start that follows this one. Save it before it is sent.
    #[must_use]
    pub fn next(self, env: &Env) -> Self {
        let mut nonce = [0; 8];
        env.secret("agent process", &mut nonce);
        Self {
            starts: self.starts + 1,
            nonce: u64::from_le_bytes(nonce),
        }
    }
}

impl Permit<'_> {
    /// Returns a transaction that applies only while the permit holds.
    pub fn txn(&self) -> Txn {
        Txn::new().when(Compare::modified(self.key.clone(), self.epoch))
    }
}

fn parse(request: &str) -> Result<(AgentId, SigningRequest)> {
    let subject = "a certificate request";
    let refused = |kind, why| Err(Error::new(kind, "sign", subject, why));
    if request.len() > MAX_REQUEST_BYTES {
        return refused(ErrorKind::Invalid, "the certificate request exceeds 4 KiB");
    }
    let request = SigningRequest::parse(request)
        .map_err(|e| Error::new(ErrorKind::Invalid, "read", subject, e))?;

    let has_no_names = request.names.is_empty() && request.other_names.is_empty();
    let Some(mut agent) = AgentId::of(&request.subject).filter(|_| has_no_names) else {
        return refused(
            ErrorKind::Denied,
            "the request asks for more than the identity of an agent",
        );
    };
    if !luthier_apimachinery::name::is_label(&agent.name) {
        return refused(
            ErrorKind::Invalid,
            "a name has 1 to 63 lowercase letters, digits and inner hyphens",
        );
    }
    agent.public_key = hex(digest(&SHA256, &request.public_key()));
    Ok((agent, request))
}
