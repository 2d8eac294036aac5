//! The example with real containers in the guide to testing, which its doctest only compiles.

// Its `enable_containers!` serves all tests of this binary.
include!("guide_example.rs");

#[test]
fn example_of_the_guide_to_testing_runs() {
    let guide = include_str!("../../../../../docs/sdk/testing.md");
    let block = concat!(include_str!("guide_example.rs"), "```");
    assert!(
        guide.contains(block),
        "guide_example.rs differs from the guide"
    );

    super::user::unprivileged_blocking(|| main().unwrap());
}
