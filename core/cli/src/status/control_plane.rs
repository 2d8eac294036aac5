//! The sections on the servers and their health checks.

use super::screen::Section;
use crate::{
    Outcome,
    health::{Health, ask},
    servers::Servers,
};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use luthier_assembly::admin::Member;
use luthier_env::Env;
use luthier_kube::rules::diagnosis::Blame;

pub(super) fn health(health: &Health) -> Section {
    let failed = Vec::from_iter(health.failed(Blame::Server));
    let summary = match failed.len() {
        0 => "all checks of this server pass".to_owned(),
        1 => "1 check of this server fails".to_owned(),
        count => format!("{count} checks of this server fail"),
    };
    let details = failed
        .iter()
        .map(|check| format!("{}: {}", check.name, check.cause));
    Section {
        summary,
        details: details.collect(),
    }
}

pub(super) async fn servers(env: &Env, client: &Client) -> Outcome<Section> {
    Ok(match Servers::read(env, client).await? {
        Servers::Members(members) => describe_members(&members),
        Servers::Single(name) => Section::new(format!("1: {name}")),
        Servers::WithoutRaft(names) if names.is_empty() => {
            Section::new("none advertises an address")
        }
        Servers::WithoutRaft(names) => Section::new(format!(
            "{}, without the built-in Raft store: {}",
            names.len(),
            names.join(", ")
        )),
    })
}

/// Returns `None` for a cluster without a virtual IP.
pub(super) async fn virtual_ip(env: &Env, client: &Client) -> Option<Section> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-public");
    let settings = ask(env, maps.get("luthier-settings")).await.ok()?.data?;
    let address = settings.get("virtual-ip")?;

    Some(Section::new(match holder(env, client).await {
        Ok(Some(name)) => format!("{address}, held by {name}"),
        Ok(None) => format!("{address}, held by no server"),
        Err(why) => format!("{address}, holder unknown: {why}"),
    }))
}

async fn holder(env: &Env, client: &Client) -> Outcome<Option<String>> {
    let request = http::Request::get("/reports/virtual-ip").body(Vec::new())?;
    let report: k8s_openapi::serde_json::Value = ask(env, client.request(request)).await?;
    Ok(report["holder"].as_str().map(str::to_owned))
}

fn describe_members(members: &[Member]) -> Section {
    let name = |member: &Member| match member.name.as_str() {
        "" => member.id.to_string(),
        name => name.to_owned(),
    };
    let is_lost = |member: &&Member| member.is_active == Some(false);
    let reachable = members.len() - members.iter().filter(is_lost).count();

    let mut details = Vec::new();
    for member in members {
        let name = name(member);
        let Member { id, address, .. } = member;
        match (is_lost(&member), member.votes) {
            (false, true) => {}
            (false, false) => details.push(format!("{name} is a learner, and has no vote")),
            (true, true) => details.push(format!("{name} is unreachable at {address}")),
            // A later attempt to join may have made a healthy server of the same name.
            (true, false) => details.extend([
                format!("a learner named {name} is unreachable at {address}"),
                format!("if a failed join has left it, run `luthier member remove {id}`"),
            ]),
        }
    }

    let leader = members.iter().find(|member| member.leads);
    let leader = leader.map_or("none".to_owned(), name);
    Section {
        summary: format!(
            "{reachable} of {} reachable; the leader is {leader}",
            members.len()
        ),
        details,
    }
}
