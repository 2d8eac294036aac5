//! A program under test, which can be killed, restarted and partitioned.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod commands;
mod connection;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod entry;
mod instance;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod leases;
mod ledger;
mod log;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod mocks;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod pod;
mod quiet;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod server;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod stream;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod tls;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub use commands::{CommandOutcome, CommandRunner};
pub(super) use connection::{KILLED, jitter};
pub(super) use instance::Instance;
pub(super) use ledger::{Ledger, Moment, Outcome, Write};
pub(super) use log::Log;
#[cfg(feature = "containers")]
pub(super) use log::log_to_stderr;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(super) use {mocks::Mock, pod::Pod};
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub use {pod::PodOptions, stream::Connection};

use super::TestCluster;
use futures::FutureExt;
use instance::Supervisor;
use kube::Client;
use ledger::OnExit;
use luthier_apiserver::Identity;
use luthier_env::{Env, lock};
use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    sync::{Arc, Mutex},
};

/// A program that runs against a [`TestCluster`], such as an operator. Dropping the handle leaves
/// it running.
///
/// # Guarantees
/// - A kill drops the program's future, as SIGKILL would end it. No later request of that instance
///   reaches the API, and none gets a response, even from a task that it spawned with tokio.
/// - Such a task also ends if it reads a watch, as a spawned `Controller` does.
/// - A program that returns or panics fails the test, unless the test
///   [allows](Self::allow_exit) it to return. So does one that never sends a request.
///
/// # Caveats
/// - A task from `tokio::spawn` that reads no watch outlives a kill, and so do statics and whatever
///   the closure captured. Create caches inside the closure, so that a restart loses them, or
///   start the program with `process_main`.
/// - In virtual time the seed delays each request and watch event, mostly by up to 3 ms and at
///   times by up to 30 ms. After 100 identical writes to one object in quick succession, further
///   ones are slowed to five a second, so that a hot loop does not cost minutes of processor time.
///
/// ```
/// use k8s_openapi::api::core::v1::ConfigMap;
/// use kube::api::{Api, Patch, PatchParams};
/// use luthier::testing::{Identity, TestCluster};
///
/// async fn operator(client: kube::Client) -> kube::Result<()> {
///     let maps = Api::<ConfigMap>::default_namespaced(client);
///     for name in ["first", "second"] {
///         let mut map = ConfigMap::default();
///         map.metadata.name = Some(name.into());
///         maps.patch(name, &PatchParams::apply("op"), &Patch::Apply(map)).await?;
///     }
///     std::future::pending().await
/// }
///
/// TestCluster::builder().api_only().run(1, async |c| {
///     let op = c.process("op", Identity::admin(), operator);
///     op.crash_after_write(1);
///     c.until::<ConfigMap>("second", |_| true).await?;
///     assert_eq!(op.starts(), 2);
///     Ok(())
/// });
/// ```
#[derive(Clone)]
pub struct Process(Arc<Supervisor>);

/// The result of a program: `()`, or a `Result` whose error can be displayed.
pub trait Exit {
    /// Returns the message of the error, if the program failed.
    fn into_error(self) -> Option<String>;
}

impl Exit for () {
    fn into_error(self) -> Option<String> {
        None
    }
}

impl<T, E: Display> Exit for Result<T, E> {
    fn into_error(self) -> Option<String> {
        self.err().map(|error| format!("{error:#}"))
    }
}

/// Names `!`, the type of an endless `loop`, which stable Rust allows only as a return type.
mod never {
    pub trait Function {
        type Output;
    }

    impl<T> Function for fn() -> T {
        type Output = T;
    }

    impl super::Exit for <fn() -> ! as Function>::Output {
        fn into_error(self) -> Option<String> {
            self
        }
    }
}

impl TestCluster {
    /// Starts `program` as the process `name`, with a client that acts as `identity`. Every restart
    /// calls `program` again with a new client. The program must use that client. For one that
    /// calls `Client::try_default`, use `process_main`.
    ///
    /// # Panics
    /// Panics if a process, node or master has that name.
    #[track_caller]
    pub fn process<F>(
        &self,
        name: &str,
        identity: Identity,
        program: impl Fn(Client) -> F + Send + Sync + 'static,
    ) -> Process
    where
        F: Future<Output: Exit> + Send + 'static,
    {
        self.process_with_env(name, identity, move |_, client| program(client))
    }

