//! The ServiceAccount objects of the controllers, as kube-controller-manager creates them.
//!
//! In-process clients need no token, so nothing waits for these objects. They are there for tools
//! that list accounts or resolve the subjects of bindings.

use k8s_openapi::api::core::v1::ServiceAccount;
use kube::{Api, Client, ResourceExt};
use luthier_core::ShutdownReport;
use luthier_env::{Cancel, error_chain, select};
use luthier_kube::ApiError;

/// Creates the missing accounts once. The next start makes up for a failure.
pub(super) async fn create(manager: Client, stop: Cancel) -> ShutdownReport {
    let created = select! {
        () = stop.cancelled() => Ok(()),
        created = create_missing(Api::namespaced(manager, "kube-system")) => created,
    };
    if let Err(error) = created {
        warn!(
            "cannot create the controllers' service accounts: {}",
            error_chain(&error)
        );
    }
    ShutdownReport::default()
}

async fn create_missing(api: Api<ServiceAccount>) -> kube::Result<()> {
    let existing = api.list(&Default::default()).await?;
    for name in luthier_controllers::service_accounts() {
        if existing.iter().any(|account| account.name_any() == name) {
            continue;
        }
        let mut account = ServiceAccount::default();
        account.metadata.name = Some(name.into());
        // After 409, another server has created it.
        if let Err(error) = api.create(&Default::default(), &account).await
            && error.status() != Some(409)
        {
            return Err(error);
        }
    }
    Ok(())
}
