//! The updates of a spec that leave its container as it is.

use super::{ContainerSpec, Containers, DriverError};
use luthier_env::hex;
use luthier_runtime::SandboxConfig;
use ring::digest::{SHA256, digest};

/// The annotation of a sandbox with the digest of what its spec has asked of the runtime.
const DIGEST_ANNOTATION: &str = "fleet/configuration";

impl Containers {
    /// Returns whether the run `id` is running as `spec` would have started it.
    pub(super) async fn follows(
        &self,
        id: &str,
        spec: &impl ContainerSpec,
    ) -> Result<bool, DriverError> {
        let pod = self.runtime.view(id).await?;
        let recorded = pod
            .sandbox()
            .and_then(|it| it.annotations.get(DIGEST_ANNOTATION));
        let is_running = pod.containers.iter().any(|c| c.state.is_running());
        Ok(is_running && recorded == Some(&digest_of(id, spec)) && self.has_probes_of(id, spec))
    }
}

pub(super) fn record_digest(sandbox: &mut SandboxConfig, spec: &impl ContainerSpec) {
    let digest = digest_of(&sandbox.pod_uid, spec);
    sandbox
        .annotations
        .insert(DIGEST_ANNOTATION.to_owned(), digest);
}

/// If another release formats the same settings otherwise, an update only makes a new run.
fn digest_of(id: &str, spec: &impl ContainerSpec) -> String {
    let sandbox = spec.sandbox(SandboxConfig::new(id, 0u32).with_name(id));
    let settings = format!("{sandbox:?} {:?} {:?}", spec.container(), spec.stop_grace());
    hex(digest(&SHA256, settings.as_bytes()))
}
