//! A database as its user describes it, and its members as the fleet runs them.

use crate::failover::Term;
use luthier::{
    fleet::{PodInfo, PodSelector, Policy, Resources, Restart, Spec},
    sched::{AffinityTerm, HostPort, Protocol},
};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};
use std::{net::IpAddr, num::NonZeroU16, time::Duration};

/// The number of copies of each database.
pub(crate) const MEMBERS: usize = 3;

/// It equals the agent timeout, so a primary that is cut off ends about when its failover begins.
const LEASE: Duration = Duration::from_secs(15);

/// A PostgreSQL cluster with three copies.
#[derive(Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Database {
    /// The TCP port of each member, on its agent's address.
    pub(crate) port: NonZeroU16,
    /// The password of the user postgres, and of replication.
    #[serde(deserialize_with = "not_empty")]
    pub(crate) password: String,
}

/// One copy of a database. Any change replaces its run, and keeps its disk.
#[derive(Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Member {
    pub(crate) database: String,
    pub(crate) index: usize,
    pub(crate) settings: Database,
    /// The address of its agent, once it has one.
    pub(crate) address: Option<IpAddr>,
    pub(crate) term: Term,
}

impl Member {
    pub(crate) fn name(database: &str, index: usize) -> String {
        format!("{database}-{index}")
    }

    pub(crate) fn role(&self) -> &'static str {
        match self.term.primary {
            None => "candidate",
            Some(primary) if primary.index == self.index => "primary",
            Some(_) => "standby",
        }
    }
}

impl Spec for Member {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        let siblings = PodSelector::label("database", self.database.as_str());
        let same_agent = AffinityTerm::new("kubernetes.io/hostname", "default", siblings);

        pod.with_requests(Resources::new(500, 256 << 20))
            .with_port(HostPort::new(Protocol::Tcp, self.settings.port.get()))
            .with_label("database", self.database.as_str())
            .with_anti_affinity(same_agent)
    }

    fn policy(&self) -> Policy {
        Policy::new()
            .with_kept_place()
            .with_lease(LEASE)
            .with_restart(Restart::Always)
            .with_restart_delay(Duration::from_secs(1), Duration::from_secs(5))
    }
}

/// PostgreSQL would take an empty password for none, and refuse every connection.
fn not_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let password = String::deserialize(deserializer)?;
    if password.is_empty() {
        return Err(de::Error::custom("the password must not be empty"));
    }
    Ok(password)
}
