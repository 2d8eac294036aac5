use super::*;
use luthier_pki::{ControlPlaneKeys, PkiDir};
use luthier_store::MemoryStore;
use std::path::Path;
use tempfile::{TempDir, tempdir};

/// More than two pages.
const SECRETS: usize = 70;

fn server(env: &Env, store: Arc<dyn Store>, dir: &Path) -> Rotation {
    let pki = PkiDir::open(env.clone(), dir).unwrap();
    Rotation {
        env: env.clone(),
        store,
        raft: None,
        keyring: Keyring::open(env, &pki, dir).unwrap(),
    }
}

async fn filled() -> (Rotation, TempDir) {
    let (env, dir) = (Env::simulated(1), tempdir().unwrap());
    let first = server(&env, Arc::new(MemoryStore::new(&env)), dir.path());
    for n in 0..SECRETS {
        let key = format!("{SECRETS_PREFIX}a/{n}");
        let value = first.keyring.encryptor().seal(key.as_bytes(), b"text");
        first.store.put(key, value).await.unwrap();
    }
    (first, dir)
}

async fn counts(server: &Rotation) -> (usize, usize, usize) {
    let status = server.scan(Stale::Count).await.unwrap();
    (status.current, status.stale, status.unreadable)
}

#[tokio::test(start_paused = true)]
async fn rotated_secret_is_readable_with_an_older_pki_but_not_with_the_old_key_alone() {
    let ((first, dir), backup) = (filled().await, tempdir().unwrap());
    ControlPlaneKeys::load(dir.path())
        .unwrap()
        .save(backup.path())
        .unwrap();
    let (once, twice) = (first.rotate().await.unwrap(), first.rotate().await.unwrap());
    assert_ne!(once.active_key, twice.active_key);
    assert_eq!(twice.current, SECRETS);

    let kv = first.store.list(SECRETS_PREFIX).await.unwrap().1.remove(0);
    let read = || {
        let away = server(&first.env, first.store.clone(), backup.path());
        away.keyring.encryptor().unseal(&kv.key, &kv.value)
    };
    assert_eq!(read().unwrap(), "text");
    std::fs::remove_file(backup.path().join("authority.pem")).unwrap();
    read().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn other_server_finishes_an_interrupted_rotation_and_rewrites_a_late_secret() {
    let (first, dir) = filled().await;
    let (env, store) = (&first.env, &first.store);
    env.spawn("other", server(env, store.clone(), dir.path()).run(None))
        .detach();
    env.sleep(SETTLE_TIME * 2).await;
    let late = store.list(SECRETS_PREFIX).await.unwrap().1.remove(0);
    store.put(KEY, r#"{"version":1,"salt":7}"#).await.unwrap();
    env.sleep(SETTLE_TIME / 2).await;
    store.put(late.key, late.value).await.unwrap();
    assert_eq!(counts(&first).await, (SECRETS - 1, 1, 0));
    env.sleep(SETTLE_TIME).await;
    assert_eq!(counts(&first).await, (SECRETS, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn key_that_cannot_be_saved_is_retried_and_survives_a_new_authority() {
    let (first, dir) = filled().await;
    let obstacle = dir.path().join("rotated-keys.json");
    std::fs::create_dir(&obstacle).unwrap();
    first.rotate().await.unwrap();
    first.catch_up().await.unwrap_err();
    std::fs::remove_dir(&obstacle).unwrap();
    first.catch_up().await.unwrap();
    std::fs::remove_file(dir.path().join("authority.pem")).unwrap();
    let restarted = server(&first.env, first.store.clone(), dir.path());
    assert_eq!(counts(&restarted).await, (0, SECRETS, 0));
}

#[tokio::test(start_paused = true)]
async fn rotated_secrets_survive_a_new_authority_and_damaged_ones_are_left_alone() {
    let (first, dir) = filled().await;
    first
        .store
        .put(format!("{SECRETS_PREFIX}a/bad"), "luthier:aesgcm:0:")
        .await
        .unwrap();
    first.rotate().await.unwrap();
    std::fs::remove_file(dir.path().join("authority.pem")).unwrap();
    let restarted = server(&first.env, first.store.clone(), dir.path());
    assert_eq!(counts(&restarted).await, (0, SECRETS, 1));
    restarted.catch_up().await.unwrap();
    assert_eq!(counts(&restarted).await, (SECRETS, 0, 1));
}
