//! The stored keys for service account tokens, as openssl reads them.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use luthier_env::Env;
use luthier_lab::require;
use luthier_pki::{PkiDir, TokenKey};
use std::process::Command;

/// Clusters record the id, so it must never change for a stored key.
#[tokio::test]
async fn openssl_accepts_generated_keys_and_agrees_on_their_ids() {
    for generate in [TokenKey::generate, TokenKey::generate_rsa] {
        let folder = tempfile::tempdir().unwrap();
        let pki = PkiDir::open_with(Env::real(), folder.path(), generate).unwrap();
        let key = pki.token_key();
        let openssl = |args: &[&str]| {
            let mut command = Command::new(require::program("openssl"));
            command.args(["pkey", "-in", "token-key.pem"]).args(args);
            command.current_dir(&folder).output().unwrap().stdout
        };

        assert_eq!(openssl(&["-check", "-noout"]), b"Key is valid\n");
        let public = openssl(&["-pubout", "-outform", "DER"]);
        let digest = ring::digest::digest(&ring::digest::SHA256, &public);
        assert_eq!(key.id(), URL_SAFE_NO_PAD.encode(digest));
        let pkcs8 = String::from_utf8(openssl(&[])).unwrap();
        assert_eq!(TokenKey::from_pem(&pkcs8).unwrap().jwk(), key.jwk());
    }
}
