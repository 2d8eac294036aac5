//! The figures of a status page. They come from the server's cache, and cost the store nothing.

use crate::{
    Mirror,
    fleet::{
        error::{Error, ErrorKind, Result},
        grant::Scope,
        protocol::{HEARTBEAT_INTERVAL, MAX_SUMMARY_ITEMS, Summary, Usage},
        server::records::BY_AGENT,
        status::Entry,
        work::{Phase, Spec},
    },
};
use luthier_core::Cache;
use luthier_env::Env;

/// Counts the work of `scope`, and returns the first of it in `phase` whose names follow `after`.
pub(super) async fn of_work<W: Spec>(
    env: &Env,
    work: &Mirror<Entry<W>>,
    scope: &Scope,
    phase: Option<Phase>,
    after: &str,
) -> Result<Summary> {
    if env.timeout(HEARTBEAT_INTERVAL, work.ready()).await.is_err() {
        let why = "the server is still reading it";
        return Err(Error::new(ErrorKind::Unavailable, "list", "the work", why));
    }

    let mut counts = [0; Phase::ALL.len()];
    let mut selected = work.list();
    selected.retain(|entry| {
        if !scope.contains(entry.name()) {
            return false;
        }
        let own = entry.status.phase();
        counts[own as usize] += 1;
        phase.is_none_or(|wanted| wanted == own) && scope.strip(entry.name()) > after
    });

    let has_more = selected.len() > MAX_SUMMARY_ITEMS;
    if has_more {
        selected.select_nth_unstable_by(MAX_SUMMARY_ITEMS, |a, b| a.name().cmp(b.name()));
        selected.truncate(MAX_SUMMARY_ITEMS);
    }
    selected.sort_by(|a, b| a.name().cmp(b.name()));

    let works = Vec::from_iter(selected.iter().map(|entry| {
        let name = scope.strip(entry.name()).to_owned();
        let uid = entry.uid(entry.kv.created);
        entry
            .value()
            .clone()
            .into_work(name, uid, entry.revision().0)
    }));
    Ok(Summary {
        counts,
        next: works.last().filter(|_| has_more).map(|it| it.name.clone()),
        works,
    })
}

pub(super) fn of_agents<W: Spec>(work: &Mirror<Entry<W>>, agents: &[String]) -> Result<Vec<Usage>> {
    if agents.len() > MAX_SUMMARY_ITEMS {
        let why = format!("a request has at most {MAX_SUMMARY_ITEMS}");
        return Err(Error::new(ErrorKind::Invalid, "list", "the agents", why));
    }
    let usage_of = |agent: &String| {
        let mut usage = Usage::default();
        for entry in work.by_index(BY_AGENT, agent) {
            let requests = entry.requests().unwrap_or_default();
            usage.works += 1;
            usage.cpu = usage.cpu.saturating_add(requests.cpu);
            usage.memory = usage.memory.saturating_add(requests.memory);
        }
        usage
    };
    Ok(agents.iter().map(usage_of).collect())
}
