//! The terms on which a fleet has started a run: its fence, place, gang and lease.

use luthier_orchestrator::fleet::{GangMember, Run};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};
use tokio::process::Command;

const FENCE_VARIABLE: &str = "LUTHIER_FENCE";
const PLACE_VARIABLE: &str = "LUTHIER_PLACE";
const RANK_VARIABLE: &str = "LUTHIER_RANK";
const PEERS_VARIABLE: &str = "LUTHIER_PEERS";

/// They are stored beside the run's configuration, so that an update does not compare them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Terms {
    variables: BTreeMap<String, String>,
    /// The file of the run's lease.
    pub(crate) lease: Option<PathBuf>,
}

impl Terms {
    /// Returns the terms of `run`, whose kept place has the directory `place`.
    pub(crate) fn of(run: &Run, place: Option<&Path>) -> io::Result<Self> {
        let mut terms = Self::default();
        terms.set(FENCE_VARIABLE, run.fence());

        if let Some(place) = place {
            let not_text = || io::Error::other(format!("{} is not UTF-8", place.display()));
            terms.set(PLACE_VARIABLE, place.to_str().ok_or_else(not_text)?);
        }
        if let Some(rank) = run.rank() {
            let hosts = Vec::from_iter(run.peers().iter().map(host_of));
            terms.set(RANK_VARIABLE, rank);
            terms.set(PEERS_VARIABLE, hosts.join(","));
        }
        if let Some(lease) = run.lease() {
            let no_file = || io::Error::other("a process cannot read a simulated machine's lease");
            terms.lease = Some(lease.path().ok_or_else(no_file)?.to_owned());
        }
        Ok(terms)
    }

    /// Gives `command` the run's variables.
    pub(crate) fn apply(&self, command: &mut Command) {
        // An agent that is itself a run of another fleet must not pass on its own.
        for name in [
            FENCE_VARIABLE,
            PLACE_VARIABLE,
            RANK_VARIABLE,
            PEERS_VARIABLE,
        ] {
            command.env_remove(name);
        }
        command.envs(&self.variables);
    }

    fn set(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.to_owned(), value.to_string());
    }
}

fn host_of(member: &GangMember) -> String {
    let address = member.address;
    address.map_or_else(|| member.agent.clone(), |it| it.to_string())
}
