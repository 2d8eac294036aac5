//! The connection of a component that runs alone: all servers, and credentials that are renewed.

use crate::{Context, Outcome, kubeconfig::Kubeconfig};
use clap::Args;
use kube::{Client, Config};
use luthier_assembly::{ClusterGuard, Failover};
use luthier_env::{Env, Impact};
use std::{path::PathBuf, time::Duration};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct Connection {
    /// URLs of API servers, in place of the kubeconfig's. The cluster's other servers are learned
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    server: Vec<String>,
    /// File that keeps the learned servers for the next start [default: the kubeconfig's path with
    /// .servers appended]
    #[arg(long, value_name = "FILE")]
    servers_file: Option<PathBuf>,
}

impl Connection {
    pub(crate) fn client(&self, env: &Env, api: &Kubeconfig) -> Outcome<Client> {
        if self.server.is_empty() {
            api.require_own_server()?;
        }
        let config = load(api)?;
        let beside = || Some(api.paths().first()?.with_added_extension("servers"));
        let file = self.servers_file.clone().or_else(beside);
        let guard = ClusterGuard::new();
        let connection = Failover::guarded(env, config.clone(), &self.server, file, guard)
            .context("cannot configure the API client")?;
        // A pipe can be read only once.
        if api.paths().iter().all(|path| path.is_file()) {
            let follow = follow(env.clone(), api.clone(), config, connection.clone());
            env.spawn("kubeconfig", follow).detach();
        }
        Ok(connection.client())
    }
}

fn load(api: &Kubeconfig) -> Outcome<Config> {
    let config = Config::try_from(api.read()?);
    Ok(config.map_err(|e| api.error_with_paths(&luthier_env::error_chain(&e)))?)
}

/// Returns the client certificate, which is in the kubeconfig or in a file that it names.
fn certificate(config: &Config) -> Option<String> {
    let user = &config.auth_info;
    let in_file = || std::fs::read_to_string(user.client_certificate.as_ref()?).ok();
    user.client_certificate_data.clone().or_else(in_file)
}

/// Switches to the kubeconfig's client certificate whenever that changes.
async fn follow(env: Env, api: Kubeconfig, first: Config, connection: Failover) {
    let check = env.check("kubeconfig", "reloading the kubeconfig", Impact::Advisory);
    let mut used = certificate(&first);
    while used.is_some() {
        env.sleep(RELOAD_INTERVAL).await;
        let reloaded = load(&api).and_then(|config| {
            // `kubectl config use-context` must not give this process another cluster's user.
            let is_same_cluster = config.root_cert == first.root_cert;
            let found = certificate(&config);
            if is_same_cluster && found.is_some() && found != used {
                connection.set_credentials(config)?;
                used = found;
            }
            Ok(())
        });
        match reloaded {
            Ok(()) => check.passed(),
            Err(why) => check.failed(why),
        }
    }
}
