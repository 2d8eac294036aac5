//! The builder of a program that has all commands.

use crate::{
    Failure,
    dispatch::{self, Program},
    own_parts::Open,
};
use futures::FutureExt;
use luthier_assembly::{Builder, worker};
use luthier_env::{Env, error_chain};
use luthier_net::NetworkPlugin;
use luthier_runtime::ContainerRuntime;
use luthier_sched_kube::{Configuration, Plugin, Profiles};
use luthier_store::Store;
use serde_json::Value;
use std::{error::Error, fmt, path::PathBuf, process::ExitCode, rc::Rc, sync::Arc};

type AnyError = Box<dyn Error + Send + Sync>;

/// A program with all commands of `luthier`, and with parts of your own.
///
/// This one has `up`, `agent`, `cluster create`, `install` and the rest, and its clusters refuse
/// pods on the host's network:
///
/// ```no_run
/// use luthier::cluster::{Cli, k8s_openapi::api::core::v1::Pod};
/// use std::process::ExitCode;
///
/// fn main() -> ExitCode {
///     Cli::new()
///         .with_control_plane(|builder| {
///             builder.admit::<Pod>(|request| {
///                 let spec = request.object.spec.as_ref();
///                 if spec.and_then(|spec| spec.host_network) == Some(true) {
///                     return Err("pods may not use the host's network".into());
///                 }
///                 Ok(())
///             })
///         })
///         .run()
/// }
/// ```
///
/// | part | method | in force under |
/// |---|---|---|
/// | scheduler plugins | [`with_scheduler_plugin`](Self::with_scheduler_plugin) | `up`, `server`, `test-server`, `scheduler`, `explain`, `simulate` |
/// | whole schedulers | [`with_profiles`](Self::with_profiles) | the same |
/// | control loops, admission rules, kinds, store wrappers | [`with_control_plane`](Self::with_control_plane) | `up`, `server`, `test-server` |
/// | a store | [`with_store`](Self::with_store) | `up`, `server` |
/// | wrappers of the runtime, the images and the network | [`with_worker`](Self::with_worker) | `up`, `server`, `agent` |
/// | a runtime, a network plugin | [`with_runtime`](Self::with_runtime), [`with_network`](Self::with_network) | the same, and `down` |
///
/// Named clusters and the unit of `install` run this program's `server` or `agent`.
///
/// # Assumptions
/// - `main` is not async, and does nothing before [`run`](Self::run). The program is also each
///   pod's shim, and without root it must have one thread when it enters its namespaces.
/// - Every server and agent of a cluster runs a program with the same parts.
///
/// # Caveats
/// - Help and messages name commands as `luthier ...`.
/// - `kube-apiserver`, `etcd`, `controllers` and `explore` have none of your parts.
#[derive(Default)]
#[must_use = "nothing runs before run()"]
pub struct Cli {
    pub(crate) program: Program,
    /// The first method that takes one value and was called twice.
    repeated: Option<&'static str>,
}

impl fmt::Debug for Cli {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cli").finish_non_exhaustive()
    }
}

impl Cli {
    /// Creates a program that behaves as `luthier`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a filter or a score to the default plugins of every scheduling profile.
    ///
    /// A `--scheduler-config` file can give the plugin `name` arguments and a weight, or disable
    /// it. `make` gets those arguments, or null.
    pub fn with_scheduler_plugin(
        mut self,
        name: &str,
        make: impl Fn(&Value) -> Result<Plugin, AnyError> + Send + Sync + 'static,
    ) -> Self {
        let name = name.to_owned();
        let make = Arc::new(make);
        let add = move |file: Configuration| {
            let make = make.clone();
            let make = move |arguments: &Value| make(arguments).map_err(|e| error_chain(&*e));
            file.with_plugin(&name, make).with_default_plugin(&name)
        };
        self.program.parts.scheduler_plugins.push(Arc::new(add));
        self
    }

    /// Changes the scheduling profiles that the flags describe, for example to add a whole
    /// [`Scheduler`](luthier_sched::Scheduler) with [`Profiles::with`]. Calls add up.
    ///
    /// Such a scheduler has none of the plugins of
    /// [`with_scheduler_plugin`](Self::with_scheduler_plugin).
    pub fn with_profiles(
        mut self,
        change: impl Fn(Profiles) -> Profiles + Send + Sync + 'static,
    ) -> Self {
        self.program.parts.profiles.push(Arc::new(change));
        self
    }

    /// Changes the [control plane's builder](Builder), after the flags have been applied to it. Calls add up.
    ///
    /// Use it for [`Builder::with_loop`], [`Builder::admit`], [`Builder::mutate`],
    /// [`Builder::with_api`] and [`Builder::with_store_wrapper`]. The store and the scheduler
    /// depend on flags, so they have methods of their own here.
    pub fn with_control_plane(
        mut self,
        change: impl Fn(Builder) -> Builder + Send + Sync + 'static,
    ) -> Self {
        self.program.parts.control_plane.push(Arc::new(change));
        self
    }

