//! The settings and operations that this crate's messages name.

luthier_env::terms! {
    RECORD_ADDRESS = "record the new address of member {0} as `{1}`";
}
