//! The settings and operations that this crate's messages name.

luthier_env::terms! {
    DESTROY_NAMESPACES = "once its namespaces are destroyed";
}