    /// Changes the [builder of each node](worker::Builder), after the flags have been applied to it. Calls add up.
    ///
    /// Use it for [`with_runtime_wrapper`](worker::Builder::with_runtime_wrapper),
    /// [`with_image_wrapper`](worker::Builder::with_image_wrapper) and
    /// [`with_network_wrapper`](worker::Builder::with_network_wrapper). The start fails if `change`
    /// repeats a setting that a flag has. If it adds a runtime or a part of the network, `down`
    /// calls it again to remove what they hold.
    pub fn with_worker(
        mut self,
        change: impl Fn(worker::Builder) -> worker::Builder + Send + Sync + 'static,
    ) -> Self {
        self.program.parts.worker.push(Arc::new(change));
        self
    }

    /// Keeps the cluster's state in a store of your own. `open` gets the data directory.
    ///
    /// The flags that choose or replicate a built-in store are then refused. Snapshots, backups and
    /// the removal of the store's data are up to you.
    pub fn with_store<S: Store>(
        mut self,
        open: impl AsyncFn(Env, PathBuf) -> Result<S, AnyError> + 'static,
    ) -> Self {
        let open = boxed(open, |store| Arc::new(store) as Arc<dyn Store>);
        let is_repeated = self.program.parts.store.replace(open).is_some();
        self.note_call("with_store", is_repeated)
    }

    /// Runs pods on a runtime of your own. `open` gets the data directory.
    ///
    /// The flags that choose a built-in runtime are then refused. `down` opens the runtime too, and
    /// removes every pod that it lists, so it must list only those of this data directory.
    pub fn with_runtime<R: ContainerRuntime>(
        mut self,
        open: impl AsyncFn(Env, PathBuf) -> Result<R, AnyError> + 'static,
    ) -> Self {
        let open = boxed(open, |own| Arc::new(own) as Arc<dyn ContainerRuntime>);
        let is_repeated = self.program.parts.runtime.replace(open).is_some();
        self.note_call("with_runtime", is_repeated)
    }

    /// Attaches pods with a plugin of your own, as [`worker::Builder::with_network`] does. `open`
    /// gets the data directory.
    ///
    /// `down` opens the plugin too, and calls its [`teardown`](NetworkPlugin::teardown).
    pub fn with_network<P: NetworkPlugin>(
        mut self,
        open: impl AsyncFn(Env, PathBuf) -> Result<P, AnyError> + 'static,
    ) -> Self {
        let open = boxed(open, |plugin| Arc::new(plugin) as Arc<dyn NetworkPlugin>);
        let is_repeated = self.program.parts.network.replace(open).is_some();
        self.note_call("with_network", is_repeated)
    }

    /// Calls `setup` with the command's name, such as `up` or `cluster`, before any thread is
    /// started. Calls add up.
    ///
    /// It is not called in a helper process: a shim, the CNI plugin, or the part of `down` that
    /// runs in the namespaces of a node without root.
    pub fn with_setup(mut self, setup: impl FnOnce(&str) + 'static) -> Self {
        self.program.setups.push(Box::new(setup));
        self
    }

    /// Runs a task beside the command, on every machine, and drops it when the command ends. Work
    /// that only one server may do belongs in a control loop. Calls add up.
    pub fn with_task<F>(mut self, task: impl FnOnce(Env) -> F + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.program.tasks.push(Box::new(|env| task(env).boxed()));
        self
    }

    /// Sets the commit that `version` prints.
    pub fn with_commit(mut self, commit: impl Into<String>) -> Self {
        let is_repeated = self.program.commit.replace(commit.into()).is_some();
        self.note_call("with_commit", is_repeated)
    }

    /// Runs the command that the program's arguments name, and returns its exit code.
    ///
    /// It takes over the process: it reads the environment, installs signal handlers, a logger and
    /// a crypto provider, and may execute the program again or exit.
    pub fn run(self) -> ExitCode {
        if let Some(method) = self.repeated {
            let why = format!("this program calls `Cli::{method}` twice: call it once");
            return dispatch::fail(&why.into());
        }
        dispatch::main(self.program)
    }

    fn note_call(mut self, method: &'static str, is_repeated: bool) -> Self {
        self.repeated = self.repeated.or(is_repeated.then_some(method));
        self
    }
}

fn boxed<P: 'static, T: ?Sized + 'static>(
    open: impl AsyncFn(Env, PathBuf) -> Result<P, AnyError> + 'static,
    share: fn(P) -> Arc<T>,
) -> Open<T> {
    let open = Rc::new(open);
    Box::new(move |env, data_dir| {
        let open = open.clone();
        async move { open(env, data_dir).await.map(share).map_err(Failure::from) }.boxed_local()
    })
}
