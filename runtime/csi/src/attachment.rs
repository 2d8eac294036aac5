//! The wait for the attach/detach controller.
//!
//! The controller takes a volume out of `volumesAttached` before it detaches it, and detaches none
//! that is in `volumesInUse`. So a volume that one version of the Node has in both stays attached.
//!
//! Sources: `VerifyControllerAttachedVolume` in Kubernetes' pkg/volume/util/operationexecutor, and
//! `WaitForAttach` and `VerifyExhaustedResource` in pkg/volume/csi.

use crate::{
    api::Map,
    error::{Error, Result},
    host::Host,
    node, registration,
    spec::Spec,
};
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use kube::Api;
use luthier_env::lock;
use luthier_plugins::Code;
use std::time::Duration;

const MAX_WAIT: Duration = Duration::from_secs(60);
/// The interval at which a failed attachment is looked for. A node may not watch attachments.
const POLL_PERIOD: Duration = Duration::from_secs(3);

/// Waits until a volume is attached, if it needs that. Returns its publish context.
pub(crate) async fn wait(host: &Host, spec: &Spec) -> Result<Map> {
    let name = spec.id.to_string();
    let deadline = host.env.now() + MAX_WAIT;
    let mut is_reported = false;
    loop {
        let mut changed = host.shared.attached_changed.notified();
        let settings = host.settings(&spec.id.driver).await?.unwrap_or_default();
        let is_required = !spec.is_inline && settings.attach_required != Some(false);
        host.volumes.with(&spec.id, |volume| {
            // A new CSIDriver must not get a volume detached under its pods.
            if is_required || !volume.is_on_node() {
                volume.needs_attachment = Some(is_required);
            }
        });
        if !is_required {
            host.shared.node_outdated.notify_one();
            return Ok(Map::new());
        }

        // Reading the Node holds up every other volume of the node. So once the volume is reported
        // as in use, it is read only to confirm what the watch has seen.
        let must_read_node = !is_reported || lock(&host.shared.attached).contains(&name);
        let is_listed = must_read_node && report_and_confirm(host, &name).await?;
        is_reported = true;

        if let Some(context) = check(host, spec, &settings, is_listed).await? {
            return Ok(context);
        }
        if host.env.now() >= deadline {
            let attachment = spec.id.attachment_name(&host.node_name);
            let why = format!("still waiting for the VolumeAttachment {attachment}");
            return Err(Error::NotAttached(why));
        }

        let listed = async {
            loop {
                changed.await;
                changed = host.shared.attached_changed.notified();
                if lock(&host.shared.attached).contains(&name) {
                    break;
                }
            }
        };
        let _ = host.env.timeout(POLL_PERIOD, listed).await;
    }
}

/// Reports a volume as in use, and returns whether the Node then lists it as attached.
async fn report_and_confirm(host: &Host, unique_name: &str) -> Result<bool> {
    let node = node::report_in_use(host).await?;
    Ok(node::attached_volumes(&node).any(|name| name == unique_name))
}

/// Returns the publish context of a volume that is attached and listed, or its attachment's error.
async fn check(
    host: &Host,
    spec: &Spec,
    settings: &CSIDriverSpec,
    is_listed: bool,
) -> Result<Option<Map>> {
    let attachments = Api::<VolumeAttachment>::all(host.client.clone());
    let name = spec.id.attachment_name(&host.node_name);
    let action = format!("read the VolumeAttachment {name}");
    let attachment = match host.api(&action, attachments.get(&name)).await {
        Ok(attachment) if attachment.metadata.deletion_timestamp.is_none() => attachment,
        Err(e) if is_listed => return Err(e),
        // A node is forbidden to read one that does not exist yet.
        _ => return Ok(None),
    };

    let status = attachment.status.unwrap_or_default();
    if status.attached {
        return Ok(is_listed.then(|| status.attachment_metadata.unwrap_or_default()));
    }
    let Some(failure) = status.attach_error else {
        return Ok(None);
    };
    let message = failure.message.unwrap_or_default();
    let is_full = failure.error_code == Some(Code::ResourceExhausted as i32);
    if is_full && registration::update_period(settings).is_some() {
        // First, so that the pod's replacement is not scheduled here again.
        registration::update_limit(host, &spec.id.driver).await;
        return Err(Error::AttachLimit(message));
    }
    Err(Error::NotAttached(message))
}
