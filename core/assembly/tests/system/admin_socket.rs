//! The admin socket of a server, as another user sees it.

use luthier::{ControlPlane, env::Env};
use luthier_lab::require;
use std::{
    fs::{self, Permissions},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::Path,
    process::Command,
};

const NOBODY: u32 = 65534;

fn is_visible_to_another_user(path: &Path) -> bool {
    let mut test = Command::new("test");
    test.arg("-e").arg(path).uid(NOBODY).gid(NOBODY);
    test.status().unwrap().success()
}

#[tokio::test]
async fn admin_socket_is_reachable_only_by_the_owner_even_in_a_world_readable_directory() {
    require::root();
    let dir = tempfile::tempdir().unwrap();
    let admin = dir.path().join("admin");
    fs::create_dir(&admin).unwrap();
    for path in [dir.path(), admin.as_path()] {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    let builder = ControlPlane::builder(Env::real()).with_node_ip([127, 0, 0, 1]);
    let builder = builder.without_controllers().without_scheduler();
    let server = builder.data_dir(dir.path()).start().await.unwrap();

    let socket = admin.join("etcd.sock");
    assert!(socket.exists());
    assert!(!is_visible_to_another_user(&socket));
    assert_eq!(
        is_visible_to_another_user(&admin),
        is_visible_to_another_user(dir.path())
    );
    server.stop().await;
}
