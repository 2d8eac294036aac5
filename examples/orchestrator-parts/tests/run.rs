//! Runs the example, which asserts its own effect.

#[test]
fn batch_system_survives_the_loss_of_a_master_and_a_host() {
    let mut example =
        std::process::Command::new(env!("CARGO_BIN_EXE_luthier-example-orchestrator-parts"));
    assert!(example.status().unwrap().success());
}
