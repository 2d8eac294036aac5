//! Staging a volume on the node, and publishing it to a pod.
//!
//! Sources: `pkg/volume/csi/csi_attacher.go`, `pkg/volume/csi/csi_mounter.go`,
//! `pkg/volume/csi/csi_block.go` and `pkg/volume/util/operationexecutor/operation_generator.go`.

use crate::{
    api::{self, Capabilities, Map, PublishRequest, StageRequest, VolumeCapability},
    attachment, credentials,
    driver::Driver,
    error::{Error, Result},
    files,
    host::Host,
    spec::{Spec, staging_path},
    state::{Publication, Staging},
};
use k8s_openapi::api::{core::v1::Pod, storage::v1::CSIDriverSpec};
use std::{mem, path::Path, sync::Arc};

/// The prefix of the attributes that the node adds.
const PREFIX: &str = "csi.storage.k8s.io";

/// Waits for a volume's attachment, and returns the operation that stages and publishes it.
pub(crate) async fn prepare(host: &Arc<Host>, pod: &Pod, spec: &Spec) -> Result<Mount> {
    let settings = host.settings(&spec.id.driver).await?;
    check_lifecycle_mode(spec, settings.as_ref())?;

    // From here on the volume is neither unstaged nor detached.
    host.volumes.add_user(spec);
    let publication = host
        .volumes
        .with_user(spec, |user| user.publication.clone());
    let publish_context = match publication {
        Some(Publication::Confirmed(context)) => context,
        _ => attachment::wait(host, spec).await?,
    };

    Ok(Mount {
        host: host.clone(),
        pod: pod.clone(),
        spec: spec.clone(),
        driver: host.driver(&spec.id.driver).await?,
        // They may have changed during the wait.
        settings: host.cached_settings(&spec.id.driver).unwrap_or_default(),
        publish_context,
    })
}

/// A driver gets inline volumes only if it asks for them, because any user can write those.
fn check_lifecycle_mode(spec: &Spec, settings: Option<&CSIDriverSpec>) -> Result<()> {
    let mode = spec.lifecycle_mode();
    let modes = settings.map(|s| s.volume_lifecycle_modes.as_deref().unwrap_or_default());
    let why = match modes {
        None | Some([]) if !spec.is_inline => return Ok(()),
        Some(modes) if modes.iter().any(|listed| listed == mode) => return Ok(()),
        Some(modes) => format!("only supports {modes:?}"),
        None => "no CSIDriver object".to_owned(),
    };
    let driver = spec.id.driver.clone();
    Err(Error::LifecycleMode { mode, driver, why })
}

/// The calls that give one pod one volume.
pub(crate) struct Mount {
    host: Arc<Host>,
    pod: Pod,
    spec: Spec,
    driver: Driver,
    settings: CSIDriverSpec,
    publish_context: Map,
}

impl Mount {
    /// Stages and publishes the volume, under its lock. Returns whether the kubelet is to apply the
    /// pod's `fsGroup`.
    pub(crate) async fn run(self) -> Result<bool> {
        self.check_users()?;
        let capabilities = self.driver.capabilities().await?;

        let Self { host, spec, .. } = &self;
        let staging_path = if capabilities.has(api::CAN_STAGE) && !spec.is_inline {
            self.stage(&capabilities).await?
        } else if spec.is_block {
            // `publishVolumeForBlock` names the path although nothing is staged there.
            host.visible(&staging_path(&spec.id, Some(spec.name.as_str())))
        } else {
            String::new()
        };
        self.publish(&capabilities, staging_path).await?;

        let policy = self.settings.fs_group_policy.as_deref();
        Ok(!capabilities.has(api::CAN_MOUNT_WITH_GROUP) && self.spec.allows_fs_group(policy))
    }

    fn check_users(&self) -> Result<()> {
        let Self { host, spec, .. } = self;
        let target = spec.target();
        let checked = host.volumes.with(&spec.id, |volume| {
            // The pod was torn down while this operation waited for its turn.
            let own = volume.users.get(&target).ok_or(Error::Stopped)?;

            let mut others = volume
                .users
                .values()
                .filter(|user| user.pod_uid != own.pod_uid);
            if spec.has_access_mode("ReadWriteOncePod")
                && others.any(|user| user.publication != Publication::Absent)
            {
                return Err(Error::UsedByOtherPod);
            }
            match &volume.staging {
                Some(staging) if staging.block_name.is_some() != spec.is_block => {
                    Err(Error::OtherMode)
                }
                _ => Ok(()),
            }
        });
        checked.unwrap_or(Err(Error::Stopped))
    }

