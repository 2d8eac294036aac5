//! Runs the crate's example.

#[path = "../examples/two_pods.rs"]
mod two_pods;

#[test]
fn example_connects_two_namespaces_through_a_service() {
    let nft = luthier_net_linux::Nft::find(&luthier_env::Env::real());
    if !nix::unistd::geteuid().is_root() || nft.is_err() {
        eprintln!("SKIPPED the example of two pods: it needs root and nft");
        return;
    }
    two_pods::main().unwrap();
}
