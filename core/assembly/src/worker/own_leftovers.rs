//! The record and the removal of what a command line's own runtime and network leave behind.
//!
//! Only the program that has such parts can reach their pods. So the record of runtimes names them,
//! and other programs neither start nor purge the node until that program has removed them.

use super::{
    Builder, ROLE, Worker, leftovers,
    network::Installed,
    purge::{self, Runtimes},
    runtime::record::{self, OWN_NETWORK, OWN_RUNTIME},
    settings::Settings,
};
use crate::{DataDir, Error, ErrorKind};
use luthier_env::{Env, error_chain};
use std::time::Duration;

/// Returns the names under which the own parts in `settings` are recorded.
pub(super) fn names(settings: &Settings) -> Vec<&'static str> {
    // An embedder removes its parts itself, and may replace them at any start.
    if !settings.records_own_parts {
        return Vec::new();
    }

    let has_runtime = settings.own_runtimes().next().is_some();
    let has_network = settings.parts.plugin.is_some() || !Installed::of(settings).is_empty();
    let mut names = Vec::from_iter(has_runtime.then_some(OWN_RUNTIME));
    names.extend(has_network.then_some(OWN_NETWORK));
    names
}

impl Worker {
    /// Returns whether [`Builder::remove_leftovers`] must take the place of [`Worker::purge`]. For
    /// the command line only.
    #[doc(hidden)]
    pub fn has_own_leftovers(data: &DataDir) -> bool {
        !record::own_parts(data).is_empty()
    }
}

impl Builder {
    /// Ends the pods of a stopped worker within `grace_limit`, and purges it together with the own
    /// parts of this builder. For the command line only.
    #[doc(hidden)]
    pub async fn remove_leftovers(
        self,
        env: &Env,
        data: &DataDir,
        grace_limit: Duration,
    ) -> Result<(), Error> {
        let settings = self.for_command_line().settings;
        let _claim = data.claim(ROLE)?;
        record::check_own_parts(data, &names(&settings))?;

        let runtimes = Vec::from_iter(settings.own_runtimes().cloned());
        if !grace_limit.is_zero()
            && let Err(error) =
                Box::pin(leftovers::terminate(env, data, grace_limit, &runtimes)).await
        {
            warn!(
                "pods that still run are killed, because {}",
                error_chain(&error)
            );
        }

        // The purge removes the record, which a second attempt needs after a failure here.
        for runtime in &runtimes {
            purge::remove_sandboxes(&**runtime).await?;
        }
        let network_error = |error| Error::caused(ErrorKind::Network, &error);
        if let Some(plugin) = &settings.parts.plugin {
            plugin.teardown().await.map_err(network_error)?;
        }
        Installed::of(&settings)
            .tear_down()
            .await
            .map_err(network_error)?;

        purge::purge(env, data, &Runtimes::BUILT_IN).await
    }
}
