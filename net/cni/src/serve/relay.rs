//! A CNI plugin that forwards each command to a network in a running process.

use super::{
    Command, Invocation, Response,
    invocation::{Code, Failure},
    read_config, versions,
};
use crate::version::Version;
use async_trait::async_trait;
use luthier_env::{Cancel, Env, MonotonicTime, lock};
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, NetworkPlugin, NetworkWrapper,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    net::Shutdown,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::RwLock,
};

const MAX_REQUEST_BYTES: u64 = 16 << 20;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that `ADD` waits for a network that is not ready, as at the node's first start.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_millis(50);
/// The time within which the runtime has either listed a new sandbox or given up.
const PENDING_LIFETIME: Duration = Duration::from_secs(300);

/// A network that is shared by its agent and a container runtime, whose CNI plugin calls
/// [`forward`].
///
/// # Expected flow
/// [`run`](Self::run) it on a socket, and give the agent a [`Wrapped`](luthier_net::Wrapped) clone.
/// The configuration's `name` is the network of the agent's [`AttachKey`]s. Its `cniVersion` is
/// 0.3.1, which has only `ADD` and `DEL`: the agent checks and collects the attachments.
///
/// # Guarantees
/// - `gc` spares a new attachment for five minutes, or until the agent has listed it as live.
/// - Only processes of this user are served.
#[derive(Clone, Debug)]
pub struct Relay {
    env: Env,
    plugin: Arc<dyn NetworkPlugin>,
    pending: Arc<Mutex<BTreeMap<AttachKey, Pending>>>,
    /// Exclusive for `gc`, so that no attachment begins after it has read `pending`.
    gc_lock: Arc<RwLock<()>>,
}

#[derive(Debug)]
struct Pending {
    since: MonotonicTime,
    /// The outcome of `ADD`, until the agent has asked for the attachment.
    done: Option<(AttachRequest, Attachment)>,
}

/// Sends a command to the [`Relay`] at the configuration's `socket`. Blocks.
///
/// `DEL` succeeds while nothing listens there, because the agent's next `gc` makes up for it.
pub fn forward(invocation: &Invocation) -> Response {
    let config = match read_config(invocation) {
        Ok(Some(config)) => config,
        Ok(None) => return versions(),
        Err(failure) => return Response::new(Version::GC, Err(failure)),
    };
    let Ok(Some(socket)) = config.field::<PathBuf>("socket") else {
        let failure = Code::InvalidConfig.because("socket must be the path of the agent's socket");
        return Response::new(config.version, Err(failure));
    };
    exchange(&socket, invocation).unwrap_or_else(|e| {
        let is_down = matches!(
            e.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
        );
        let why = format!("the agent at {} does not respond: {e}", socket.display());
        let result = if is_down && invocation.optional("CNI_COMMAND") == "DEL" {
            Ok(None)
        } else {
            Err(Code::TryAgain.because(why))
        };
        Response::new(config.version, result)
    })
}

fn exchange(socket: &Path, invocation: &Invocation) -> io::Result<Response> {
    let mut stream = std::os::unix::net::UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
    stream.set_write_timeout(Some(COMMAND_TIMEOUT))?;
    let config = String::from_utf8_lossy(invocation.config.as_deref().unwrap_or_default());
    stream.write_all(&serde_json::to_vec(&(&invocation.variables, config))?)?;
    stream.shutdown(Shutdown::Write)?;
    let (success, output) = serde_json::from_reader(io::BufReader::new(stream))?;
    Ok(Response { output, success })
}

impl Relay {
    /// Wraps a network.
    pub fn new(env: &Env, plugin: Arc<dyn NetworkPlugin>) -> Self {
        Self {
            env: env.clone(),
            plugin,
            pending: Arc::default(),
            gc_lock: Arc::default(),
        }
    }

