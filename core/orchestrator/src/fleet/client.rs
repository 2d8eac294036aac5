//! The typed client.

use super::{
    connection::{Connection, RETRY_DELAY, parse_addresses, parse_token},
    error::{Error, ErrorKind, Result},
    machine::Machine,
    protocol::{Request, check_name, check_spec},
    spec::{self, Json},
    work::{Spec, Work},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A client of a fleet whose work has the type `W`. Clones share its connections.
///
/// # Guarantees
/// - A read shows every write that was complete before it, whichever server responds.
/// - The client learns the addresses of all servers from the first that responds.
///
/// # Errors
/// Each call tries the servers in turn, and fails as [`Unavailable`](ErrorKind::Unavailable) after
/// 30 s. It fails as [`Denied`](ErrorKind::Denied) if the token is no valid client token,
/// and as [`Invalid`](ErrorKind::Invalid) for a malformed name or a spec of another type.
pub struct Client<W> {
    connection: Arc<Connection>,
    spec: PhantomData<fn() -> W>,
}

/// An agent that has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AgentStatus {
    /// The name under which it joined.
    pub name: String,
    /// Whether it has sent a heartbeat within the
    /// [timeout](super::ServerBuilder::with_agent_timeout).
    pub is_live: bool,
}

impl<W: Spec> Client<W> {
    /// Creates a client of `servers`, a list of `HOST:PORT` separated by commas. It connects at its
    /// first call.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if an address or the token is malformed.
    pub fn new(machine: &Machine, servers: &str, token: &str) -> Result<Self> {
        let servers = parse_addresses(servers)?;
        let connection = Connection::new(machine, servers, &parse_token(token)?)?;
        Ok(Self {
            connection: Arc::new(connection),
            spec: PhantomData,
        })
    }

    /// Creates work, unless it exists with the same spec. A name has 1 to 63 lowercase letters,
    /// digits and inner hyphens.
    ///
    /// # Errors
    /// [`Exists`](ErrorKind::Exists) if work of this name has another spec or is being deleted, and
    /// [`Unavailable`](ErrorKind::Unavailable) while the
    /// [backlog](super::ServerBuilder::with_backlog_limit) stays full.
    pub async fn create(&self, name: &str, spec: &W) -> Result<()> {
        let spec = serde_json::value::to_raw_value(spec);
        let spec = spec.map_err(|e| Error::new(ErrorKind::Invalid, "create", name, e))?;
        check_spec(name, &spec)?;
        let name = checked(name)?;
        self.call(Request::Create { name, spec }).await
    }

    /// Returns the work called `name`, if any.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if its spec does not decode as `W`.
    pub async fn get(&self, name: &str) -> Result<Option<Work<W>>> {
        self.get_json(name).await?.map(decode).transpose()
    }

    /// Returns all work, sorted by name. It is read in pages, which are not one snapshot.
    ///
    /// Work whose spec does not decode as `W` is left out, with a warning in the log.
    pub async fn list(&self) -> Result<Vec<Work<W>>> {
        let mut all = vec![];
        let mut after = String::new();
        loop {
            let page: Vec<Work<Json>> = self.call(Request::List { after }).await?;
            let Some(last) = page.last() else {
                return Ok(all);
            };
            after = last.name.clone();
            for work in page {
                match decode(work) {
                    Ok(work) => all.push(work),
                    Err(error) => tracing::warn!(?error, "a work is left out of the list"),
                }
            }
        }
    }

    /// Reads the work called `name` four times a second, until `condition` holds for it.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if there is no such work, or once it has disappeared.
    pub async fn until(
        &self,
        name: &str,
        mut condition: impl FnMut(&Work<W>) -> bool,
    ) -> Result<Work<W>> {
        let missing = || Error::new(ErrorKind::NotFound, "wait for", name, "no such work");
        loop {
            let work = self.get(name).await?.ok_or_else(missing)?;
            if condition(&work) {
                return Ok(work);
            }
            self.connection.machine.env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Deletes work, if it exists. It keeps its name, and is listed, until its runs have stopped.
    pub async fn delete(&self, name: &str) -> Result<()> {
        // With the UID, a repeated request cannot hit later work of the same name.
        let Some(Work { name, uid, .. }) = self.get_json(name).await? else {
            return Ok(());
        };
        self.call(Request::Delete { name, uid }).await
    }

    /// Returns the agents that have joined, sorted by name.
    pub async fn agents(&self) -> Result<Vec<AgentStatus>> {
        self.call(Request::Agents).await
    }

    /// Revokes an agent's certificate, frees its name and moves its work. It succeeds if there is
    /// no such agent.
    ///
    /// # Caveats
    /// The agent's runs count as stopped from now on, so turn its machine off first if they are
    /// [exclusive](Spec::is_exclusive). A live agent stops them when it learns of its removal.
    pub async fn remove_agent(&self, name: &str) -> Result<()> {
        let name = checked(name)?;
        self.call(Request::RemoveAgent { name }).await
    }

    /// Returns the address of the server that schedules, or `None` during an election.
    pub async fn leader(&self) -> Result<Option<String>> {
        self.call(Request::Leader).await
    }

    async fn get_json(&self, name: &str) -> Result<Option<Work<Json>>> {
        let name = checked(name)?;
        self.call(Request::Get { name }).await
    }

    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T> {
        let env = &self.connection.machine.env;
        let mut last = request.error(ErrorKind::Unavailable, "no server responded");
        let attempts = async {
            loop {
                match self.connection.call(&request).await {
                    Err(error) if *error.kind() == ErrorKind::Unavailable => last = error,
                    result => return result,
                }
                env.sleep(RETRY_DELAY).await;
            }
        };
        let result = env.timeout(CALL_TIMEOUT, attempts).await;
        result.unwrap_or(Err(last))
    }
}

fn decode<W: Spec>(work: Work<Json>) -> Result<Work<W>> {
    let spec = spec::decode(&work.spec);
    Ok(Work {
        spec: spec.map_err(|cause| Error::new(ErrorKind::Invalid, "get", &work.name, cause))?,
        name: work.name,
        uid: work.uid,
        agent: work.agent,
        state: work.state,
        message: work.message,
        runs: work.runs,
        unconfirmed: work.unconfirmed,
        is_deleting: work.is_deleting,
    })
}

fn checked(name: &str) -> Result<String> {
    check_name(name).map(|()| name.to_owned())
}

impl<W> Clone for Client<W> {
    fn clone(&self) -> Self {
        Self {
            connection: self.connection.clone(),
            spec: PhantomData,
        }
    }
}

impl<W> fmt::Debug for Client<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({:?})", self.connection.servers())
    }
}
