//! The cluster that a command is about to change. With several on a machine, a user must see which.

use crate::{
    args::{Member, Token},
    catalog,
    certificate::Certificate,
    cli::Command,
    image,
    kubeconfig::Kubeconfig,
    revoke,
    secrets_encrypt::SecretsEncrypt,
};
use std::path::{self, Path};

/// Describes the cluster that `command` changes. Returns `None` for a command that changes none,
/// names it in its own output, or will fail to find it.
pub(crate) fn describe(command: &Command) -> Option<String> {
    match command {
        Command::Image(image::Command::List { .. }) => None,
        // These create the directory.
        Command::Image(image::Command::Pull { data, .. } | image::Command::Import { data, .. }) => {
            in_dir(&data.data_dir)
        }
        Command::Image(image) => in_existing_dir(image.data_dir()),
        Command::Down(down) => in_existing_dir(&down.data.data_dir),
        Command::Member(Member::Add { data, .. } | Member::Recover { data, .. })
        | Command::Certificate(Certificate::Rotate { data })
        | Command::SecretsEncrypt(SecretsEncrypt::RotateKeys { data }) => {
            in_existing_dir(&data.data_dir)
        }
        Command::Token(Token::Create { api, .. } | Token::Delete { api, .. })
        | Command::Member(Member::Remove { api, .. } | Member::Promote { api, .. })
        | Command::Node(revoke::Command::Revoke { api, .. }) => behind(api),
        Command::Member(Member::Update(update)) => behind(&update.api),
        Command::Kubectl(kubectl) => behind(&kubectl.changed_cluster()?),
        Command::Controllers(controllers) => behind(&controllers.api),
        // Its configuration may name another kubeconfig.
        Command::Scheduler(scheduler) if scheduler.config.is_none() => behind(&scheduler.api),
        _ => None,
    }
}

fn in_existing_dir(dir: &Path) -> Option<String> {
    in_dir(dir).filter(|_| dir.exists())
}

fn in_dir(dir: &Path) -> Option<String> {
    let dir = path::absolute(dir).ok()?;
    Some(match catalog::Cluster::of_data_dir(&dir) {
        Some(cluster) => format!("the cluster {}", cluster.name),
        None => format!("the cluster in {}", dir.display()),
    })
}

fn behind(api: &Kubeconfig) -> Option<String> {
    let paths = api.paths();
    api.require_files().ok()?;
    // A pipe can be read only once.
    if let Some(pipe) = paths.iter().find(|path| !path.is_file()) {
        return Some(format!("the cluster of {}", pipe.display()));
    }

    let file = api.read().ok()?;
    let context = file.current_context.clone()?;
    match api.local_data_dir() {
        Some(dir) if context == crate::kubeconfig::CONTEXT => in_dir(&dir),
        _ => {
            let url = kube::Config::try_from(file).ok()?.cluster_url;
            Some(format!("the cluster of the context {context}, at {url}"))
        }
    }
}
