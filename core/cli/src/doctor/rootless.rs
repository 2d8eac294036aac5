//! The checks of what containers need without root.

use super::{Findings, Problem, Skipped, start::Start};
use luthier_rootless::{Error, Gateway, IdMap, delegated_cgroup};

pub(super) fn user_namespaces(start: &Start<'_>) -> Findings {
    Ok(problems(probe(start)?.as_ref().err()))
}

pub(super) fn subordinate_ids(start: &Start<'_>) -> Findings {
    Ok(problems(ids(start)?.lack()))
}

pub(super) fn delegation(start: &Start<'_>) -> Findings {
    ids(start)?;
    Ok(problems(delegated_cgroup().as_ref().err()))
}

pub(super) fn gateway(start: &Start<'_>) -> Findings {
    ids(start)?;
    start.needs_pod_network()?;
    Ok(problems(Gateway::check().as_ref().err()))
}

fn probe<'a>(start: &'a Start<'_>) -> Result<&'a Result<IdMap, Error>, Skipped> {
    start.needs_containers()?;
    let probed = start.namespaces.as_ref();
    probed.ok_or(Skipped("it is for containers without root"))
}

fn ids<'a>(start: &'a Start<'_>) -> Result<&'a IdMap, Skipped> {
    let ids = probe(start)?.as_ref();
    ids.map_err(|_| Skipped("it needs user namespaces"))
}

fn problems(lack: Option<&Error>) -> Vec<Problem> {
    let problem = |lack: &Error| {
        let remedy = lack.remedy().unwrap_or("use sudo").to_owned();
        Problem::new(lack.cause(), remedy)
    };
    lack.map(problem).into_iter().collect()
}
