//! A ResourceSlice that keeps what Kubernetes 1.36 says of its devices, with any supported version
//! feature of `k8s-openapi`.

k8s_openapi::k8s_if_1_36! {
    pub(crate) use k8s_openapi::api::resource::v1::ResourceSlice;
}

k8s_openapi::k8s_if_ge_1_37! {
    use k8s_openapi::{Metadata, Resource, api::resource::v1::ResourceSlice as Generated};
    use serde::{Deserialize, Deserializer, de::Error};
    use serde_json::Value;

    /// Kubernetes 1.37 renamed a field that withholds a device from allocation. The generated
    /// decoder would drop it under its earlier name.
    #[derive(Clone, Debug)]
    pub(crate) struct ResourceSlice(Generated);

    impl<'de> Deserialize<'de> for ResourceSlice {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            let mut slice = Value::deserialize(from)?;
            let devices = slice.pointer_mut("/spec/devices").and_then(Value::as_array_mut);
            for device in devices.into_iter().flatten().filter_map(Value::as_object_mut) {
                if let Some(mappings) = device.remove("nodeAllocatableResourceMappings") {
                    device.insert("nodeAllocatableResources".into(), mappings);
                }
            }
            Generated::deserialize(slice).map(Self).map_err(D::Error::custom)
        }
    }

    impl std::ops::Deref for ResourceSlice {
        type Target = Generated;
        fn deref(&self) -> &Generated { &self.0 }
    }

    impl Resource for ResourceSlice {
        const API_VERSION: &'static str = Generated::API_VERSION;
        const GROUP: &'static str = Generated::GROUP;
        const KIND: &'static str = Generated::KIND;
        const VERSION: &'static str = Generated::VERSION;
        const URL_PATH_SEGMENT: &'static str = Generated::URL_PATH_SEGMENT;
        type Scope = <Generated as Resource>::Scope;
    }

    impl Metadata for ResourceSlice {
        type Ty = <Generated as Metadata>::Ty;
        fn metadata(&self) -> &Self::Ty { &self.0.metadata }
        fn metadata_mut(&mut self) -> &mut Self::Ty { &mut self.0.metadata }
    }
}
