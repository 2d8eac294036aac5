//! The volumes of a program, whose files the kubelet's code writes.

use super::{Pod, files::create_directory};
use crate::{process::Instance, shared::Shared};
use k8s_openapi::api::core::v1::{self as core, Volume, VolumeMount};
use luthier_env::{hex, lock};
use luthier_kubelet::{References, write_volume};
use std::{
    io::{self, ErrorKind},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// The volumes of an instance that follow their objects.
#[derive(Default)]
pub(super) struct Volumes(Vec<Projection>);

#[derive(Clone)]
struct Projection {
    volume: Volume,
    directory: PathBuf,
    /// The objects as they were last read.
    objects: References,
}

impl Volumes {
    /// Prepares a volume, and returns the real path to mount. `directory` is free for its files.
    pub(super) async fn add(
        &mut self,
        pod: &Pod,
        instance: &Instance,
        volume: &Volume,
        mount: &VolumeMount,
        directory: PathBuf,
    ) -> io::Result<PathBuf> {
        let refused = |cause: &str| {
            io::Error::other(format!(
                "cannot mount the volume {:?}: {cause}",
                volume.name
            ))
        };
        let sub_path = Path::new(mount.sub_path.as_deref().unwrap_or_default());
        let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
        if mount.sub_path_expr.is_some() || !sub_path.components().all(is_inside) {
            return Err(refused(
                "expected a relative subPath without '..', and no subPathExpr",
            ));
        }
        if starts_empty(volume) {
            let name = format!("volume-{}", hex(volume.name.as_bytes()));
            return create_directory(pod.lasting_directory(instance)?.join(name).join(sub_path));
        }

        let mut projection = Projection {
            volume: volume.clone(),
            directory: directory.clone(),
            objects: References::default(),
        };
        match projection.write_when_complete(pod, instance).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                return Err(refused(
                    "expected the type secret, configMap, downwardAPI, projected, emptyDir, \
                     persistentVolumeClaim or ephemeral",
                ));
            }
            result => result?,
        }

        if sub_path.as_os_str().is_empty() {
            self.0.push(projection);
            return Ok(directory);
        }
        let path = directory.join(sub_path);
        if path.exists() {
            Ok(path)
        } else {
            create_directory(path)
        }
    }

    /// Rewrites each volume whose objects change. Returns at once if there is none.
    pub(super) async fn maintain(&self, pod: &Pod, instance: &Instance) -> io::Result<()> {
        let shared = &instance.supervisor.shared;
        let mut projections = self.0.clone();
        while !projections.is_empty() {
            instance.env.sleep(SYNC_INTERVAL).await;
            for projection in &mut projections {
                if !projection.read(pod, shared) {
                    continue;
                }
                match projection.write(pod) {
                    // A kubelet keeps the files of an object that is gone.
                    Err(error) if error.kind() == ErrorKind::InvalidInput => {}
                    result => result?,
                }
                // The null signal gives a turn to a program that watches its files.
                lock(&pod.ledger).send_signal(0);
            }
        }
        Ok(())
    }
}

impl Projection {
    async fn write_when_complete(&mut self, pod: &Pod, instance: &Instance) -> io::Result<()> {
        let earlier = lock(&pod.ledger).obstacle.clone();
        loop {
            self.read(pod, &instance.supervisor.shared);
            let cause = match self.write(pod) {
                Err(error) if error.kind() == ErrorKind::InvalidInput => error,
                result => {
                    lock(&pod.ledger).obstacle = earlier;
                    return result;
                }
            };
            let text = format!("it waits for the volume {:?}: {cause}", self.volume.name);
            if lock(&pod.ledger).obstacle.replace(text.clone()).as_ref() != Some(&text) {
                instance.note(&text);
            }
            instance.env.sleep(SYNC_INTERVAL).await;
        }
    }

    /// Reads the objects unless all masters are down, and returns whether they have changed.
    fn read(&mut self, pod: &Pod, shared: &Shared) -> bool {
        if shared.current_api().is_none() {
            return false;
        }
        let volume = &self.volume;
        let mut secrets = Vec::from_iter(volume.secret.iter().flat_map(|s| &s.secret_name));
        let mut maps = Vec::from_iter(volume.config_map.iter().map(|map| &map.name));
        for source in volume.projected.iter().flat_map(|p| &p.sources).flatten() {
            secrets.extend(source.secret.iter().map(|secret| &secret.name));
            maps.extend(source.config_map.iter().map(|map| &map.name));
        }

        let earlier = std::mem::take(&mut self.objects);
        for name in secrets {
            let found = shared.cached("secrets", &pod.namespace, name);
            self.objects
                .secrets
                .insert(name.clone(), found.map(Arc::new));
        }
        for name in maps {
            let found = shared.cached("configmaps", &pod.namespace, name);
            self.objects
                .config_maps
                .insert(name.clone(), found.map(Arc::new));
        }
        self.objects.secrets != earlier.secrets || self.objects.config_maps != earlier.config_maps
    }

    fn write(&self, pod: &Pod) -> io::Result<()> {
        let mut object = core::Pod::default();
        object.metadata.name = Some(pod.name.clone());
        object.metadata.namespace = Some(pod.namespace.clone());
        object.metadata.labels = Some(pod.options.labels.clone());
        object.metadata.annotations = Some(pod.options.annotations.clone());
        let token = |audience: Option<&str>| pod.token(audience);
        write_volume(
            &self.directory,
            &object,
            &self.volume,
            &self.objects,
            &token,
        )
    }
}

fn starts_empty(volume: &Volume) -> bool {
    // The API's default for a volume without a type is `emptyDir`.
    let untyped = Volume {
        name: volume.name.clone(),
        ..Volume::default()
    };
    volume.empty_dir.is_some()
        || volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || *volume == untyped
}
