//! The platform's own object in the fleet's store: an app, with the release to fall back to.
//!
//! As in SwarmKit's updater (`manager/orchestrator/update/updater.go`), a failed update returns to
//! the previous release, and a rollback is never rolled back.

use crate::{app::App, replica::Replica};
use luthier::fleet::{Client, Mirror};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU16;

/// The rest of a key is the app's name.
pub(crate) const KEY_PREFIX: &str = "platform/apps/";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Deployment {
    pub(crate) current: Release,
    /// The last proven release before the current one.
    pub(crate) previous: Option<Release>,
    pub(crate) phase: Phase,
    /// The reason why the rollout has stalled or was rolled back, or an empty string.
    pub(crate) message: String,
    /// The highest version so far. That of a failed release is not used again.
    last_version: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Release {
    pub(crate) version: u64,
    pub(crate) app: App,
    /// Whether all its replicas have been healthy once.
    pub(crate) is_proven: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Progressing,
    /// The rollout has failed, and no rollback would help. It completes if the cause goes away.
    Stalled,
    Complete,
}

impl Deployment {
    /// Starts to follow all deployments, through the same port and token as the work.
    pub(crate) fn mirror(client: &Client<Replica>) -> Mirror<Self> {
        Mirror::start(client.env(), client.store(), KEY_PREFIX)
    }

    pub(crate) fn new(app: App) -> Self {
        Self {
            current: Release {
                version: 1,
                app,
                is_proven: false,
            },
            previous: None,
            phase: Phase::Progressing,
            message: String::new(),
            last_version: 1,
        }
    }

    /// Returns whether the app publishes `port`, or would after a failure of its rollout.
    pub(crate) fn holds_port(&self, port: NonZeroU16) -> bool {
        let fallback = self.previous.as_ref().filter(|_| !self.current.is_proven);
        self.current.app.publishes(port) || fallback.is_some_and(|it| it.app.publishes(port))
    }

    /// Makes `app` the goal. Only a changed container makes a new release.
    pub(crate) fn apply(&mut self, app: App) {
        if app.container != self.current.app.container {
            if self.current.is_proven {
                self.previous = Some(self.current.clone());
            }
            self.last_version += 1;
            self.current.version = self.last_version;
            self.current.is_proven = false;
        }
        self.current.app = app;
        self.phase = Phase::Progressing;
        self.message.clear();
    }

    /// Returns to the previous release, or returns `false` if there is none.
    pub(crate) fn roll_back(&mut self, cause: &str) -> bool {
        let Some(previous) = self.previous.take() else {
            return false;
        };
        self.message = format!("version {} was rolled back: {cause}", self.current.version);
        self.current = previous;
        self.phase = Phase::Progressing;
        true
    }

    pub(crate) fn fail(&mut self, cause: &str) {
        // A proven release is not at fault if, say, there is no room to scale it up.
        if self.current.is_proven || !self.roll_back(cause) {
            self.phase = Phase::Stalled;
            self.message = cause.to_owned();
        }
    }

    pub(crate) fn complete(&mut self) {
        if self.phase == Phase::Stalled {
            self.message.clear();
        }
        self.phase = Phase::Complete;
        self.current.is_proven |= self.current.app.replicas > 0;
    }
}

impl Release {
    pub(crate) fn replica(&self) -> Replica {
        Replica {
            app: self.app.name.clone(),
            version: self.version,
            container: self.app.container.clone(),
        }
    }
}