    /// Starts a process as [`process`](Self::process) does, for a program that takes an [`Env`],
    /// such as one with Luthier's control loops. A kill ends every task of that `Env`.
    ///
    /// # Panics
    /// Panics if a process, node or master has that name.
    #[track_caller]
    pub fn process_with_env<F>(
        &self,
        name: &str,
        identity: Identity,
        program: impl Fn(Env, Client) -> F + Send + Sync + 'static,
    ) -> Process
    where
        F: Future<Output: Exit> + Send + 'static,
    {
        let program = move |instance: Arc<Instance>, client| {
            let run = program(instance.env.clone(), client);
            run.map(Exit::into_error).boxed()
        };
        self.shared().log.capture_events();
        let supervisor = Supervisor::new(self, name, identity, Box::new(program));
        supervisor.start();
        Process(supervisor)
    }

    /// Waits until each program in which a task has panicked has exited, or has failed the run.
    pub(crate) async fn until_panics_are_judged(&self) {
        for ledger in self.ledgers().into_values() {
            let running = lock(&ledger).running.clone();
            if let Some((_, dead)) = running.filter(|_| lock(&ledger).panic.is_some()) {
                dead.cancelled().await;
            }
        }
    }

    /// Returns the causes for which connections of programs have failed, for a report.
    pub(crate) fn refusals(&self) -> Vec<String> {
        let mut lines = vec![];
        for (name, ledger) in self.ledgers() {
            lines.extend(
                lock(&ledger)
                    .refusals
                    .iter()
                    .map(|cause| format!("{name}: {cause}")),
            );
        }
        lines
    }

    fn ledgers(&self) -> BTreeMap<String, Arc<Mutex<Ledger>>> {
        self.faults().traffic().lock().processes.clone()
    }
}

impl Process {
    /// Returns the name, by which faults and the network know the process.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Ends the process at once. It stays down until [`restart`](Self::restart).
    pub fn kill(&self) {
        self.0.kill();
    }

    /// Kills the process if it runs, and starts it again.
    pub fn restart(&self) {
        self.0.kill();
        self.0.start();
    }

    /// Cuts the process off from every master until [`heal`](Self::heal), also across restarts.
    pub fn partition(&self) {
        self.0.set_partitioned(true);
    }

    /// Reconnects the process.
    pub fn heal(&self) {
        self.0.set_partitioned(false);
    }

    /// Kills the process when the API has accepted `count` more of its writes, before it sees the
    /// last response, and restarts it a second later.
    ///
    /// A write is a create, update, patch or delete, except a dry run, a review and the renewal of
    /// a Lease. Calls add up. A crash that never happens fails the test.
    ///
    /// # Panics
    /// Panics if `count` is 0.
    #[track_caller]
    pub fn crash_after_write(&self, count: usize) {
        self.arm(Moment::After, count);
    }

    /// Kills the process as it is about to send its `count`-th write from now, and restarts it a
    /// second later. What it did outside the cluster before that write remains.
    ///
    /// # Panics
    /// Panics if `count` is 0.
    #[track_caller]
    pub fn crash_before_write(&self, count: usize) {
        self.arm(Moment::Before, count);
    }

    /// Restarts the program a second after it returns, as a pod would, instead of failing the test.
    ///
    /// In a program of `process_main`, the panic of a task is then no failure if the program exits
    /// within 30 s of it.
    pub fn restart_on_exit(&self) {
        lock(&self.0.ledger).on_exit = OnExit::Restart;
    }

    /// Lets the program return without an error, and stay down. An error still fails the test.
    pub fn allow_exit(&self) {
        lock(&self.0.ledger).on_exit = OnExit::Allow;
    }

    /// Lets the test pass although the process sends no request, as one that serves only webhooks.
    #[doc(hidden)]
    pub fn allow_silence(&self) {
        lock(&self.0.ledger).may_be_silent = true;
    }

    /// Returns whether the program is running.
    pub fn is_running(&self) -> bool {
        lock(&self.0.ledger).running.is_some()
    }

    /// Returns how often the program has started, including the first time.
    pub fn starts(&self) -> usize {
        lock(&self.0.ledger).starts
    }

    #[track_caller]
    fn arm(&self, moment: Moment, count: usize) {
        assert!(
            count > 0,
            "writes are counted from 1, so {moment}(0) would never crash"
        );
        lock(&self.0.ledger).arm(moment, count, true);
        self.0.traffic.lock().is_verified = false;
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process")
            .field("name", &self.name())
            .field("is_running", &self.is_running())
            .finish_non_exhaustive()
    }
}
