use super::*;

#[tokio::test]
async fn listening_makes_a_world_readable_admin_directory_private() {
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
}
