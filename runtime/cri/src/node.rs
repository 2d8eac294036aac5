//! The state that the runtime's operations and tasks share.

use crate::{
    CriOptions,
    api::{
        Map,
        record::{OWNER_LABEL, POD_UID_LABEL},
    },
    cache::Cache,
    client::{Client, cause},
    daemon::{Daemon, Handler, security_modules},
    images::Images,
    pacing::Pacer,
    sync::blocking,
};
use luthier_env::{Cancel, Env, MonotonicTime};
use luthier_runtime::{
    ContainerId, Error, ErrorKind, KeyedLocks, Result,
    cgroup::{CgroupDriver, PodCgroups},
};
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

const CONNECT_RETRY_PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) env: Env,
    pub(crate) options: CriOptions,
    pub(crate) client: Client,
    pub(crate) daemon: Daemon,
    pub(crate) handlers: BTreeMap<String, Handler>,
    pub(crate) driver: CgroupDriver,
    /// The pods' cgroups, or the reason why they cannot be created.
    pub(crate) cgroups: std::result::Result<PodCgroups, String>,
    pub(crate) images: Images,
    pub(crate) cache: Cache,
    pub(crate) pacer: Pacer,
    /// Orders the changes to a pod.
    pub(crate) operations: KeyedLocks,
    /// Orders the reads of a pod, so that an older result never replaces a newer one.
    pub(crate) refreshes: KeyedLocks,
    /// The earliest deadline of each container that is being stopped.
    pub(crate) stopping: Mutex<BTreeMap<ContainerId, MonotonicTime>>,
    pub(crate) closed: Cancel,
}

impl Node {
    pub(crate) async fn connect(env: Env, options: CriOptions) -> Result<Arc<Self>> {
        let client = Client::new(env.clone(), options.socket()?);
        let deadline = env.now() + options.connect_timeout;
        let daemon = loop {
            let error = match Daemon::inspect(&client).await {
                Ok(daemon) => break daemon,
                Err(error) => error,
            };
            if error.kind != ErrorKind::Unavailable || env.now() >= deadline {
                return Err(connect_error(error, &options.endpoint));
            }
            env.sleep(CONNECT_RETRY_PERIOD).await;
        };
        let driver = options
            .cgroup_driver
            .unwrap_or_else(|| daemon.cgroup_driver());
        let root = format!("luthier-{}-cri", options.owner);
        let cgroups = blocking(&env, move || PodCgroups::open(driver, &root)).await;
        let limits = cgroups.iter().flat_map(PodCgroups::features);
        let machine = limits.chain(security_modules()).collect();
        Ok(Arc::new(Self {
            handlers: daemon.handlers(options.network, &machine),
            images: Images::open(&env, &client, &daemon, &options)?,
            cgroups: cgroups.map_err(|e| format!("pod cgroups cannot be created: {e}")),
            cache: Cache::default(),
            pacer: Pacer::new(env.os().map_or(1, |os| os.cores())),
            operations: KeyedLocks::default(),
            refreshes: KeyedLocks::default(),
            stopping: Mutex::default(),
            closed: Cancel::new(),
            env,
            options,
            client,
            daemon,
            driver,
        }))
    }

    /// Returns a handler, with the name by which the daemon knows it.
    pub(crate) fn handler<'a>(&self, name: &'a str) -> Option<(&'a str, &Handler)> {
        match self.handlers.get(name) {
            Some(handler) => Some((name, handler)),
            None if name == self.daemon.version.name => Some(("", &self.handlers[""])),
            // A daemon that lists no handlers rejects an unknown one itself.
            None if self.handlers.len() == 1 => Some((name, &self.handlers[""])),
            None => None,
        }
    }

    /// Returns whether a handler's containers run on the node's kernel.
    pub(crate) fn shares_kernel(&self, handler: &str) -> bool {
        self.handlers
            .get(handler)
            .is_some_and(|handler| handler.shares_kernel)
    }

    pub(crate) fn has_cgroup_v2(&self) -> bool {
        self.cgroups.as_ref().is_ok_and(PodCgroups::is_unified)
    }

    /// Returns the labels that select this owner's objects, of one pod or of all.
    pub(crate) fn selector(&self, pod_uid: Option<&str>) -> Map {
        let pod = pod_uid.map(|uid| (POD_UID_LABEL.to_owned(), uid.to_owned()));
        let owner = (OWNER_LABEL.to_owned(), self.options.owner.clone());
        pod.into_iter().chain([owner]).collect()
    }

    /// Runs `work` until it ends or the runtime is dropped.
    pub(crate) fn spawn(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        let task = self.env.spawn(name, async move {
            luthier_env::select! {
                () = closed.cancelled() => {}
                () = work => {}
            }
        });
        task.detach();
    }

    /// Runs a blocking operation on a cgroup.
    pub(crate) async fn on_cgroup(
        &self,
        op: &'static str,
        group: &str,
        work: impl FnOnce(&PodCgroups, &str) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let subject = format!("the cgroup {group:?}");
        let unsupported = |why| Error::new(ErrorKind::Unsupported(why), op, &subject);
        let (cgroups, group) = (self.cgroups.clone().map_err(unsupported)?, group.to_owned());
        let result = blocking(&self.env, move || work(&cgroups, &group)).await;
        result.map_err(|e| Error::failed(op, subject, e))
    }
}

fn connect_error(mut error: Error, endpoint: &str) -> Error {
    if matches!(error.kind, ErrorKind::Unsupported(_)) {
        error.kind = ErrorKind::Unsupported(format!(
            "the daemon does not serve CRI v1 ({}); containerd needs release 1.6 or later, and \
             \"cri\" must not be among its disabled_plugins",
            cause(&error)
        ));
        error.source = None;
    }
    (error.op, error.subject) = ("connect to", endpoint.to_owned());
    error
}
