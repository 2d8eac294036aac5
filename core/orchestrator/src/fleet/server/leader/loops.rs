//! The user's control loops, and their clients.
//!
//! Such a client speaks the protocol over pipes in memory, to a gate of its term whose store is
//! fenced. So every request works from a loop, and none can bypass the fence.

mod executor;

use super::deposal::deposed_leaders_stopped;
use crate::{
    fleet::{
        address::Address,
        client::Client,
        connection::Connection,
        error::Result,
        machine::{Listener, Machine, PeerPort, Platform, Socket},
        server::{api::Api, port::Gate},
        work::Spec,
    },
    panics::guarded,
};
use async_trait::async_trait;
use executor::Executor;
use futures::{StreamExt, stream};
use luthier_core::{ControlLoop, Leadership, Options, Runner};
use luthier_env::{Backoff, Cancel, CancelOnDrop, Disk, Env, Impact};
use luthier_membership::Role;
use luthier_pki::JoinToken;
use luthier_store::Store;
use luthier_store_raft::Tls;
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::sync::mpsc;

const PIPE_BYTES: usize = 64 << 10;
const BACKLOG_CONNECTIONS: usize = 64;
/// The time that a reconcile has when its server stops. Scheduling pauses meanwhile.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const FACTORY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The factory of one loop.
pub(in crate::fleet::server) struct UserLoop<W> {
    type_name: &'static str,
    executor: Executor,
    add: Box<dyn Fn(&mut Runner, Client<W>) + Send + Sync>,
}

impl<W: Spec> UserLoop<W> {
    pub(in crate::fleet::server) fn new<L: ControlLoop>(
        new: impl Fn(Client<W>) -> L + Send + Sync + 'static,
    ) -> Self {
        Self {
            type_name: std::any::type_name::<L>(),
            executor: Executor::default(),
            add: Box::new(move |runner, client| {
                runner.add(new(client), Options::default());
            }),
        }
    }

    /// Runs the loop on its own threads until `stop`, and leaves it behind if it blocks them then.
    async fn supervise(
        self: Arc<Self>,
        env: Env,
        client: Client<W>,
        term: Leadership,
        stop: Cancel,
    ) {
        let name = self.type_name;
        let check = env.check("control-loop", name, Impact::Unhealthy);
        let check = check.with_grace(Duration::ZERO);
        let own = CancelOnDrop(stop.child());

        let mut backoff = FACTORY_BACKOFF;
        let mut jitter = env.rng(name);
        let task = loop {
            let mut runner = Runner::new(env.clone());
            runner.deadline(STOP_TIMEOUT).end_with(&term);
            let running = self
                .clone()
                .run(env.clone(), runner, client.clone(), own.0.clone());
            match self.executor.spawn(&env, name, running) {
                Ok(task) => break task,
                Err(error) => check.failed(format!("cannot start its threads: {error}")),
            }
            let delay = backoff.next_with_jitter(&mut jitter);
            if env.timeout(delay, stop.cancelled()).await.is_ok() {
                return;
            }
        };
        check.passed();

        luthier_env::select! {
            () = stop.cancelled() => {}
            never = self.executor.watch(&env, &check, Options::default().limit) => match never {},
        }
        if env.timeout(STOP_TIMEOUT, task).await.is_err() {
            tracing::warn!(name, "a control loop has outlasted its term");
        }
    }

    async fn run(self: Arc<Self>, env: Env, mut runner: Runner, client: Client<W>, stop: Cancel) {
        let check = env.check("control-loop", self.type_name, Impact::Unhealthy);
        let check = check.with_grace(Duration::ZERO);

        let mut backoff = FACTORY_BACKOFF;
        let mut jitter = env.rng(self.type_name);
        while let Err(panic) = guarded("its factory", || (self.add)(&mut runner, client.clone())) {
            check.failed(panic);
            let delay = backoff.next_with_jitter(&mut jitter);
            if env.timeout(delay, stop.cancelled()).await.is_ok() {
                return;
            }
        }
        check.passed();
        runner.run(stop).await;
    }
}

/// Returns the function that adds `loops` to the runner of each term.
pub(in crate::fleet::server) fn adding_user_loops<W: Spec>(
    loops: Vec<Arc<UserLoop<W>>>,
    api: Arc<Api<W>>,
    gate: Arc<Gate>,
    store: Arc<dyn Store>,
) -> impl Fn(&mut Runner, &Leadership) {
    move |runner, term| {
        if loops.is_empty() {
            return;
        }
        let gate = gate.in_process(Arc::new(api.fenced(term)));
        let token = api.authority.token(Role::Reader);
        if let Err(error) = add(&api.env, runner, &loops, term, gate, token, &store) {
            tracing::error!(?error, "cannot start the control loops");
        }
    }
}

/// Adds `loops` to the runner of `term`, and serves their requests through `gate` until it ends.
/// The token only pins the CA.
fn add<W: Spec>(
    env: &Env,
    runner: &mut Runner,
    loops: &[Arc<UserLoop<W>>],
    term: &Leadership,
    gate: Arc<Gate>,
    token: &JoinToken,
    store: &Arc<dyn Store>,
) -> Result<()> {
    let (pipes, mut sockets) = mpsc::channel(BACKLOG_CONNECTIONS);
    let sockets = stream::poll_fn(move |cx| sockets.poll_recv(cx));
    let sockets = sockets.map(|socket| Ok((socket, "this server".to_owned())));
    let serving = gate.serve(sockets.boxed(), term.lost.clone());
    env.spawn("fleet API of loops", serving).detach();

    let machine = Machine {
        env: env.clone(),
        platform: Arc::new(InProcess(pipes)),
    };
    let anywhere = Address::Ip((Ipv4Addr::UNSPECIFIED, 0).into());
    let connection = Connection::new(&machine, vec![anywhere], token)?.with_term(term.lost.clone());
    for one in loops.iter().cloned() {
        let client = Client::over(connection.sibling());
        let term = term.clone();
        let store = store.clone();
        runner.service(one.type_name, |env, stop| async move {
            luthier_env::select! {
                () = stop.cancelled() => return,
                () = deposed_leaders_stopped(&env, store) => {}
            }
            one.supervise(env, client, term, stop).await;
        });
    }
    Ok(())
}

/// A platform on which every address leads to one gate.
#[derive(Debug)]
struct InProcess(mpsc::Sender<Socket>);

#[async_trait]
impl Platform for InProcess {
    async fn connect(&self, _: SocketAddr) -> io::Result<Socket> {
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        let sent = self.0.send(Box::new(server)).await;
        sent.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(client))
    }

    fn disk(&self, _: &'static str) -> io::Result<Arc<dyn Disk>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn resolve(&self, _: &str, _: u16) -> io::Result<Vec<SocketAddr>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen(&self, _: SocketAddr) -> io::Result<Listener> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn peers(&self, _: SocketAddr, _: Tls) -> io::Result<Arc<dyn PeerPort>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
