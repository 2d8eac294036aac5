use super::*;
use std::{os::unix::process::CommandExt, process::Command};

const NOBODY: u32 = 65534;

#[tokio::test]
async fn admin_socket_is_reachable_only_by_the_owner_even_in_a_world_readable_directory() {
    let dir = tempfile::tempdir().unwrap();
    let admin = dir.path().join(DIRECTORY);
    fs::create_dir(&admin).unwrap();
    for path in [dir.path(), admin.as_path()] {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    let data = DataDir::open(dir.path()).unwrap();
    let _listener = listen(&data, STORE_SOCKET).unwrap();

    assert_eq!(
        fs::metadata(&admin).unwrap().permissions().mode() & 0o777,
        0o700
    );
    let directory = File::open(&admin).unwrap();
    UnixStream::connect(socket(&directory, STORE_SOCKET))
        .await
        .unwrap();
    if !nix::unistd::geteuid().is_root() {
        return eprintln!("SKIPPED the admin socket as another user: it needs root");
    }
    let is_visible = |path: &Path| {
        let mut test = Command::new("test");
        test.arg("-e").arg(path).uid(NOBODY).gid(NOBODY);
        test.status().unwrap().success()
    };
    assert!(!is_visible(&admin.join(STORE_SOCKET)));
    assert_eq!(is_visible(&admin), is_visible(dir.path()));
}
