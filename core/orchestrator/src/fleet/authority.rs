//! The fleet's CA and tokens, and the identities that they prove.

use super::{
    error::{Error, ErrorKind, Result},
    protocol::{Admission, check_name},
};
use luthier_env::Env;
use luthier_pki::{
    CertificateAuthority, CertificateTemplate, JoinToken, ServerIdentity, SigningRequest, Subject,
};
use luthier_store_raft::Tls;
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, ServerName};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// The name in the certificate of every server, and in no other.
const SERVER_NAME: &str = "server.fleet.invalid";
const SERVERS_GROUP: &str = "servers";
/// The start of an agent's only group. Its key ID follows.
const AGENT_GROUP_PREFIX: &str = "agent:";
/// Certificates last as long as the CA. Expiry would add nothing: a server holds the CA's key, and
/// each request of an agent is checked against the store.
const LIFETIME: Duration = Duration::from_secs(100 * 365 * 86_400);
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
const KEY_ID_CHARS: usize = 32;

/// The right that a token grants.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// Joining as a server, which receives the CA's key and all tokens.
    Server,
    /// Joining as an agent, under a name that no other agent has.
    Agent,
    /// All that a [`Client`](super::Client) can do.
    Client,
}

/// An authenticated caller.
#[derive(Debug)]
pub(super) enum Caller {
    Token(Role),
    Agent(AgentId),
}

/// The subject of an agent's certificate.
#[derive(Debug)]
pub(super) struct AgentId {
    pub(super) name: String,
    /// A random text that distinguishes this agent from a removed one of the same name.
    pub(super) key_id: String,
}

/// All that the servers of a fleet share outside the store.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Secrets {
    certificate: String,
    key: String,
    server: String,
    agent: String,
    client: String,
}

pub(super) struct Authority {
    env: Env,
    ca: CertificateAuthority,
    secrets: Secrets,
    server: JoinToken,
    agent: JoinToken,
    client: JoinToken,
}

impl Secrets {
    pub(super) fn generate(env: &Env) -> Result<Self> {
        let failed = |e| Error::new(ErrorKind::Failed, "create", "the CA", e);
        // `CertificateAuthority::create` does not disclose its key, which other servers need.
        let key = rcgen::KeyPair::generate().map_err(failed)?;
        let mut params = rcgen::CertificateParams::default();
        let name = &mut params.distinguished_name;
        name.push(rcgen::DnType::CommonName, "luthier-fleet-ca");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        params.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign];
        params.not_before = rcgen::date_time_ymd(1975, 1, 1);
        params.not_after = rcgen::date_time_ymd(2200, 1, 1);
        Ok(Self {
            certificate: params.self_signed(&key).map_err(failed)?.pem(),
            key: key.serialize_pem(),
            server: random_text(env, "server token", 16),
            agent: random_text(env, "agent token", 16),
            client: random_text(env, "client token", 16),
        })
    }

    pub(super) fn certificate(&self) -> &str {
        &self.certificate
    }
}

impl Authority {
    pub(super) fn new(env: &Env, secrets: Secrets) -> Result<Self> {
        let failed = |e| Error::new(ErrorKind::Failed, "load", "the CA", e);
        let ca = CertificateAuthority::from_pem(&secrets.certificate, &secrets.key);
        let ca = ca.map_err(failed)?;
        Ok(Self {
            env: env.clone(),
            server: JoinToken::new(&ca, "server", &secrets.server).map_err(failed)?,
            agent: JoinToken::new(&ca, "agents", &secrets.agent).map_err(failed)?,
            client: JoinToken::new(&ca, "client", &secrets.client).map_err(failed)?,
            ca,
            secrets,
        })
    }

    pub(super) fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    pub(super) fn token(&self, role: Role) -> &JoinToken {
        match role {
            Role::Server => &self.server,
            Role::Agent => &self.agent,
            Role::Client => &self.client,
        }
    }

    /// Issues a server's certificate, and returns its settings for both of its ports.
    pub(super) fn server_tls(&self) -> Result<Tls> {
        let configure = || -> luthier_pki::Result<Tls> {
            let mut template = CertificateTemplate::server("server", [SERVER_NAME])
                .with_group(SERVERS_GROUP)
                .with_lifetime(LIFETIME);
            template.client = true;
            let credentials = self.ca.issue(&self.env, &template)?;

            let ca = self.ca.certificate_pem();
            let identity = ServerIdentity::new(&credentials)?;
            let server = luthier_pki::server_config(&self.env, &identity, ca)?;
            let client = luthier_pki::client_config(&self.env, ca, Some(&credentials))?;
            Ok(Tls::new(server, Arc::new(client), server_name(), is_server))
        };
        configure().map_err(|e| Error::new(ErrorKind::Failed, "issue", "a certificate", e))
    }

