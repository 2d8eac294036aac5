//! A CRI runtime on the node's network. The daemon attaches pods through CNI, so the worker
//! installs a plugin that forwards to it.

mod plugin;

use super::{Context, Network, NetworkKind, PodNetwork, invalid};
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{explain, write_atomically},
    worker::KUBELET_DIR,
};
use luthier_core::Runner;
use luthier_env::{Env, error_chain};
use luthier_net::Wrapped;
use luthier_net_cni::Relay;
use luthier_runtime::{ContainerRuntime, NetworkOwner, Shim};
use luthier_runtime_cri::{CriOptions, CriRuntime};
use plugin::{Plugin, remove_file};
use serde_json::{Value, json};
use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::net::UnixListener;

/// The file in the data directory that names the daemon and the plugin's directories.
const RECORD_FILE: &str = "cri.json";
const STATE_DIRECTORY: &str = "cri";
/// The time that the daemon gets to load the configuration before the node first reports.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);
const RELOAD_POLL_PERIOD: Duration = Duration::from_millis(10);

/// Opens the socket on which the plugin reaches the network, if the node will need it.
pub(super) fn listen(cx: &Context) -> Result<Option<UnixListener>, Error> {
    let is_unused = cx.settings.parts.plugin.is_none()
        && matches!(
            cx.settings.network,
            Some(NetworkKind::Cni | NetworkKind::Host)
        );
    if is_unused || !cx.settings.uses_cri() {
        return Ok(None);
    }
    let path = socket(&cx.data)?;
    let bound = remove_file(&path).and_then(|()| UnixListener::bind(&path));
    bound.map(Some).map_err(|e| explain(&path, &e))
}

/// Shares the network with the daemon, through the socket that [`listen`] returned.
pub(super) fn relay(
    env: &Env,
    mut pods: PodNetwork,
    listener: Option<UnixListener>,
    runner: &mut Runner,
) -> PodNetwork {
    if let Some(listener) = listener {
        let relay = Relay::new(env, pods.plugin);
        pods.plugin = Arc::new(Wrapped(relay.clone()));
        runner.service("cni-relay", |_, stop| relay.run(listener, stop));
    }
    pods
}

impl Network {
    /// Connects to a CRI daemon, and makes it attach pods to this network.
    pub(in crate::worker) async fn connect_cri(
        &self,
        cx: &Context,
        endpoint: &str,
    ) -> Result<CriRuntime, Error> {
        let Context { env, data, .. } = cx;
        if self.has_cri.swap(true, Relaxed) {
            return Err(invalid(format!(
                "{endpoint}: a node can use only one CRI daemon; add a handler to that daemon"
            )));
        }
        let owner = match cx.settings.network {
            _ if self.pods.is_none() => NetworkOwner::Host,
            Some(NetworkKind::Cni) => NetworkOwner::Runtime,
            _ => NetworkOwner::Agent,
        };
        let options = CriOptions::new(endpoint, data.id())
            .with_network(owner)
            .with_state_dir(data.join(STATE_DIRECTORY))
            .with_relabel_dir(data.join(KUBELET_DIR).join("pods"));
        let runtime = CriRuntime::connect(env.clone(), options)
            .await
            .map_err(|e| {
                let message = format!("cannot start the container runtime: {}", error_chain(&e));
                Error::message(ErrorKind::Runtime, message)
            })?;
        let (conf_dir, bin_dirs) = (&cx.settings.cni_conf_dir, &cx.settings.cni_bin_dirs);
        let plugin = Plugin {
            conf_dir: conf_dir.clone().unwrap_or_else(|| runtime.cni_conf_dir()),
            bin_dirs: if bin_dirs.is_empty() {
                runtime.cni_bin_dirs()
            } else {
                bin_dirs.clone()
            },
            socket: socket(data)?,
        };
        // On the host's network the plugin stays, since earlier sandboxes cannot stop without one.
        if let Some((_, earlier)) = recorded(data)?
            && (earlier != plugin || owner == NetworkOwner::Runtime)
        {
            earlier.remove().map_err(|e| plugin_error("remove", &e))?;
        }
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        let bin_dirs = Vec::from_iter(plugin.bin_dirs.iter().map(text));
        let record =
            json!({"endpoint": endpoint, "confDir": text(&plugin.conf_dir), "binDirs": bin_dirs});
        write_atomically(&data.join(RECORD_FILE), &record.to_string())?;
        if owner == NetworkOwner::Agent {
            install(cx, &plugin, &runtime).await?;
        }
        Ok(runtime)
    }
}

