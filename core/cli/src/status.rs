//! `luthier status`: a cluster on one screen.
//!
//! Each section is read by itself, so that one which is forbidden or slow does not hide the others.

mod control_plane;
mod files;
mod mesh;
mod mounts;
mod objects;
mod screen;
#[cfg(test)]
mod tests;
mod unserved;

use crate::{
    Outcome,
    health::{Health, ask},
    holds::{self, Held},
    kubeconfig::Kubeconfig,
    output::print,
};
use kube::Client;
use luthier_env::Env;
use luthier_kube::rules::diagnosis::Blame;
use screen::Section;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    api: Kubeconfig,
    /// List every problem, with its whole message
    #[arg(short, long)]
    verbose: bool,
}

/// Prints the status. Fails only if the API server does not respond, not for what it reports.
pub(crate) async fn run(args: &Args) -> Outcome {
    let env = Env::real();
    let config = args.api.config()?;
    let url = config.cluster_url.to_string();
    let url = url.trim_end_matches('/');
    let client = args.api.client_with(&env, config)?;
    let data_dir = args.api.local_data_dir();

    let version = ask(&env, client.apiserver_version()).await;
    let mut sections = Vec::new();
    if let Ok(version) = &version {
        let summary = format!("{url}, Kubernetes {}", version.git_version);
        sections.push(("Cluster", Ok(Section::new(summary))));
        let (general, (claims, held), unserved, shared, mesh) = futures::future::join5(
            api_sections(&env, &client),
            futures::future::join(objects::claims(&env, &client), held(&env, &client)),
            unserved::sections(&env, &client),
            control_plane::virtual_ip(&env, &client),
            mesh::section(&env, &client),
        )
        .await;
        sections.extend(general);
        sections.extend(claims.transpose().map(|found| ("Claims", found)));
        sections.extend(held.transpose().map(|found| ("Held", found)));
        sections.extend(unserved);
        sections.extend(shared.map(|shared| ("Virtual IP", Ok(shared))));
        sections.extend(mesh.map(|mesh| ("Mesh", mesh)));
    }
    let (dir, now) = (data_dir.as_deref(), env.wall());
    sections.push(("Certificates", files::certificates(dir, now)));
    sections.push(("Snapshots", files::snapshots(dir, now)));
    if args.verbose {
        sections.extend(dir.map(|dir| ("Defaults", files::defaults(dir))));
    }

    if args.verbose {
        print(&screen::render_in_full(sections))?;
    } else {
        print(&screen::render(sections))?;
    }

    version.map(drop).map_err(|why| {
        let remedy = match dir {
            Some(dir) if !luthier_assembly::DataDir::is_locked(dir) => {
                match crate::catalog::Cluster::of_data_dir(dir) {
                    Some(named) => format!("Run `{}`", named.start_command()),
                    None => format!("No server is running in {}: start it", dir.display()),
                }
            }
            _ => "Run `luthier doctor` on the server".to_owned(),
        };
        format!("cannot query the cluster: {why}. {remedy}").into()
    })
}

/// Returns `None` unless a volume or a snapshot is held for the cluster's original.
async fn held(env: &Env, client: &Client) -> Outcome<Option<Section>> {
    let all = holds::read(env, client).await?;

    // The commands come first, because the screen may lack room for the rest.
    let mut details = Vec::from_iter(all.iter().map(Held::command));
    details.dedup();
    details.extend(all.iter().map(Held::describe));
    Ok((!all.is_empty()).then(|| Section {
        summary: "this cluster may be a copy. Once its original is gone for good, run:".to_owned(),
        details,
    }))
}

async fn api_sections(env: &Env, client: &Client) -> [(&'static str, Outcome<Section>); 5] {
    let (health, servers, nodes, mut workloads, mut pods) = futures::future::join5(
        Health::read(env, client),
        control_plane::servers(env, client),
        objects::nodes(env, client),
        objects::workloads(env, client),
        objects::pods(env, client),
    )
    .await;

    // The server knows causes that no status has, such as a missing volume or an exceeded quota.
    for (section, blame) in [(&mut workloads, Blame::Object), (&mut pods, Blame::Pod)] {
        if let (Ok(section), Ok(health)) = (section, &health) {
            let causes = health.failed(blame).map(|check| check.cause.clone());
            section.details.extend(causes);
        }
    }
    [
        ("Health", health.map(|all| control_plane::health(&all))),
        ("Servers", servers),
        ("Nodes", nodes),
        ("Workloads", workloads),
        ("Pods", pods),
    ]
}
