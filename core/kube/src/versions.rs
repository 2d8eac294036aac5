//! The differences between the types that `k8s-openapi` generates for Kubernetes 1.36 and 1.37.

use k8s_openapi::{
    api::{apps::v1 as apps, resource::v1 as resource},
    apimachinery::pkg::runtime::RawExtension,
};

/// A field that is an `Option` with one version feature of `k8s-openapi`, and plain with another.
///
/// Code that uses such a field through this trait compiles with every supported version.
///
/// ```
/// use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec};
/// use luthier_kube::VersionedField;
///
/// let spec = DeploymentSpec { replicas: Some(3), ..Default::default() };
/// let web = Deployment { spec: VersionedField::present(spec), ..Default::default() };
/// assert_eq!(web.spec.optional().and_then(|spec| spec.replicas), Some(3));
/// ```
pub trait VersionedField {
    /// The field's type, without `Option`.
    type Value;

    /// Returns a field that holds `value`.
    fn present(value: Self::Value) -> Self;

    /// Returns the value, or `None` if the field is optional and absent.
    fn optional(&self) -> Option<&Self::Value>;

    /// Returns the value for writing, or `None` if the field is optional and absent.
    fn optional_mut(&mut self) -> Option<&mut Self::Value>;
}

impl<T> VersionedField for Option<T> {
    type Value = T;

    fn present(value: T) -> Self {
        Some(value)
    }

    fn optional(&self) -> Option<&T> {
        self.as_ref()
    }

    fn optional_mut(&mut self) -> Option<&mut T> {
        self.as_mut()
    }
}

macro_rules! required {
    ($($t:ty),* $(,)?) => { $(
        impl VersionedField for $t {
            type Value = Self;
            fn present(value: Self) -> Self { value }
            fn optional(&self) -> Option<&Self> { Some(self) }
            fn optional_mut(&mut self) -> Option<&mut Self> { Some(self) }
        }
    )* };
}

required!(
    String,
    i64,
    RawExtension,
    apps::DaemonSetSpec,
    apps::DeploymentSpec,
    apps::ReplicaSetSpec,
    apps::StatefulSetSpec,
    resource::DeviceClassSpec,
    resource::ResourceClaimSpec,
    resource::ResourceClaimTemplateSpec,
);