    /// Identifies a caller by its token, or else by the certificate that the handshake verified.
    pub(super) fn authenticate(
        &self,
        bearer: Option<&str>,
        certificate: Option<&CertificateDer<'_>>,
    ) -> Result<Caller> {
        let denied = |why| Error::new(ErrorKind::Denied, "authenticate", "the caller", why);
        let Some(bearer) = bearer else {
            let subject = certificate.and_then(|leaf| Subject::of(leaf).ok());
            let agent = subject.as_ref().and_then(AgentId::of).map(Caller::Agent);
            return agent.ok_or_else(|| denied("there is no token and no certificate of an agent"));
        };

        // The time of a comparison of digests discloses nothing about the secret.
        let hash = |text: &str| digest(&SHA256, text.as_bytes());
        let shown = hash(bearer);
        let mut roles = [Role::Server, Role::Agent, Role::Client].into_iter();
        let role = roles.find(|role| hash(&self.token(*role).bearer()).as_ref() == shown.as_ref());
        role.map(Caller::Token)
            .ok_or_else(|| denied("the token's secret is wrong"))
    }

    /// Signs the certificate request of an agent. The caller must reserve its name before it
    /// discloses the result.
    pub(super) fn certify(&self, request: &str) -> Result<(AgentId, Admission)> {
        let subject = "a certificate request";
        let request = SigningRequest::parse(request)
            .map_err(|e| Error::new(ErrorKind::Invalid, "read", subject, e))?;
        let has_no_names = request.names.is_empty() && request.other_names.is_empty();
        let Some(agent) = AgentId::of(&request.subject).filter(|_| has_no_names) else {
            let why = "the request asks for more than the identity of an agent";
            return Err(Error::new(ErrorKind::Denied, "sign", subject, why));
        };
        check_name(&agent.name)?;

        let usages = ["client auth", "digital signature"];
        let certificate = self.ca.sign(&self.env, &request, &usages, LIFETIME);
        let admission = Admission {
            certificate: certificate
                .map_err(|e| Error::new(ErrorKind::Failed, "sign", subject, e))?,
            authority: self.ca.certificate_pem().to_owned(),
        };
        Ok((agent, admission))
    }
}

impl AgentId {
    /// Returns the template for the certificate of a new agent.
    pub(super) fn template(env: &Env, name: &str) -> CertificateTemplate {
        let key_id = random_text(env, "key ID", KEY_ID_CHARS);
        CertificateTemplate::client(name).with_group(format!("{AGENT_GROUP_PREFIX}{key_id}"))
    }

    fn of(subject: &Subject) -> Option<Self> {
        let [group] = &subject.groups[..] else {
            return None;
        };
        let key_id = group.strip_prefix(AGENT_GROUP_PREFIX)?;
        (key_id.len() == KEY_ID_CHARS).then(|| Self {
            name: subject.user.clone(),
            key_id: key_id.to_owned(),
        })
    }
}

pub(super) fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("the constant should be a DNS name")
}

pub(super) fn parse_token(token: &str) -> Result<JoinToken> {
    let parsed = token.parse::<JoinToken>();
    parsed.map_err(|e| Error::new(ErrorKind::Invalid, "use", "the token", e))
}

/// Checks that `token` is of the fleet whose CA a machine has stored.
pub(super) fn check_same_fleet(token: &JoinToken, authority: &str) -> Result<()> {
    let pins = token.pins(authority);
    if pins.map_err(|e| Error::new(ErrorKind::Failed, "read", "the stored CA", e))? {
        return Ok(());
    }
    let why =
        "the directory belongs to another fleet; use that fleet's token or an empty directory";
    Err(Error::new(ErrorKind::Denied, "use", "the token", why))
}

fn is_server(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|subject| subject.groups == [SERVERS_GROUP])
}

fn random_text(env: &Env, purpose: &str, chars: usize) -> String {
    let mut bytes = vec![0; chars];
    env.secret(purpose, &mut bytes);
    let letter = |byte: u8| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]);
    bytes.into_iter().map(letter).collect()
}
