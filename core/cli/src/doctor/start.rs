//! The start that a machine is checked for: what its flags and its data directory imply.

use super::Skipped;
use crate::{
    agent,
    args::{NetworkKind, Node, RuntimeKind, Server, doctor::Doctor},
    own_parts::OwnParts,
    rootless,
};
use luthier_assembly::{DataDir, admin::recorded_settings, worker::BuiltInRuntime};
use luthier_env::{Env, Rights};
use luthier_rootless::{IdMap, Namespaces, is_machine_root};
use std::{collections::BTreeMap, fs, io, path::Path};

pub(super) struct Start<'a> {
    pub(super) env: Env,
    pub(super) rights: Rights,
    pub(super) args: &'a Doctor,
    pub(super) parts: &'a OwnParts,
    pub(super) server: &'a Server,
    pub(super) node: &'a Node,
    pub(super) data_dir: &'a Path,
    pub(super) is_agent: bool,
    pub(super) is_running: bool,
    /// The IDs that the node's namespaces would have, if it is to run containers without root.
    pub(super) namespaces: Option<Result<IdMap, luthier_rootless::Error>>,
    /// The cluster's settings. Reading them verifies the store of a stopped server, which takes time
    /// and locks it, so all checks share one result.
    pub(super) recorded: Result<BTreeMap<String, String>, luthier_assembly::Error>,
}

impl<'a> Start<'a> {
    pub(super) async fn new(args: &'a Doctor, parts: &'a OwnParts) -> Self {
        let env = Env::real();
        let server = &args.up.server;
        let data_dir = server.data.data_dir.as_path();
        let is_agent = args.agent || is_agent(server);
        let is_running = DataDir::is_locked(data_dir);
        let is_rootless = !is_machine_root()
            && server.node.rootless != Some(false)
            && !is_agent
            && rootless::obstacle(server).is_none();

        let recorded = if is_running && !is_agent {
            Ok(BTreeMap::new())
        } else {
            recorded_settings(&env, data_dir).await
        };
        Self {
            env,
            rights: Rights::probe(),
            args,
            parts,
            server,
            node: &server.node,
            data_dir,
            is_agent,
            is_running,
            namespaces: is_rootless.then(Namespaces::probe),
            recorded,
        }
    }

    pub(super) fn describe(&self) -> String {
        let role = if self.is_agent { "agent" } else { "server" };
        let state = if self.is_running {
            "running"
        } else {
            "not running"
        };
        format!(
            "Checking for the {role} in {}, which is {state}.",
            self.data_dir.display()
        )
    }

    pub(super) fn is_root(&self) -> bool {
        is_machine_root()
    }

    /// Returns the container runtimes that the node opens, without that for host programs only.
    pub(super) fn runtimes(&self) -> Vec<BuiltInRuntime> {
        use luthier_assembly::worker::RuntimeKind::{Oci, Process};
        let own = match self.node.runtime {
            Some(RuntimeKind::Process) => Process,
            Some(RuntimeKind::Oci) | None => Oci,
        };
        let mut all = vec![self.node.runtimes.daemon().unwrap_or(own.into())];
        let handlers = self.node.runtimes.runtime_handler.iter();
        all.extend(handlers.map(|(_, runtime)| runtime.clone()));
        all.retain(|runtime| *runtime != Process.into());
        all
    }

    pub(super) fn needs_node(&self) -> Result<(), Skipped> {
        skip_if(
            self.server.disable_agent,
            "--disable-agent runs no pods here",
        )
    }

    pub(super) fn needs_containers(&self) -> Result<(), Skipped> {
        self.needs_node()?;
        skip_if(
            self.runtimes().is_empty(),
            "--runtime process runs no containers",
        )
    }

    pub(super) fn needs_pod_network(&self) -> Result<(), Skipped> {
        self.needs_containers()?;
        let shares_host = self.node.network.network == Some(NetworkKind::None);
        skip_if(shares_host, "--network none creates no pod network")
    }

    pub(super) fn needs_root(&self) -> Result<(), Skipped> {
        skip_if(!self.is_root(), "it needs root")
    }

    /// Skips a check that a running process would fail by using what it needs.
    pub(super) fn needs_no_process(&self) -> Result<(), Skipped> {
        skip_if(self.is_running, "the running process has passed it")?;
        let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
        let is_foreign = fs::read_dir(self.data_dir).is_err_and(is_denied);
        skip_if(is_foreign, "the data directory belongs to another user")
    }
}

pub(super) fn skip_if(condition: bool, reason: &'static str) -> Result<(), Skipped> {
    if condition {
        return Err(Skipped(reason));
    }
    Ok(())
}

/// Returns whether the data directory, or else the token, is that of an agent.
fn is_agent(args: &Server) -> bool {
    let dir = &args.data.data_dir;
    if DataDir::has_own(dir, crate::kubeconfig::FILE_NAME) || DataDir::has_own(dir, "store") {
        return false;
    }
    if DataDir::has_node_keys(dir) {
        return true;
    }

    let token = agent::token(&args.clustering.token).ok().flatten();
    args.clustering.server.is_some() && token.is_some_and(|token| token.master_key().is_none())
}
