//! An encrypted mesh between nodes, with WireGuard.
