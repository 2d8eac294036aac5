//! The rights of a client's token.
//!
//! As in Nomad's ACL policies, they are capabilities within a namespace. A namespace is only a
//! prefix of names here, so agents, drivers and loops need not know of it.

use super::{
    error::{Error, ErrorKind, Result},
    work::Spec,
};
use luthier_env::WallTime;
use luthier_membership::{Role, TokenRecord};
use luthier_sched::PodInfo;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};

/// The text between a scope and the name that its tenant sees. No scope contains it.
const SEPARATOR: &str = "--";
/// It leaves half of a name to the tenant.
const MAX_SCOPE_BYTES: usize = 30;

/// The rights of a client's token: its capabilities, and the scope in which it has them.
///
/// A scope is a prefix of names. A token with the scope `blue` reaches exactly the work whose name
/// begins with `blue--`, and sees it without that prefix. In [`Client::store`](super::Client::store),
/// its key `pools/x` is likewise stored as `pools/blue--x`.
///
/// ```
/// use luthier_orchestrator::fleet::{Capability, Grant};
///
/// let tenant = Grant::read_only().with_scope("blue").with_capability(Capability::Write);
/// assert!(!tenant.allows(Capability::Stream));
/// ```
///
/// # Guarantees
/// - A token with a scope cannot list, watch, read, change or open anything outside it, and no
///   error names other work. It cannot read the agents, the servers or the metrics.
/// - Its work can only join a [service](super::Service) whose whole name is in the scope, and cannot
///   publish a port, since all agents share those.
/// - Its work has the [policy](Spec::policy) that the servers' version of the type gives it.
/// - Its work is in the [queue](super::ServerBuilder::with_queue) that has the scope's name, or else
///   in `default`. It cannot name another, or join a gang outside the scope.
/// - Agents, drivers, loops and tokens without a scope see the whole name.
///
/// # Caveats
/// - Work that already has a name with the prefix belongs to the scope.
/// - The limits apply to what the token writes. A loop must check what it copies from a tenant's object.
/// - Tenants share the machines, the network and the store's quota. The spec's type and the driver
///   decide what a run can reach, and what its constraints can select.
/// - A server of a release without grants denies the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
// A restriction of a later release must not be ignored.
#[serde(deny_unknown_fields)]
#[must_use]
pub struct Grant {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    scope: Option<String>,
    capabilities: BTreeSet<Capability>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_priority: Option<i32>,
}

/// A kind of call that a [`Grant`] allows.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Capability {
    /// Getting, listing and watching. Every grant has it.
    Read,
    /// Creating, updating and deleting work and objects.
    Write,
    /// Opening streams to runs, such as their logs and commands in them.
    Stream,
    /// Draining and removing machines, and confirming a restore. It cannot have a scope.
    Operate,
}

/// An issued token that is valid, from [`Client::tokens`](super::Client::tokens).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TokenStatus {
    /// Its third part, which is not secret, and by which it can be revoked.
    pub id: String,
    /// Its role. A token with a grant is a client's.
    pub role: Role,
    /// Its grant, if it was issued with one.
    pub grant: Option<Grant>,
    expires: u64,
}

/// The prefix of the names that a caller can reach. It is empty without a scope.
#[derive(Clone, Debug, Default)]
pub(super) struct Scope(String);

impl Grant {
    /// Returns a grant to read all that a [reader](Role::Reader) can.
    pub fn read_only() -> Self {
        Self {
            scope: None,
            capabilities: [Capability::Read].into(),
            max_priority: None,
        }
    }

    /// Adds a capability.
    pub fn with_capability(mut self, capability: Capability) -> Self {
        self.capabilities.insert(capability);
        self
    }

    /// Confines the grant to a scope, which has 1 to 30 lowercase letters, digits and single inner
    /// hyphens. The scope and `--` count towards the 63 characters of a work's name.
    pub fn with_scope(mut self, scope: impl Into<String>) -> Self {
        self.scope = Some(scope.into());
        self
    }

    /// Sets the highest priority of the work that it creates or updates. The default is 0 with a
    /// scope, so that a tenant cannot preempt others, and no limit without one.
    pub fn with_max_priority(mut self, priority: i32) -> Self {
        self.max_priority = Some(priority);
        self
    }

    /// Returns the scope, if it has one.
    pub fn scope(&self) -> Option<&str> {
        self.scope.as_deref()
    }

