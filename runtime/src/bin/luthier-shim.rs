//! A minimal shim that starts only host programs. Tests use it too.

fn main() {
    luthier_runtime::shim::run_if_asked();
    eprintln!("luthier-shim is started by the agent for each pod and cannot be run directly");
    std::process::exit(2);
}
