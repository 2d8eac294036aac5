//! The settings and operations that this crate's messages name.

luthier_env::terms! {
    WITHOUT_PROXY = "without its Service proxy";
    NODE_PORT_ADDRESSES = "`with_node_port_addresses`";
}
