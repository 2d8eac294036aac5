//! Sessions, and the bounded tables that find them by a secret.

use crate::{api::Api, error::Result, terminal::Input};
use luthier_env::{Cancel, Env, MonotonicTime, hex, lock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{Semaphore, mpsc};

pub(crate) const LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_SESSIONS: usize = 1024;
const MAX_SESSIONS_PER_USER: usize = 16;
const MAX_SESSIONS_PER_TENANT: usize = 64;
const MAX_STREAMS: usize = 32;

/// A user's credentials, held for a browser or for a login link that is not used yet.
pub(crate) struct Session {
    pub(crate) api: Api,
    pub(crate) user: String,
    pub(crate) groups: Vec<String>,
    /// The secret that each `POST` must repeat.
    pub(crate) csrf_token: String,
    pub(crate) streams: Arc<Semaphore>,
    pub(crate) shells: Mutex<BTreeMap<String, mpsc::Sender<Input>>>,
    pub(crate) shell_ids: Secrets,
    pub(crate) ended: Cancel,
    expires: MonotonicTime,
    last_used: Mutex<MonotonicTime>,
}

impl Session {
    /// Creates a session if the API accepts the credentials.
    pub(crate) async fn new(api: Api, lifetime: Duration, secrets: &Secrets) -> Result<Arc<Self>> {
        let user = api.user().await?;
        Ok(Arc::new(Self {
            user: user.username.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            csrf_token: secrets.next(&api.env),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            shells: Mutex::default(),
            shell_ids: Secrets::default(),
            ended: Cancel::new(),
            expires: api.env.now() + lifetime,
            last_used: Mutex::new(api.env.now()),
            api,
        }))
    }

    /// Returns the name under which limits apply. A tenant can create any number of service
    /// accounts, so those of a namespace have the same.
    pub(crate) fn tenant(&self) -> &str {
        match self.user.rsplit_once(':') {
            Some((namespace, _)) if self.user.starts_with("system:serviceaccount:") => namespace,
            _ => &self.user,
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let deadline = self.expires.min(*lock(&self.last_used) + IDLE_TIMEOUT);
        !self.ended.is_cancelled() && self.api.env.now() < deadline
    }

    pub(crate) fn touch(&self) {
        *lock(&self.last_used) = self.api.env.now();
    }
}

/// Sessions by the digest of their secret, so that the time of a lookup reveals nothing.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<String, Arc<Session>>>);

impl Sessions {
    /// Adds a session. At a limit another one ends, so that a login is never refused.
    pub(crate) fn insert(&self, secret: &str, session: Arc<Session>) {
        let mut all = lock(&self.0);
        all.retain(|_, session| session.is_valid());
        if let Some(displaced) = displaced(&all, &session) {
            displaced.ended.cancel();
        }
        all.insert(digest(secret), session);
    }

    pub(crate) fn get(&self, secret: &str) -> Option<Arc<Session>> {
        let found = lock(&self.0).get(&digest(secret)).cloned();
        found.filter(|s| s.is_valid()).inspect(|s| s.touch())
    }

    pub(crate) fn take(&self, secret: &str) -> Option<Arc<Session>> {
        lock(&self.0)
            .remove(&digest(secret))
            .filter(|s| s.is_valid())
    }
}

/// Returns the session that must end to make room for `new`.
fn displaced<'a>(
    all: &'a BTreeMap<String, Arc<Session>>,
    new: &Session,
) -> Option<&'a Arc<Session>> {
    let mut counts = BTreeMap::from([(new.tenant(), 1)]);
    for session in all.values() {
        *counts.entry(session.tenant()).or_insert(0) += 1;
    }
    let most = *counts.values().max()?;
    let of_user = all.values().filter(|old| old.user == new.user).count();

    let candidates = all.values().filter(|old| {
        if of_user >= MAX_SESSIONS_PER_USER {
            old.user == new.user
        } else {
            let is_full = most > MAX_SESSIONS_PER_TENANT || all.len() >= MAX_SESSIONS;
            is_full && counts[old.tenant()] == most
        }
    });
    candidates.min_by_key(|old| *lock(&old.last_used))
}

/// A source of secrets, which differ from each other in a simulation too.
#[derive(Default)]
pub(crate) struct Secrets(AtomicU64);

impl Secrets {
    /// Returns 160 random bits.
    pub(crate) fn next(&self, env: &Env) -> String {
        let mut bytes = [0; 20];
        let number = self.0.fetch_add(1, Relaxed);
        env.secret(&format!("console/{number}"), &mut bytes);
        hex(bytes)
    }
}

pub(crate) fn digest(text: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}