    /// Serves forwarded commands, each for at most a minute, until cancelled.
    pub async fn run(self, listener: UnixListener, stop: Cancel) {
        loop {
            let accepted = luthier_env::select! {
                () = stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, _)) => self
                    .env
                    .spawn("cni command", self.clone().serve(stream, stop.clone()))
                    .detach(),
                Err(e) => {
                    tracing::debug!("cannot accept a CNI command: {e}");
                    self.env.sleep(RETRY_PERIOD).await;
                }
            }
        }
    }

    async fn serve(self, stream: UnixStream, stop: Cancel) {
        let result = luthier_env::select! {
            () = stop.cancelled() => return,
            () = self.env.sleep(COMMAND_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
            result = self.respond(stream) => result,
        };
        if let Err(e) = result {
            tracing::warn!("cannot serve a CNI command of the container runtime: {e}");
        }
    }

    async fn respond(&self, mut stream: UnixStream) -> io::Result<()> {
        if stream.peer_cred()?.uid() != nix::unistd::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut request = vec![];
        if (&mut stream)
            .take(MAX_REQUEST_BYTES)
            .read_to_end(&mut request)
            .await?
            == 0
        {
            return Ok(());
        }
        let (variables, config): (_, String) = serde_json::from_slice(&request)?;
        let invocation = Invocation {
            variables,
            config: Ok(config.into()),
        };
        let response = Response::new(Version::CHAINS, self.execute(&invocation).await);
        stream
            .write_all(&serde_json::to_vec(&(response.success, response.output))?)
            .await
    }

    async fn execute(&self, invocation: &Invocation) -> Result<Option<Value>, Failure> {
        let unserved = || {
            Code::IncompatibleVersion
                .because("only ADD and DEL are forwarded; use cniVersion 0.3.1")
        };
        let config = read_config(invocation)?.ok_or_else(unserved)?;
        match Command::new(invocation, &config)? {
            Command::Add(arguments) => {
                let (request, mut result) = *arguments;
                let attachment = self.add(request).await?;
                result.append(
                    &attachment,
                    invocation.optional("CNI_NETNS"),
                    config.version,
                );
                Ok(Some(json!(result)))
            }
            Command::Del(key, place) => {
                self.detach(&key, place.as_ref(), None).await?;
                Ok(None)
            }
            _ => Err(unserved()),
        }
    }

    async fn add(&self, request: AttachRequest) -> luthier_net::Result<Attachment> {
        let since = self.env.now();
        while self.plugin.status().await.is_err() && self.env.now() - since < READY_TIMEOUT {
            self.env.sleep(RETRY_PERIOD).await;
        }
        let no_gc = self.gc_lock.read().await;
        self.pending()
            .insert(request.key.clone(), Pending { since, done: None });
        drop(no_gc);
        let attachment = self.plugin.attach(&request).await?;
        if let Some(pending) = self.pending().get_mut(&request.key) {
            pending.done = Some((request, attachment.clone()));
        }
        Ok(attachment)
    }

    fn pending(&self) -> MutexGuard<'_, BTreeMap<AttachKey, Pending>> {
        lock(&self.pending)
    }
}

#[async_trait]
impl NetworkWrapper for Relay {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn attach(&self, request: &AttachRequest) -> luthier_net::Result<Attachment> {
        let done = self
            .pending()
            .get_mut(&request.key)
            .and_then(|pending| pending.done.take());
        if let Some((mut added, attachment)) = done {
            added
                .labels
                .retain(|name, _| request.labels.contains_key(name));
            if added == *request {
                return Ok(attachment);
            }
        }
        self.plugin.attach(request).await
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> luthier_net::Result<()> {
        self.pending().remove(key);
        self.plugin.detach(key, place, attachment).await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> luthier_net::Result<Vec<AttachKey>> {
        let _exclusive = self.gc_lock.write().await;
        let now = self.env.now();
        self.pending()
            .retain(|key, pending| !live.contains(key) && now - pending.since < PENDING_LIFETIME);
        let spared = self.pending().keys().chain(live).cloned().collect();
        self.plugin.gc(&spared).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_net::{MemoryIpam, Simulated};

    #[tokio::test(start_paused = true)]
    async fn gc_spares_a_new_attachment_until_it_was_live_or_has_expired() {
        let env = Env::simulated(1);
        let addresses = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
        let relay = Relay::new(&env, Arc::new(Simulated::new(Arc::new(addresses))));
        let [listed, lost] = ["listed", "lost"].map(|id| AttachKey::new("pods", id, "eth0"));
        for key in [&listed, &lost] {
            let target = AttachTarget::Simulated(key.sandbox.clone());
            relay
                .add(AttachRequest::new(key.clone(), target))
                .await
                .unwrap();
        }
        assert_eq!(relay.gc(&[listed.clone()].into()).await.unwrap(), []);
        assert_eq!(relay.gc(&[].into()).await.unwrap(), [listed]);
        env.sleep(PENDING_LIFETIME).await;
        assert_eq!(relay.gc(&[].into()).await.unwrap(), [lost]);
    }

    #[test]
    fn without_an_agent_add_fails_and_del_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("sock");
        let config = json!({"cniVersion": "0.3.1", "name": "pods", "socket": socket});
        let run = |command| forward(&Invocation::new(command, config.to_string()));
        assert!(!run("ADD").success && run("ADD").output.contains("does not respond"));
        assert!(run("DEL").success && run("VERSION").success);
    }
}
