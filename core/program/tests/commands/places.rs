//! The commands with work that has a kept place.

use crate::sandbox::{Sandbox, assert_has, until};
use serde_json::Value;

/// A game that adds a line to its disk at each start, and then prints the number of lines.
const WORLD: &str = "name: world\nspec: {persistent: true, command: [sh, -c, \
    'cd $LUTHIER_PLACE; echo >>starts; grep -c ^ starts; exec sleep 600']}\n";

fn describe(sandbox: &Sandbox) -> Value {
    serde_json::from_str(&sandbox.sh("arena describe world --json")).unwrap()
}

/// Waits for the run of this number, and returns the starts that its disk has seen.
fn starts_at_run(sandbox: &Sandbox, run: u64) -> u32 {
    until("the run has written", || {
        let work = describe(sandbox);
        work["runs"] == run
            && work["state"] == "running"
            && !sandbox.sh("arena logs world").is_empty()
    });
    sandbox.sh("arena logs world").trim().parse().unwrap()
}

#[test]
fn drain_ends_while_the_place_is_kept_and_only_relocate_destroys_the_disk() {
    let sandbox = Sandbox::new();
    let mut dev = sandbox.dev("");
    sandbox.write("game.yaml", WORLD);
    sandbox.sh("arena apply game.yaml");
    assert_eq!(starts_at_run(&sandbox, 1), 1);

    assert_eq!(sandbox.sh("arena drain dev"), "drained the agent dev\n");
    let drained = describe(&sandbox);
    assert_eq!([&drained["state"], &drained["agent"]], ["pending", "dev"]);
    assert_eq!(drained["unconfirmed"], Value::Array(vec![]));
    sandbox.sh("arena resume dev");
    assert_eq!(starts_at_run(&sandbox, 2), 2);

    assert_has(&sandbox.sh("arena relocate --help"), "destroys its disk");
    assert_has(
        &sandbox.fails(1, "arena relocate typo"),
        "there is no work \"typo\"",
    );
    assert_eq!(sandbox.sh("arena relocate world"), "world relocated\n");
    assert_eq!(starts_at_run(&sandbox, 3), 1);
    assert!(describe(&sandbox)["fence"].as_u64() > drained["fence"].as_u64());

    assert!(dev.stop());
    assert_eq!(sandbox.sh("ls -A tmp"), "");
}

#[test]
fn disk_in_a_data_directory_lasts_until_the_next_start_of_dev() {
    let sandbox = Sandbox::new();
    let mut dev = sandbox.dev("--data-dir state");
    sandbox.write("game.yaml", WORLD);
    sandbox.sh("arena apply game.yaml");
    assert_eq!(starts_at_run(&sandbox, 1), 1);
    assert!(dev.stop());

    let _dev = sandbox.dev("--data-dir state");
    assert_eq!(starts_at_run(&sandbox, 2), 2);
}
