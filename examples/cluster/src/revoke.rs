//! `luthier node revoke`: locks an agent out of the cluster.

use crate::{Outcome, args::Kubeconfig, output::outln};
use clap::Subcommand;
use luthier::{admin, env::Env};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Revoke all certificates of an agent, and delete its Node and its pods
    Revoke {
        #[command(flatten)]
        api: Kubeconfig,
        /// Name of the node. Its Node may have been deleted already
        name: String,
    },
}

pub(crate) async fn run(command: Command) -> Outcome {
    let Command::Revoke { api, name } = command;
    let env = Env::real();
    let revoked = admin::revoke_node(&env, api.client(&env)?, &name).await?;

    if revoked.was_registered {
        outln!("{name} revoked, and its Node and pods deleted")?;
    } else {
        outln!("{name} revoked. The cluster had no Node of that name: check the spelling")?;
    }
    outln!("With a valid token the machine can join again: see `luthier token list`")?;
    Ok(())
}