    fn capability(&self, capabilities: &Capabilities) -> Option<VolumeCapability> {
        let security = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.security_context.as_ref());
        let group = security.and_then(|security| security.fs_group);
        Some(self.spec.capability(capabilities, group))
    }

    /// Stages the volume unless this agent has done so. Returns the staging path.
    async fn stage(&self, capabilities: &Capabilities) -> Result<String> {
        let Self { host, spec, .. } = self;
        let earlier = host.volumes.with(&spec.id, |v| v.staging.clone()).flatten();
        let mut staging = earlier.clone().unwrap_or(Staging {
            block_name: spec.is_block.then(|| spec.name.clone()),
            is_confirmed: false,
        });
        let path = host.visible(&staging_path(&spec.id, staging.block_name.as_deref()));
        if staging.is_confirmed {
            return Ok(path);
        }

        let request = StageRequest {
            volume_id: spec.id.handle.clone(),
            publish_context: self.publish_context.clone(),
            staging_path: path.clone(),
            capability: self.capability(capabilities),
            secrets: credentials::secret(host, &self.pod, spec.stage_secret.as_ref()).await?,
            volume_context: spec.attributes.clone(),
        };
        let set = |new: Option<Staging>| host.volumes.with(&spec.id, |v| v.staging = new);
        let id = spec.id.clone();
        let name = staging.block_name.clone();
        set(Some(staging.clone()));
        host.on_disk(move |root| files::note_staging(root, &id, name.as_deref()))
            .await?;

        match self.driver.call(api::STAGE, &request).await {
            Ok(()) => {
                staging.is_confirmed = true;
                set(Some(staging));
                Ok(path)
            }
            Err(e) => {
                // An earlier call may have staged it, whatever this one says.
                if e.is_final() && earlier.is_none() {
                    let id = spec.id.clone();
                    let name = staging.block_name;
                    let clear = move |root: &Path| files::clear_staging(root, &id, name.as_deref());
                    if host.on_disk(clear).await.is_ok() {
                        set(None);
                    }
                }
                Err(e)
            }
        }
    }

    async fn publish(&self, capabilities: &Capabilities, staging_path: String) -> Result<()> {
        let Self { host, spec, .. } = self;
        let request = self.publish_request(capabilities, staging_path).await?;
        let set = |new| {
            host.volumes
                .with_user(spec, |user| mem::replace(&mut user.publication, new))
        };

        let own = spec.clone();
        let node = host.node_name.clone();
        set(Publication::Uncertain);
        let note = move |root: &Path| {
            let is_first = !files::may_be_published(root, &own)?;
            files::note_publication(root, &own, &node).map(|()| is_first)
        };
        let is_first = host.on_disk(note).await?;

        let own = spec.clone();
        if let Err(e) = self.driver.call::<()>(api::PUBLISH, &request).await {
            if e.is_final() && is_first {
                let cleared = host.on_disk(move |root| files::clear_publication(root, &own));
                if cleared.await.is_ok() {
                    set(Publication::Absent);
                }
            }
            return Err(e);
        }

        let visible_root = host.visible_root.clone();
        host.on_disk(move |root| files::finish_publication(root, &visible_root, &own))
            .await?;
        set(Publication::Confirmed(self.publish_context.clone()));
        Ok(())
    }

    async fn publish_request(
        &self,
        capabilities: &Capabilities,
        staging_path: String,
    ) -> Result<PublishRequest> {
        let Self {
            host,
            pod,
            spec,
            settings,
            ..
        } = self;
        let mut secrets = credentials::secret(host, pod, spec.publish_secret.as_ref()).await?;

        // What the node adds replaces what a pod's author may have put under the same keys.
        let mut attributes = spec.attributes.clone();
        if settings.pod_info_on_mount == Some(true) {
            let info = [
                ("pod.name", pod.metadata.name.clone().unwrap_or_default()),
                ("pod.namespace", credentials::namespace(pod).to_owned()),
                ("pod.uid", spec.pod_uid.clone()),
                (
                    "serviceAccount.name",
                    credentials::service_account(pod).to_owned(),
                ),
                ("ephemeral", spec.is_inline.to_string()),
            ];
            attributes.extend(info.map(|(key, value)| (format!("{PREFIX}/{key}"), value)));
        }
        let wanted = settings.token_requests.as_deref().unwrap_or_default();
        if !wanted.is_empty() && !spec.is_block {
            let key = format!("{PREFIX}/serviceAccount.tokens");
            let tokens = credentials::tokens(host, pod, spec, wanted).await?;
            if settings.service_account_token_in_secrets == Some(true) {
                attributes.remove(&key);
                secrets.insert(key, tokens);
            } else {
                attributes.insert(key, tokens);
            }
        }

        Ok(PublishRequest {
            volume_id: spec.id.handle.clone(),
            publish_context: self.publish_context.clone(),
            staging_path,
            target_path: host.visible(&spec.target()),
            capability: self.capability(capabilities),
            read_only: spec.is_read_only,
            secrets,
            volume_context: attributes,
        })
    }
}
