//! The standby's side: it holds the sockets, and serves them once the worker is gone.

use super::{
    COMPANION, Config, NEW_SOCKET_FILE, Offer, SOCKET_FILE, closed, from_descriptors,
    to_descriptors,
};
use futures::future::join_all;
use luthier_env::Env;
use luthier_net_dns::{Server, Sockets, Zone, ZoneFile};
use luthier_runtime::Companion;
use std::{
    fs, io,
    os::unix::{fs::MetadataExt, net::UnixStream},
    time::Duration,
};
use tokio::net::UnixListener;

/// The interval at which a standby that serves looks for a successor. For so long, it answers some
/// queries beside the next worker.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Process {
    env: Env,
    config: Config,
    sockets: Vec<Sockets>,
    listener: UnixListener,
    /// The inode of the listener's file, which is not reused while it listens.
    inode: u64,
}

pub(super) fn run(worker: UnixStream) -> io::Result<()> {
    let mut descriptors = Vec::new();
    let config: Config = Companion::receive(&worker, &mut descriptors)?;
    let sockets = from_descriptors(descriptors)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let process = Process::listen(config, sockets)?;
        luthier_env::select! {
            ended = process.stand_by(worker) => ended,
            () = process.offer_sockets() => Ok(()),
        }
    })
}

impl Process {
    /// Takes the place of the current standby, in one step.
    fn listen(config: Config, sockets: Vec<Sockets>) -> io::Result<Self> {
        let new = config.run_dir.join(NEW_SOCKET_FILE);
        luthier_fstree::remove(&new)?;
        let listener = UnixListener::bind(&new)?;
        let inode = fs::metadata(&new)?.ino();
        #[expect(clippy::disallowed_methods, reason = "moves a socket")]
        fs::rename(&new, config.run_dir.join(SOCKET_FILE))?;
        Ok(Self {
            env: Env::real(),
            config,
            sockets,
            listener,
            inode,
        })
    }

    async fn stand_by(&self, worker: UnixStream) -> io::Result<()> {
        // A failure means that the worker is already gone.
        if Companion::send(&worker, &(), &[]).is_ok() {
            worker.set_nonblocking(true)?;
            closed(&mut tokio::net::UnixStream::from_std(worker)?).await;
        }

        if self.is_needed() {
            self.serve().await.map_err(io::Error::other)?;
        }
        if !self.has_successor() {
            COMPANION.leave(&self.config.run_dir)?;
        }
        Ok(())
    }

    async fn serve(&self) -> Result<(), luthier_net_dns::Error> {
        let zone = Zone::new(&self.config.domain)?;
        ZoneFile::restore(&self.env, &self.config.records, zone.clone()).await;
        let mut servers = Vec::new();
        for sockets in &self.sockets {
            servers.push(self.config.serve(&self.env, &zone, sockets).await?);
        }

        while self.is_needed() {
            self.env.sleep(POLL_INTERVAL).await;
        }
        join_all(servers.into_iter().map(Server::drain)).await;
        Ok(())
    }

    /// Sends the sockets to each worker that connects. Only root can enter the run directory.
    async fn offer_sockets(&self) {
        loop {
            // The worker logs a failure, and binds sockets of its own.
            if self.offer_once().await.is_err() {
                self.env.sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn offer_once(&self) -> io::Result<()> {
        let worker = self.listener.accept().await?.0.into_std()?;
        Companion::send(&worker, &Offer::current()?, &to_descriptors(&self.sockets)?)
    }

    fn is_needed(&self) -> bool {
        let has_pods = match fs::read_dir(&self.config.pods_dir) {
            Ok(mut pods) => pods.next().is_some(),
            // Pods keep running on a disk that fails.
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        has_pods && self.current_inode().is_ok_and(|inode| inode == self.inode)
    }

    fn has_successor(&self) -> bool {
        self.current_inode().is_ok_and(|inode| inode != self.inode)
    }

    fn current_inode(&self) -> io::Result<u64> {
        Ok(fs::metadata(self.config.run_dir.join(SOCKET_FILE))?.ino())
    }
}
