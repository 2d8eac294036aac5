//! Tests between network namespaces.
#![allow(clippy::unwrap_used, reason = "tests")]

mod contract;
mod lab;
mod leaks;
mod paths;
mod peers;
#[path = "../../examples/two_nodes.rs"]
mod two_nodes;

/// Defines a test of each scenario in the module `userspace`, and one in `kernel` that runs it
/// with the two implementations on alternate nodes, both ways round, and with the kernel's on all.
///
/// `cargo xtask test-vm wireguard` runs the latter, for a machine whose kernel has no WireGuard.
macro_rules! scenarios {
    ($($module:ident::$name:ident,)*) => {
        mod userspace {
            use luthier_net_wireguard::Implementation::Userspace;
            $(#[test]
            fn $name() {
                super::$module::$name([Userspace; 2]);
            })*
        }

        mod kernel {
            use luthier_net_wireguard::Implementation::{Kernel, Userspace};
            $(#[test]
            fn $name() {
                if super::lab::has_kernel_wireguard() {
                    super::$module::$name([Kernel, Userspace]);
                    super::$module::$name([Userspace, Kernel]);
                    super::$module::$name([Kernel; 2]);
                }
            })*
        }
    };
}

scenarios! {
    contract::overlay_keeps_its_contract,
    leaks::marker_is_never_on_the_link_through_a_start_a_crash_and_lost_guards,
    leaks::change_from_vxlan_or_host_gateway_ends_traffic_in_the_clear,
    leaks::forged_source_is_dropped_in_the_tunnel_and_on_the_link,
    leaks::teardown_leaves_the_namespace_as_it_was,
    paths::pods_talk_directly_in_both_families_with_their_own_addresses,
    paths::nodes_behind_nat_talk_through_a_relay_that_sees_no_plaintext,
    paths::traffic_returns_after_a_nat_a_node_or_the_relay_has_changed,
    paths::both_ends_leave_a_lost_relay_and_return_to_the_direct_path,
    peers::removed_peer_loses_access_at_once,
    peers::connections_outlast_the_rotation_of_every_key,
    peers::wireguard_go_is_a_peer,
    peers::node_works_among_a_thousand_silent_peers,
    peers::taken_port_is_reported_and_pod_ranges_stay_blocked,
}

#[test]
fn example_joins_two_namespaces() {
    lab::require_prerequisites();
    two_nodes::main().unwrap();
}
