//! The configurations of simulated containers, which the replicas of a workload share.

use crate::ContainerConfig;
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    ops::Deref,
    sync::{Arc, Mutex, Weak},
};

/// The newest configuration in use for each [`hash`].
#[derive(Clone, Default)]
pub(super) struct ConfigPool(Arc<Mutex<BTreeMap<u64, Weak<SharedConfig>>>>);

/// A container's configuration without its variables, its mounts and its pod's name.
#[derive(Debug)]
pub(super) struct SharedConfig {
    config: ContainerConfig,
    hash: u64,
    pool: ConfigPool,
}

impl fmt::Debug for ConfigPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigPool").finish_non_exhaustive()
    }
}

impl ConfigPool {
    pub(super) fn store(&self, config: &ContainerConfig) -> Arc<SharedConfig> {
        let config = common_part(config);
        let hash = hash(&config);

        // The lock is released before `known` is dropped, which may be the last reference.
        let known = lock(&self.0).get(&hash).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.config == config) {
            return known;
        }

        let pool = self.clone();
        let shared = Arc::new(SharedConfig { config, hash, pool });
        lock(&self.0).insert(hash, Arc::downgrade(&shared));
        shared
    }
}

impl Deref for SharedConfig {
    type Target = ContainerConfig;

    fn deref(&self) -> &ContainerConfig {
        &self.config
    }
}

impl Drop for SharedConfig {
    fn drop(&mut self) {
        // Another configuration may have taken the entry.
        let mut known = lock(&self.pool.0);
        if known.get(&self.hash).map(Weak::strong_count) == Some(0) {
            known.remove(&self.hash);
        }
    }
}

/// Hashes the fields that tell most workloads apart. A collision costs only memory.
fn hash(config: &ContainerConfig) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&config.name, &config.image, config.attempt).hash(&mut hasher);
    (&config.pod_namespace, &config.pod_labels).hash(&mut hasher);
    hasher.finish()
}

/// Copies a configuration without the fields in which replicas differ.
fn common_part(config: &ContainerConfig) -> ContainerConfig {
    ContainerConfig {
        name: config.name.clone(),
        image: config.image.clone(),
        image_id: config.image_id.clone(),
        attempt: config.attempt,
        command: config.command.clone(),
        args: config.args.clone(),
        env: Vec::new(),
        working_dir: config.working_dir.clone(),
        mounts: Vec::new(),
        devices: config.devices.clone(),
        cdi_devices: config.cdi_devices.clone(),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        user: config.user.clone(),
        add_capabilities: config.add_capabilities.clone(),
        drop_capabilities: config.drop_capabilities.clone(),
        privileged: config.privileged,
        read_only_root: config.read_only_root,
        no_new_privileges: config.no_new_privileges,
        seccomp: config.seccomp.clone(),
        app_armor: config.app_armor.clone(),
        se_linux: config.se_linux.clone(),
        unmasked_proc: config.unmasked_proc,
        strict_groups: config.strict_groups,
        pid_target: config.pid_target.clone(),
        resources: config.resources.clone(),
        log_path: config.log_path.clone(),
        stop_signal: config.stop_signal.clone(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        pod_name: String::new(),
        pod_namespace: config.pod_namespace.clone(),
        pod_labels: config.pod_labels.clone(),
        pod_annotations: config.pod_annotations.clone(),
        runs_to_completion: config.runs_to_completion,
        hook_commands: config.hook_commands.clone(),
        extensions: config.extensions.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_configurations_are_shared_and_unused_ones_are_dropped() {
        let pool = ConfigPool::default();
        let replica = |name: &str| ContainerConfig::new("c", "web").with_pod_name(name);
        let first = pool.store(&replica("a"));
        let second = pool.store(&replica("b"));
        assert!(Arc::ptr_eq(&first, &second));

        let colliding = pool.store(&replica("c").with_tty(true));
        assert!(colliding.tty && !first.tty);

        drop((first, second));
        assert_eq!(lock(&pool.0).len(), 1);
        drop(colliding);
        assert!(lock(&pool.0).is_empty());
    }
}
