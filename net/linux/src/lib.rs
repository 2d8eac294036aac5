//! Pod networks and Services on Linux, through netlink and nftables.