    /// Returns the capabilities, in the order of their declaration.
    pub fn capabilities(&self) -> impl Iterator<Item = Capability> {
        self.capabilities.iter().copied()
    }

    /// Returns whether it has `capability`.
    pub fn allows(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns the limit on the priority of its work, if there is one.
    pub fn max_priority(&self) -> Option<i32> {
        self.max_priority.or(self.scope.is_some().then_some(0))
    }

    /// Returns the rights of a token that has only a role, if that is one of a client.
    pub(super) fn of_role(role: Role) -> Option<Self> {
        use Capability::{Operate, Stream, Write};
        match role {
            Role::Reader => Some(Self::read_only()),
            Role::Client => {
                let others = [Write, Stream, Operate].into_iter();
                Some(others.fold(Self::read_only(), Self::with_capability))
            }
            _ => None,
        }
    }

    pub(super) fn prefix(&self) -> Scope {
        let prefix = self.scope().map(|scope| format!("{scope}{SEPARATOR}"));
        Scope(prefix.unwrap_or_default())
    }

    /// Rejects a grant that no token can have.
    pub(super) fn check(&self) -> Result<()> {
        let is_scope = |scope: &str| {
            luthier_apimachinery::name::is_label(scope)
                && scope.len() <= MAX_SCOPE_BYTES
                && !scope.contains(SEPARATOR)
        };
        let why = match self.scope() {
            Some(scope) if !is_scope(scope) => format!(
                "a scope has 1 to {MAX_SCOPE_BYTES} lowercase letters, digits and single inner \
                 hyphens, unlike {scope:?}"
            ),
            Some(_) if self.allows(Capability::Operate) => {
                "all scopes share the machines, so a token with a scope cannot operate them".into()
            }
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Invalid, "issue", "a token", why))
    }

    /// Returns whether [`objection`](Self::objection) can find anything.
    pub(super) fn limits_specs(&self) -> bool {
        self.max_priority().is_some()
    }

    /// Returns the reason why the holder may not give `spec` to the work `name`, if there is one.
    /// `has_own_policy` is set if the request derives another policy from it than the server does.
    pub(super) fn objection(
        &self,
        name: &str,
        spec: &impl Spec,
        has_own_policy: bool,
    ) -> Option<String> {
        if has_own_policy && self.scope.is_some() {
            let why = "a token with a scope must use the servers' version of the spec's type, \
                       which gives this spec another policy";
            return Some(why.to_owned());
        }
        let priority = spec.describe(PodInfo::new(name)).priority;
        if let Some(limit) = self.max_priority().filter(|limit| priority > *limit) {
            return Some(format!(
                "its priority is {priority}, and the token allows at most {limit}"
            ));
        }

        let scope = self.scope()?;
        if let Some(queue) = spec.policy().queue.filter(|queue| queue != scope) {
            return Some(format!(
                "a token with the scope {scope} cannot use the queue {queue}"
            ));
        }

        let service = spec.service()?;
        let prefix = self.prefix();
        if !prefix.contains(&service.name) {
            return Some(format!(
                "a token with this scope can only use a service whose name begins with {prefix}"
            ));
        }
        (!service.ports.is_empty()).then(|| "a token with a scope cannot publish ports".into())
    }
}

/// Returns the scope to which the work of this whole name belongs, if any.
pub(super) fn scope_of(name: &str) -> Option<&str> {
    name.split_once(SEPARATOR).map(|(scope, _)| scope)
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Stream => "stream",
            Self::Operate => "operate",
        })
    }
}

impl TokenStatus {
    /// Returns `None` for the grant of a later release, which this one denies.
    pub(super) fn of(record: TokenRecord) -> Option<Self> {
        let grant = record.restriction.map(serde_json::from_value);
        Some(Self {
            id: record.id,
            role: record.role,
            grant: grant.transpose().ok()?,
            expires: record.expires.0,
        })
    }

    /// Returns the time at which it expires.
    pub fn expires(&self) -> WallTime {
        WallTime(self.expires)
    }
}

impl Scope {
    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the caller is a tenant, and cannot reach all names.
    pub(super) fn is_confined(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn contains(&self, whole_name: &str) -> bool {
        whole_name.starts_with(&self.0)
    }

    /// Returns the name that the caller sees, of one that is in the scope.
    pub(super) fn strip<'a>(&self, whole_name: &'a str) -> &'a str {
        whole_name.strip_prefix(&self.0).unwrap_or(whole_name)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
