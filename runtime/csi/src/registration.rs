//! The arrival and departure of drivers, and the updates of their attach limits.
//!
//! Sources: `pkg/volume/csi/csi_plugin.go` and `pkg/volume/csi/csi_node_updater.go`.

use crate::{
    driver::Driver,
    error::{Error, Result},
    host::Host,
    node,
    spec::check_driver_name,
};
use futures::{StreamExt, future::join_all};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use luthier_env::{lock, select};
use luthier_plugins::Plugin;
use std::{collections::BTreeMap, time::Duration};

pub(crate) async fn register(host: &Host, plugin: &Plugin) -> Result<()> {
    check_driver_name(&plugin.name)?;
    let is_known = |version: &String| version.trim_start_matches('v').starts_with("1.");
    if !plugin.versions.iter().any(is_known) {
        return Err(Error::Version(plugin.versions.clone()));
    }

    let driver = Driver::new(&host.env, plugin, &host.metrics);
    let info = driver.info().await?;
    node::check_topology(host, &info).await?;
    let earlier = {
        let mut registry = lock(&host.shared.registry);
        let earlier = registry.infos.get(&plugin.name).cloned().flatten();
        registry.instances.insert(plugin, driver);
        registry.set_info(&plugin.name, Some(info));
        earlier
    };

    let described = node::describe_drivers(host).await;
    if described.is_err() {
        // What the API has refused must not keep other drivers from being written.
        let mut registry = lock(&host.shared.registry);
        registry.instances.remove(plugin);
        let is_left = registry.instances.get(&plugin.name).next().is_some();
        registry.set_info(&plugin.name, earlier.filter(|_| is_left));
        host.shared.node_outdated.notify_one();
    } else {
        tracing::info!(driver = plugin.name, "a CSI driver has registered");
    }
    host.shared.registry_changed.notify_waiters();
    described
}

/// Makes a driver available for calls, and writes nothing to the API.
pub(crate) fn register_locally(host: &Host, plugin: &Plugin) {
    let driver = Driver::new(&host.env, plugin, &host.metrics);
    lock(&host.shared.registry).instances.insert(plugin, driver);
    host.shared.registry_changed.notify_waiters();
}

pub(crate) fn deregister(host: &Host, plugin: &Plugin) {
    let mut registry = lock(&host.shared.registry);
    let was_registered = registry.instances.remove(plugin).is_some();
    if was_registered && registry.instances.get(&plugin.name).next().is_none() {
        tracing::info!(driver = plugin.name, "a CSI driver has left");
        registry.set_info(&plugin.name, None);
    }
    host.shared.registry_changed.notify_waiters();
    host.shared.node_outdated.notify_one();
}

/// Returns the period at which a driver wants its attach limit read again.
pub(crate) fn update_period(settings: &CSIDriverSpec) -> Option<Duration> {
    let seconds = settings.node_allocatable_update_period_seconds?;
    // The bound keeps a sum of times from overflowing.
    (seconds > 0).then(|| Duration::from_secs(seconds.min(i32::MAX.into()).unsigned_abs()))
}

/// Reads a driver's attach limit again, and writes it to the CSINode.
pub(crate) async fn update_limit(host: &Host, name: &str) {
    let update = async {
        let new = host.driver(name).await?.info().await?;
        {
            let mut registry = lock(&host.shared.registry);
            let known = registry.infos.get(name).cloned().flatten();
            let Some(mut info) = known.filter(|info| info.max_volumes != new.max_volumes) else {
                return Ok(());
            };
            info.max_volumes = new.max_volumes;
            registry.set_info(name, Some(info));
        }
        // The loop retries if the write below fails.
        host.shared.node_outdated.notify_one();
        node::describe_drivers(host).await
    };
    if let Err(e) = update.await {
        tracing::warn!(driver = name, "cannot update the attach limit: {e}");
    }
}

/// Updates the attach limit of each driver whose CSIDriver has a period for that.
pub(crate) async fn update_limits(host: &Host) {
    let names = || {
        Vec::from_iter(
            lock(&host.shared.registry)
                .instances
                .names()
                .map(String::from),
        )
    };

    // A node that has never had a driver needs no watch.
    loop {
        let changed = host.shared.registry_changed.notified();
        if !names().is_empty() {
            break;
        }
        changed.await;
    }

    let mut deltas = host.driver_objects().subscribe();
    let mut last_read = BTreeMap::new();
    loop {
        let changed = host.shared.registry_changed.notified();
        let names = names();
        let now = host.env.now();
        last_read.retain(|name, _| names.contains(name));

        let mut due = Vec::new();
        let mut wakeups = Vec::new();
        for name in &names {
            let last = last_read.entry(name.clone()).or_insert(now);
            let Some(period) = host.cached_settings(name).as_ref().and_then(update_period) else {
                continue;
            };
            if *last + period <= now {
                *last = now;
                due.push(update_limit(host, name));
            }
            wakeups.push(*last + period);
        }
        join_all(due).await;

        let next = wakeups.into_iter().min();
        select! {
            () = changed => {}
            Some(_) = deltas.next() => {}
            () = host.env.sleep_until(next.unwrap_or(now)), if next.is_some() => {}
        }
    }
}
