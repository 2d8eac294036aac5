//! The backups that a caller asks for. One can take longer than a request may, so the caller repeats
//! its request until the backup has ended.

use crate::fleet::{
    error::{Error, ErrorKind, Result},
    protocol::HEARTBEAT_INTERVAL,
    server::backend::Save,
};
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use luthier_env::{Env, lock};
use std::{collections::VecDeque, sync::Mutex};

/// The callers that can wait at once without causing further backups.
const MAX_REMEMBERED: usize = 16;

type Outcome = Shared<BoxFuture<'static, Result<String>>>;

pub(super) struct Saving {
    env: Env,
    address: String,
    save: Option<Save>,
    /// The latest backups, by the nonce of their request.
    started: Mutex<VecDeque<(u64, Outcome)>>,
}

impl Saving {
    pub(super) fn new(env: &Env, address: &str, save: Option<Save>) -> Self {
        Self {
            env: env.clone(),
            address: address.to_owned(),
            save,
            started: Mutex::default(),
        }
    }

    /// Starts the backup of `nonce` if it is new. Returns this server's address and the backup's
    /// name, unless that takes longer than a heartbeat.
    pub(super) async fn wait(&self, nonce: u64) -> Result<Option<(String, String)>> {
        let outcome = self.start(nonce)?;
        match self.env.timeout(HEARTBEAT_INTERVAL, outcome).await {
            Ok(name) => Ok(Some((self.address.clone(), name?))),
            Err(_) => Ok(None),
        }
    }

    fn start(&self, nonce: u64) -> Result<Outcome> {
        let Some(save) = &self.save else {
            let why = format!(
                "the server {} has no directory of backups; a store other than Raft is backed up \
                 by its own means",
                self.address
            );
            return Err(Error::new(ErrorKind::Invalid, "back up", "the fleet", why));
        };
        let mut started = lock(&self.started);
        if let Some((_, outcome)) = started.iter().find(|(known, _)| *known == nonce) {
            return Ok(outcome.clone());
        }

        let saved = save().map(|result| result.map_err(Error::membership));
        let outcome = saved.boxed().shared();
        // It goes on between two requests, and after its caller has left.
        self.env.spawn("fleet backup", outcome.clone()).detach();
        started.push_front((nonce, outcome.clone()));
        started.truncate(MAX_REMEMBERED);
        Ok(outcome)
    }
}
