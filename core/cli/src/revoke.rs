//! `luthier node revoke`: locks an agent out of the cluster.

use crate::{
    Outcome,
    args::Kubeconfig,
    output::{outln, remark},
};
use clap::Subcommand;
use luthier_assembly::admin::{self, JoinTokens};
use luthier_env::Env;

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
    let client = api.client(&env)?;
    let revoked = admin::revoke_node(&env, client.clone(), &name).await?;

    if revoked.was_registered {
        outln!("{name} revoked, and its Node and pods deleted")?;
    } else {
        outln!("{name} revoked. The cluster had no Node of that name: check the spelling")?;
    }
    warn_of_valid_tokens(&env, &JoinTokens::new(env.clone(), client)).await;
    Ok(())
}

async fn warn_of_valid_tokens(env: &Env, tokens: &JoinTokens) {
    const WARNING: &str = "warning: the machine can join again, under any name, if it has a token that is still valid";

    let now = luthier_kube::time(env.wall()).0;
    match tokens.list().await {
        Ok(mut valid) => {
            valid.retain(|token| token.expires.is_none_or(|end| end > now));
            let ids = Vec::from_iter(valid.into_iter().map(|token| token.id)).join(" ");
            if !ids.is_empty() {
                remark(&format!(
                    "{WARNING}. To prevent that, run `luthier token delete {ids}`"
                ));
            }
        }
        // The revocation itself has succeeded.
        Err(error) => remark(&format!("{WARNING}. Cannot list the tokens: {error}")),
    }
}
