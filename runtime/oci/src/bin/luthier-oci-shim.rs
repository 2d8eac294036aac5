//! A minimal shim that starts OCI containers and host programs.

fn main() {
    luthier_runtime_oci::run_if_asked();
    eprintln!("luthier-oci-shim is started by the agent for each pod and cannot be run directly");
    std::process::exit(2);
}
