//! The tests that mount are in `tests/system/standard_paths.rs`.

use super::Obstacle;

#[test]
fn occupied_path_is_reported_as_not_empty() {
    let obstacle = Obstacle::Occupied("/var/lib/kubelet".into());
    assert_eq!(obstacle.reason(), "NotEmpty");
}
