//! The entry point of the processes that hold pods.

/// Runs a pod's shim and exits if this process was started as one. Otherwise returns immediately.
///
/// The built-in container runtimes start the current program again for each pod, as a small process
/// that outlives the worker. So a program that uses them calls this first in `main`, before it
/// reads its arguments or starts a thread. Without that call they refuse to start. A CRI daemon
/// starts the program in the same way, as the CNI plugin of the worker's network, and so does
/// the worker for the process that serves DNS in its absence. Without root, one more holds the
/// node's namespaces.
///
/// It covers every runtime that the features enable, and does nothing if they enable none.
///
/// ```
/// fn main() -> std::io::Result<()> {
///     luthier::run_if_asked();
///     tokio::runtime::Runtime::new()?.block_on(async {
///         // Start a control plane and a worker here.
///     });
///     Ok(())
/// }
/// ```
#[doc(alias = "shim")]
pub fn run_if_asked() {
    #[cfg(feature = "net-cni")]
    crate::cni::forward_if_asked();
    #[cfg(any(feature = "net-node", all(feature = "worker", feature = "net-linux")))]
    luthier_net_node::run_if_asked();
    #[cfg(feature = "user-namespaces")]
    luthier_rootless::run_if_asked();
    #[cfg(feature = "oci")]
    luthier_runtime_oci::run_if_asked();
    #[cfg(all(feature = "process", not(feature = "oci")))]
    luthier_runtime::shim::run_if_asked();
}
