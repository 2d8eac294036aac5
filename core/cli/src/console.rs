//! `luthier console`: prints a link that logs in to the web console.

use crate::{
    Outcome,
    failure::Context,
    kubeconfig::Kubeconfig,
    output::{outln, remark},
};
use luthier_assembly::ControlPlane;
use luthier_console::request_login_link;
use luthier_env::Env;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    api: Kubeconfig,
}

pub(crate) async fn run(args: Args) -> Outcome {
    outln!("{}", link(&Env::real(), &args.api).await?)?;
    remark("The link logs in once, within 10 minutes, with the kubeconfig's permissions.");
    Ok(())
}

/// Returns a link for the administrator of a control plane in this process.
pub(crate) async fn admin_link(cluster: &ControlPlane) -> Outcome<String> {
    let path = cluster.kubeconfig_path();
    let path = path.ok_or("the server has no kubeconfig")?;
    link(cluster.env(), &Kubeconfig::at(path)).await
}

async fn link(env: &Env, api: &Kubeconfig) -> Outcome<String> {
    let link = request_login_link(env.clone(), api.client(env)?).await;
    link.context("cannot create a login link")
}
