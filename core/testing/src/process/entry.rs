//! A program that runs from its own `main`, in a process of the operating system.

use super::{Instance, Process, instance::Supervisor, server};
use crate::{FailureKind, TestCluster};
use futures::FutureExt;
use kube::Client;
use luthier_apiserver::Identity;
use luthier_env::lock;
use luthier_sim::interposition::{Host, Main, Socket, is_interposed};
use serde_json::json;
use std::{
    future::pending,
    sync::Arc,
    task::{Context, Poll},
};

/// The address of the API in a program's kubeconfig.
pub(super) const API_HOST: &str = "kubernetes.default.svc:80";
/// SIGSTOP, SIGTSTP, SIGTTIN and SIGTTOU (signal(7)), after which a program would keep its turn.
const STOP_SIGNALS: [i32; 4] = [19, 20, 21, 22];
const MAX_SIGNAL: i32 = 31;

impl TestCluster {
    /// Starts `main` as the process `name`, in which `Client::try_default()` of any version of kube
    /// leads to this cluster as `identity`. The test binary needs `interpose!()`.
    ///
    /// # Guarantees
    /// - Each start is a new process of the operating system, with its own statics, runtime, global
    ///   subscriber, signal handlers and `exit`. A kill ends all of its tasks and threads.
    /// - Its clocks show the cluster's time. The seed determines its random numbers, its hash
    ///   seeds, and the order of its threads, of which one runs at a time.
    /// - Its TCP connections reach the API and the [mocks](Self::mock_host). All others are
    ///   refused, and so is UDP. It can listen on any port, but nothing connects to it.
    /// - Its output is in the [`log`](Self::log).
    /// - A panic of `main` is an exit with an error. One of a task or thread fails the test.
    ///
    /// # Caveats
    /// - It shares the machine's files. Without `/var/run/secrets`, `Config::incluster` fails.
    /// - A thread that waits other than through std, mio or parking_lot stops the clock, as with
    ///   the locks of C libraries, or with smol. So does a subprocess, until it ends.
    ///
    /// # Panics
    /// Panics if the binary lacks `interpose!`, or if a process, node or master has that name.
    #[track_caller]
    pub fn process_main(&self, name: &str, identity: Identity, main: Main) -> Process {
        assert!(
            is_interposed(),
            "process_main needs the line `luthier::testing::interpose!();` in the test binary"
        );
        let run = move |instance, client| run(main.clone(), instance, client).boxed();
        let supervisor = Supervisor::new(self, name, identity, Box::new(run));
        lock(&supervisor.ledger).has_own_main = true;
        supervisor.start();
        Process(supervisor)
    }
}

impl Process {
    /// Sends a signal, such as 15 for SIGTERM, unless the process is down. If the program then
    /// exits, that fails the test as any exit does: see [`allow_exit`](Self::allow_exit).
    ///
    /// # Panics
    /// Panics unless the process is from [`TestCluster::process_main`], and `number` is a standard
    /// signal that does not suspend it.
    #[track_caller]
    pub fn signal(&self, number: i32) {
        assert!(
            (1..=MAX_SIGNAL).contains(&number) && !STOP_SIGNALS.contains(&number),
            "cannot send signal {number}: expected 1 to {MAX_SIGNAL}, except {STOP_SIGNALS:?}"
        );
        let mut ledger = lock(&self.0.ledger);
        assert!(
            ledger.has_own_main,
            "cannot send a signal to {:?}, which runs inside the test: start it with process_main",
            self.name()
        );
        if ledger.running.is_some() {
            ledger.signals.push_back(number);
            ledger.signal_reader.wake();
        }
    }
}

/// Runs one instance, and returns the message of its error.
async fn run(main: Main, instance: Arc<Instance>, client: Client) -> Option<String> {
    let main = main.with_file("KUBECONFIG", &kubeconfig(client.default_namespace()));
    let supervisor = &instance.supervisor;
    let mut host = Surroundings {
        instance: instance.clone(),
        client,
    };
    match main.run(&supervisor.name, &instance.env, &mut host).await {
        Ok(status) => (!status.success()).then(|| status.to_string()),
        // Not the program's fault, so `restart_on_exit` must not hide it.
        Err(error) => {
            let name = &supervisor.name;
            let message = format!("cannot run the process {name:?}: {error}");
            instance.report(FailureKind::ProcessEnded, message);
            pending().await
        }
    }
}

/// Returns a kubeconfig without credentials, since the connection itself has the identity.
fn kubeconfig(namespace: &str) -> String {
    let cluster = json!({
        "server": format!("http://{API_HOST}"),
        // No certificate. Without the field, kube requires the machine's roots even for HTTP.
        "certificate-authority-data": "bm9uZQo=",
    });
    let context = json!({ "cluster": "test", "user": "test", "namespace": namespace });
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{ "name": "test", "cluster": cluster }],
        "contexts": [{ "name": "test", "context": context }],
        "users": [{ "name": "test", "user": {} }],
    });
    config.to_string()
}

impl Instance {
    /// Adds a line of the test's own to the log of the process.
    pub(super) fn note(&self, text: &str) {
        let supervisor = &self.supervisor;
        (supervisor.shared.log).push(&supervisor.name, &format!("[test] {text}"));
    }

    /// Fails the test, unless the cluster has stopped.
    fn report(&self, kind: FailureKind, message: String) {
        if !self.supervisor.shared.stopped.is_cancelled() {
            self.supervisor.traffic.report(kind, message);
        }
    }
}

struct Surroundings {
    instance: Arc<Instance>,
    client: Client,
}

impl Host for Surroundings {
    fn connect(&mut self, host: &str, socket: Socket) -> bool {
        server::accept(&self.instance, &self.client, host, socket)
    }

    fn log(&mut self, line: &str) {
        let supervisor = &self.instance.supervisor;
        supervisor.shared.log.push(&supervisor.name, line);
    }

    fn panicked(&mut self, message: &str) {
        let name = &self.instance.supervisor.name;
        let message = format!("a task of the process {name:?} {message}");
        self.instance.report(FailureKind::Panic, message);
    }

    fn poll_signal(&mut self, cx: &mut Context<'_>) -> Poll<i32> {
        let mut ledger = lock(&self.instance.supervisor.ledger);
        ledger.signal_reader.register(cx.waker());
        ledger
            .signals
            .pop_front()
            .map_or(Poll::Pending, Poll::Ready)
    }

    fn is_stopped(&self) -> bool {
        let cluster = &self.instance.supervisor.shared;
        cluster.stopped.is_cancelled() || self.instance.dead.is_cancelled()
    }
}
