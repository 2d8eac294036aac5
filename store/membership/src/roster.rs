//! The agents of a cluster, from their first certificate to their removal.

use crate::{
    Error, ErrorKind, Result,
    keys::{LONG_LIFETIME, Signer, random_text},
};
use luthier_env::{Env, WallTime};
use luthier_macros::compiled_once;
use luthier_pki::{CertificateTemplate, Credentials, SigningRequest, Subject, Validity};
use luthier_store::{
    Compare, Delete, KeyRange, KeyValue, Put, RangeRequest, Revision, Store, StoreExt, Txn,
};
use luthier_store_recovery::Timelines;
use rustls::{
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// The start of an agent's only group. Its key ID follows.
const GROUP_PREFIX: &str = "agent:";
const KEY_ID_CHARS: usize = 32;
const MAX_AGENTS: u64 = 16_384;
const MAX_REMOVED_AGENTS: usize = 4096;
const MAX_REQUEST_BYTES: usize = 4096;
const LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The agents of a cluster. Each has the key `SYSTEM/agents/NAME` in the store until it is removed.
///
/// # Expected flow
/// An agent makes a key with [`AgentId::request`], and shows a token to be
/// [admitted](Self::admit). From then on it shows its certificate, and each of its requests needs a
/// [permit](Self::permit). When its certificate is no longer [fresh](Admission::fresh), it makes
/// another key and has that [certified](Self::renew).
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
    /// Whether it may be of a release that neither renews its certificate nor joins again.
    is_lasting: bool,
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
    /// Sends its requests through `store`, a wrapper of the member's store, such as a fenced one.
    #[must_use]
    pub fn with_store(self, store: Arc<dyn Store>) -> Self {
        Self { store, ..self }
    }

    /// Reserves the name in a certificate request, and signs it. It can be repeated. The caller
    /// must have the role [`Agent`](crate::Role::Agent). The certificate lasts for a year if the
    /// agent `renews` it, and otherwise for 98 years.
    ///
    /// An agent that has replaced its first key adds its `former` certificate, even an expired one.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) if the name is not a label of RFC 1123, or at a bound.
    /// - [`Denied`](ErrorKind::Denied) if the request asks for more than an agent's identity.
    /// - [`Exists`](ErrorKind::Exists) if another agent has the name.
    /// - [`Revoked`](ErrorKind::Revoked) if this agent was removed.
    #[compiled_once]
    pub async fn admit(
        &self,
        request: &str,
        former: Option<&str>,
        renews: bool,
    ) -> Result<Admission> {
        let (agent, parsed) = parse(request)?;
        let holder = former.and_then(|former| self.holder(former, &parsed));
        let was_certified =
            holder.is_some_and(|own| own.name == agent.name && own.key_id == agent.key_id);
        self.register(&agent, request, was_certified).await?;
        self.sign(&parsed, if renews { LIFETIME } else { LONG_LIFETIME })
            .await
    }

    /// Signs an agent's request for a new key. Its former certificates get no permit once it has
    /// shown the new one.
    ///
    /// # Errors
    /// [`Denied`](ErrorKind::Denied) if the request is for another subject than the permit.
    pub async fn renew(&self, permit: &Permit<'_>, request: &str) -> Result<Admission> {
        let (agent, parsed) = parse(request)?;
        if agent.name != permit.name || agent.key_id != permit.agent.key_id {
            let why = "the request is for another agent";
            return Err(Error::new(ErrorKind::Denied, "renew", permit.name, why));
        }
        self.sign(&parsed, LIFETIME).await
    }

    /// Checks that the agent is registered, and that `process` is its latest start.
    ///
    /// # Errors
    /// - [`Revoked`](ErrorKind::Revoked) if it was removed or replaced. It should stop its work.
    /// - [`NotFound`](ErrorKind::NotFound) if a restore has lost its record. It should keep its
    ///   work, and ask to be admitted again.
    /// - [`Denied`](ErrorKind::Denied) if it has shown a newer certificate. It should do the same.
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
            agent.was_registered.store(true, Ordering::Relaxed);
            let is_current = registration.process == process;
            if !is_current && registration.process.starts >= process.starts {
                let why = "another process has started with this identity";
                return Err(Error::new(ErrorKind::Revoked, "admit", name, why));
            }
            self.check_certificate(agent).await?;
            if is_current {
                return Ok(Permit {
                    name,
                    epoch,
                    agent,
                    key,
                });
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

    async fn register(&self, agent: &AgentId, request: &str, was_certified: bool) -> Result<()> {
        let refused = |kind, why: &str| Err(Error::new(kind, "register", &agent.name, why));
        loop {
            let found = self.read(&agent.name).await?;
            if self.is_removed(agent).await? {
                return Err(agent.removed());
            }
            if let Some((registration, _)) = found {
                if registration.key_id == agent.key_id
                    && (registration.request == request || was_certified)
                {
                    return Ok(());
                }
                let why = "another agent has this name; remove that agent, or choose another name";
                return refused(ErrorKind::Exists, why);
            }
            let all = RangeRequest::new(KeyRange::prefix(self.key(""))).with_count_only();
            if self.store.range(all).await.map_err(Error::store)?.count >= MAX_AGENTS {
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
            // A restored cluster does not wait for its work, and this is the only way to end that.
            if agent.is_lasting {
                return Ok(agent.removed());
            }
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

    async fn sign(&self, request: &SigningRequest, lifetime: Duration) -> Result<Admission> {
        let ca = &self.signer.ca;
        let signed = ca.sign(
            &self.env,
            request,
            &["client auth", "digital signature"],
            lifetime,
        );
        let failed = |e| Error::new(ErrorKind::Failed, "sign", "a certificate request", e);
        let certificate = signed.map_err(failed)?;

        // A clock that was ahead must not make this certificate count as replaced.
        let name = &request.subject.user;
        let from = Validity::of_pem(&certificate).map_err(failed)?.from.0;
        let (newest, seen) = self.newest_certificate(name).await?;
        if from < newest {
            self.set_newest_certificate(name, seen, from).await?;
        }
        Ok(Admission {
            certificate,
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

    /// Returns the agent that this CA has once certified with `pem`, for the key of `request`.
    fn holder(&self, pem: &str, request: &SigningRequest) -> Option<AgentId> {
        let leaf = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let agent = AgentId::of_certificate(&leaf)?;
        let then = UnixTime::since_unix_epoch(Duration::from_nanos(agent.validity?.from.0));
        let verifier = luthier_pki::client_verifier(self.signer.ca.certificate_pem()).ok()?;
        verifier.verify_client_cert(&leaf, &[], then).ok()?;
        let key = ParsedCertificate::try_from(&leaf)
            .ok()?
            .subject_public_key_info();
        (key[..] == request.public_key()[..]).then_some(agent)
    }

    /// Rejects a certificate that is older than one which the agent has shown. It compares times
    /// and not keys, because a restored store does not know the newest key.
    async fn check_certificate(&self, agent: &AgentId) -> Result<()> {
        let from = agent.validity.map_or(0, |period| period.from.0);
        let (newest, seen) = self.newest_certificate(&agent.name).await?;
        if from < newest {
            let why = "the agent has replaced this certificate";
            return Err(Error::new(ErrorKind::Denied, "admit", &agent.name, why));
        }
        if from > newest && !agent.is_lasting {
            self.set_newest_certificate(&agent.name, seen, from).await?;
        }
        Ok(())
    }

    /// Returns the start of that certificate's period. The read of the registration precedes this
    /// one, so it needs no second round among the servers.
    async fn newest_certificate(&self, name: &str) -> Result<(u64, Revision)> {
        let request = RangeRequest::new(KeyRange::one(self.renewal_key(name))).with_stale();
        let found = self.store.range(request).await.map_err(Error::store)?;
        Ok(found.kvs.first().map_or((0, Revision(0)), |kv| {
            (serde_json::from_slice(&kv.value).unwrap_or(0), kv.modified)
        }))
    }

    /// After a conflict, or in a full store, it is left to the agent's next request.
    async fn set_newest_certificate(&self, name: &str, seen: Revision, from: u64) -> Result<()> {
        match self
            .store
            .update(self.renewal_key(name), seen, from.to_string())
            .await
        {
            Err(e) if *e.kind() != luthier_store::ErrorKind::NoSpace => Err(Error::store(e)),
            _ => Ok(()),
        }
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
            is_lasting: false,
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
        let lifetime = Duration::from_nanos(validity.until.0.saturating_sub(validity.from.0));
        Some(Self {
            // Only earlier releases issued longer ones, and they left no record of a removal.
            was_registered: AtomicBool::new(lifetime > LONG_LIFETIME + LIFETIME),
            is_lasting: lifetime > 2 * LIFETIME,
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
            is_lasting: false,
            validity: None,
        })
    }

    /// An agent gets positions only while it is registered, and only if it can also join again. So
    /// one says more than the lifetime of its certificate.
    pub(crate) fn note_position(&mut self, is_included: bool) {
        *self.was_registered.get_mut() = is_included;
        self.is_lasting = false;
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

    /// Returns the times at which the certificate needs no renewal, for a
    /// [`RenewalTimer`](luthier_pki::RenewalTimer). A lasting one counts as one for a year.
    pub fn fresh(&self) -> Range<WallTime> {
        let Ok(mut period) = Validity::of_pem(&self.certificate) else {
            return WallTime(0)..WallTime(0);
        };
        let year_end = period.from.0.saturating_add(LIFETIME.as_nanos() as u64);
        period.until = period.until.min(WallTime(year_end));
        period.from..period.renew_early_at()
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
    let Some(agent) = AgentId::of(&request.subject).filter(|_| has_no_names) else {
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
    Ok((agent, request))
}