async fn install(cx: &Context, plugin: &Plugin, runtime: &CriRuntime) -> Result<(), Error> {
    let program = match cx.settings.shim.clone().unwrap_or_default() {
        Shim::Path(path) => Ok(path),
        shim => {
            shim.check().map_err(|e| invalid(e.kind.to_string()))?;
            std::env::current_exe()
        }
    };
    let installed = program.and_then(|program| plugin.install(&program));
    if let Some(overridden) = installed.map_err(|e| plugin_error("install", &e))? {
        cx.settings.note(format!(
            "the node's network takes precedence over {}; to use that instead, pass {}",
            overridden.display(),
            NetworkKind::Cni.option()
        ));
    }
    let deadline = cx.env.now() + RELOAD_TIMEOUT;
    while cx.env.now() < deadline
        && runtime
            .status()
            .await
            .is_ok_and(|s| s.network_not_ready.is_some())
    {
        cx.env.sleep(RELOAD_POLL_PERIOD).await;
    }
    Ok(())
}

/// Removes the node's sandboxes from the daemon that it last used, and then the plugin.
pub(in crate::worker) async fn purge_cri(env: &Env, data: &DataDir) -> Result<(), Error> {
    let (record, socket) = (data.join(RECORD_FILE), socket(data)?);
    remove_file(&socket).map_err(|e| explain(&socket, &e))?;
    if data.is_foreign(RECORD_FILE) {
        return Ok(());
    }
    let Some((endpoint, plugin)) = recorded(data)? else {
        return Ok(());
    };
    CriRuntime::purge(env, &CriOptions::new(endpoint, data.id()))
        .await
        .map_err(|e| {
            let (cause, record) = (error_chain(&e), record.display());
            let remedy = format!("if the daemon is gone for good, delete {record}");
            Error::message(
                ErrorKind::Runtime,
                format!("cannot remove all containers: {cause}; {remedy}"),
            )
        })?;
    plugin.remove().map_err(|e| plugin_error("remove", &e))?;
    remove_file(&record).map_err(|e| explain(&record, &e))
}

/// Returns the endpoint and the plugin of the last start.
fn recorded(data: &DataDir) -> Result<Option<(String, Plugin)>, Error> {
    let (path, socket) = (data.join(RECORD_FILE), socket(data)?);
    let read = || -> io::Result<_> {
        let record: Value = serde_json::from_slice(&fs::read(&path)?)?;
        let fields = json!([record["endpoint"], record["confDir"], record["binDirs"]]);
        let (endpoint, conf_dir, bin_dirs) = serde_json::from_value(fields)?;
        Ok((
            endpoint,
            Plugin {
                conf_dir,
                bin_dirs,
                socket,
            },
        ))
    };
    match read() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(|e| explain(&path, &e)),
    }
}

/// Returns a path beside the run directory, whose entries belong to the built-in runtime.
fn socket(data: &DataDir) -> Result<PathBuf, Error> {
    Ok(data.run_dir()?.with_extension("cni"))
}

fn plugin_error(verb: &str, error: &io::Error) -> Error {
    let message = format!("cannot {verb} the CNI plugin for the container runtime: {error}");
    Error::message(ErrorKind::Network, message)
}
