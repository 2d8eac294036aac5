//! The process `luthier-dns`, which answers the pods' queries while no worker runs.
//!
//! # Expected flow
//! 1. A worker starts a standby, sends it the sockets of its DNS servers, and stays connected. The
//!    standby only holds them, so it needs no memory for records.
//! 2. The connection closes, however the worker ends. The standby loads the saved records and
//!    customization, and serves them. Meanwhile queries wait in the sockets.
//! 3. The next worker fetches the sockets from [`SOCKET_FILE`], serves on them too, and starts a
//!    standby of its own release, which takes that path.
//! 4. A standby that has lost the path finishes its queries and exits. So does one without a worker
//!    on a node without pods.
//!
//! Only the [`Offer`] passes between releases.

mod process;

use luthier_env::Env;
use luthier_net_dns::{Options, Server, Sockets, Zone};
use luthier_runtime::Companion;
use serde::{Deserialize, Serialize};
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind},
    net::IpAddr,
    os::{
        fd::OwnedFd,
        unix::{fs::MetadataExt, net::UnixStream},
    },
    path::{Path, PathBuf},
};
use tokio::io::AsyncReadExt;

/// The socket in the run directory on which the current standby offers the DNS sockets.
const SOCKET_FILE: &str = "dns.sock";
/// The name of that socket until it listens.
const NEW_SOCKET_FILE: &str = "dns.sock.new";
/// The file in the run directory with the error that ended the last standby.
const LOG_FILE: &str = "dns.log";
const OFFER_VERSION: u32 = 1;

const PROCESS_NAME: &str = "luthier-dns";
static COMPANION: Companion = Companion::new(PROCESS_NAME);

/// The settings of a node's DNS servers. Paths are absolute, and need not be UTF-8.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) run_dir: PathBuf,
    pub(crate) records: OsString,
    /// The directory with an entry for each pod.
    pub(crate) pods_dir: OsString,
    pub(crate) resolv_conf: OsString,
    pub(crate) domain: String,
    pub(crate) aliases: Vec<IpAddr>,
}

impl Config {
    pub(crate) async fn serve(
        &self,
        env: &Env,
        zone: &Zone,
        sockets: &Sockets,
    ) -> Result<Server, luthier_net_dns::Error> {
        let options = Options::new(sockets.address())
            .with_resolv_conf(&self.resolv_conf)
            .with_aliases(self.aliases.clone());
        Server::start_on(env, zone.clone(), options, sockets).await
    }
}

/// The message with which a standby sends its sockets, in pairs of UDP and TCP.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Offer {
    version: u32,
    /// The inode of the network namespace, outside of which the sockets are of no use.
    namespace: u64,
}

impl Offer {
    fn current() -> io::Result<Self> {
        Ok(Self {
            version: OFFER_VERSION,
            namespace: fs::metadata("/proc/thread-self/ns/net")?.ino(),
        })
    }
}

/// A worker's connection to its standby. Dropping it makes the standby take over.
#[derive(Debug)]
pub(crate) struct Standby(tokio::net::UnixStream);

impl Standby {
    /// Starts a standby in place of the current one. Returns `None` in a program that cannot be
    /// one.
    pub(crate) async fn replace(
        env: &Env,
        config: &Config,
        sockets: &[Sockets],
    ) -> io::Result<Option<Self>> {
        let started = if COMPANION.is_available() {
            Self::start(env, config.clone(), sockets).await.map(Some)
        } else {
            Ok(None)
        };
        if !matches!(started, Ok(Some(_))) {
            // The former standby would go on answering some queries, from old records.
            luthier_fstree::remove(config.run_dir.join(SOCKET_FILE))?;
        }
        started
    }

    /// Waits until the process has exited.
    pub(crate) async fn exited(&mut self) {
        closed(&mut self.0).await;
    }

    async fn start(env: &Env, config: Config, sockets: &[Sockets]) -> io::Result<Self> {
        let descriptors = to_descriptors(sockets)?;
        let log = config.run_dir.join(LOG_FILE);
        let started = env.blocking(move || -> io::Result<UnixStream> {
            crate::options::create_private_dir(&config.run_dir)?;
            let log = File::create(config.run_dir.join(LOG_FILE))?;
            let connection = COMPANION.start(&config.run_dir, log)?;
            Companion::send(&connection, &config, &descriptors)?;
            Companion::receive::<()>(&connection, &mut Vec::new())?;
            Ok(connection)
        });

        let connection = started.await.map_err(io::Error::other)?.map_err(|error| {
            let log = log.display();
            io::Error::other(format!("cannot start luthier-dns: {error}; see {log}"))
        })?;
        connection.set_nonblocking(true)?;
        tokio::net::UnixStream::from_std(connection).map(Self)
    }
}

/// Runs the DNS standby and exits, if this process was started as one.
///
/// The standby is the current program, started again to answer DNS queries while the network's own
/// process is down. Call this first in `main`. Without that call, DNS stops with the process.
pub fn run_if_asked() {
    luthier_env::restart_if_threaded!(PROCESS_NAME, run_if_asked);
    COMPANION.run_if_asked(process::run);
}

/// Returns the sockets of the current standby, if there is one. It goes on serving them.
pub(crate) async fn inherit(env: &Env, run_dir: &Path) -> io::Result<Vec<Sockets>> {
    let path = run_dir.join(SOCKET_FILE);
    let inherited = env.blocking(move || -> io::Result<Vec<Sockets>> {
        let standby = match UnixStream::connect(path) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Ok(Vec::new());
            }
            connected => connected?,
        };
        let mut descriptors = Vec::new();
        if Companion::receive::<Offer>(&standby, &mut descriptors)? != Offer::current()? {
            let why = "luthier-dns is of a newer release, or in another network namespace";
            return Err(io::Error::other(why));
        }
        from_descriptors(descriptors)
    });
    inherited.await.map_err(io::Error::other)?
}

/// Kills the standby and removes its files, with the run directory if nothing else is in it.
pub(crate) async fn purge(env: &Env, run_dir: &Path) -> io::Result<()> {
    COMPANION.purge(env, run_dir).await?;
    for file in [SOCKET_FILE, NEW_SOCKET_FILE, LOG_FILE] {
        luthier_fstree::remove(run_dir.join(file))?;
    }
    match fs::remove_dir(run_dir) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound
            ) =>
        {
            Ok(())
        }
        removed => removed,
    }
}

/// Waits until the other end has closed a connection.
async fn closed(connection: &mut tokio::net::UnixStream) {
    while connection.read_u8().await.is_ok() {}
}

fn to_descriptors(all: &[Sockets]) -> io::Result<Vec<OwnedFd>> {
    let mut descriptors = Vec::new();
    for sockets in all {
        descriptors.extend(sockets.to_descriptors()?);
    }
    Ok(descriptors)
}

fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Vec<Sockets>> {
    let mut descriptors = descriptors.into_iter();
    let pairs = std::iter::from_fn(|| Some([descriptors.next()?, descriptors.next()?]));
    pairs.map(Sockets::from_descriptors).collect()
}
