//! The file that describes an app. `web.yaml` is an example.

use luthier::fleet::yaml;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    num::{NonZeroU16, NonZeroUsize},
    time::Duration,
};

/// This leaves room for the suffix of a replica's name.
const MAX_NAME_BYTES: usize = 40;
const MAX_REPLICAS: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct App {
    pub(crate) name: String,
    pub(crate) replicas: usize,
    pub(crate) container: Container,
    #[serde(default)]
    pub(crate) update: UpdateSettings,
}

/// The part of an app that cannot change without replacing its replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Container {
    pub(crate) image: String,
    #[serde(default)]
    pub(crate) command: Vec<String>,
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) ports: Vec<Port>,
    pub(crate) health: Option<HealthCheck>,
    #[serde(default)]
    pub(crate) reserve: Reservation,
}

/// A TCP port of every agent's machine, and the container's port that it leads to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Port {
    pub(crate) published: NonZeroU16,
    pub(crate) target: NonZeroU16,
}

/// An HTTP request, or a TCP connection if there is no path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct HealthCheck {
    pub(crate) port: NonZeroU16,
    pub(crate) path: Option<String>,
}

/// The room that the scheduler sets aside for each replica. It is not a limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Reservation {
    pub(crate) cpu_millis: u32,
    pub(crate) memory_mib: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UpdateSettings {
    /// The number of replicas that are replaced at a time.
    pub(crate) parallelism: NonZeroUsize,
    healthy_seconds: u32,
    deadline_seconds: u32,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidApp {
    #[error(transparent)]
    Encoding(#[from] io::Error),
    #[error(transparent)]
    Syntax(#[from] yaml::Error),
    #[error("name: expected 1 to {MAX_NAME_BYTES} lowercase letters, digits and inner hyphens")]
    Name,
    #[error("replicas: expected at most {MAX_REPLICAS}")]
    Replicas,
    #[error("container.image: expected a name such as nginx:1.27")]
    Image,
    #[error("container.env: {0:?} is not the name of a variable")]
    Variable(String),
    #[error("container.ports: {0} is published twice")]
    RepeatedPort(NonZeroU16),
    #[error("update.deadline_seconds: expected more than healthy_seconds")]
    Deadline,
}

impl App {
    /// Parses YAML or JSON, in UTF-8 or UTF-16.
    pub(crate) fn parse(file: &[u8]) -> Result<Self, InvalidApp> {
        let text = luthier::env::decode_text(file)?;
        let app: Self = yaml::from_str(&text)?;

        if !is_valid_name(&app.name) {
            return Err(InvalidApp::Name);
        }
        if app.replicas > MAX_REPLICAS {
            return Err(InvalidApp::Replicas);
        }
        if app.update.deadline() <= app.update.healthy_time() {
            return Err(InvalidApp::Deadline);
        }
        app.container.validate()?;
        Ok(app)
    }

    pub(crate) fn publishes(&self, port: NonZeroU16) -> bool {
        self.container.ports.iter().any(|own| own.published == port)
    }
}

impl Container {
    fn validate(&self) -> Result<(), InvalidApp> {
        if self.image.is_empty() || self.image.contains(char::is_whitespace) {
            return Err(InvalidApp::Image);
        }
        for name in self.env.keys() {
            if name.is_empty() || name.contains('=') {
                return Err(InvalidApp::Variable(name.clone()));
            }
        }

        let mut published = BTreeSet::new();
        for port in &self.ports {
            if !published.insert(port.published) {
                return Err(InvalidApp::RepeatedPort(port.published));
            }
        }
        Ok(())
    }
}

impl UpdateSettings {
    /// Returns the time for which a new replica must stay ready before it replaces an old one.
    pub(crate) fn healthy_time(&self) -> Duration {
        Duration::from_secs(self.healthy_seconds.into())
    }

    /// Returns the time without a further healthy replica after which a rollout has failed.
    pub(crate) fn deadline(&self) -> Duration {
        Duration::from_secs(self.deadline_seconds.into())
    }
}

impl Default for UpdateSettings {
    fn default() -> Self {
        Self {
            parallelism: NonZeroUsize::MIN,
            healthy_seconds: 5,
            deadline_seconds: 300,
        }
    }
}

impl Default for Reservation {
    fn default() -> Self {
        Self {
            cpu_millis: 100,
            memory_mib: 64,
        }
    }
}

/// Returns whether a name can start those of works and services, which are DNS labels.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests;
