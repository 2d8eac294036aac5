use luthier::cluster::api::{CertificateAuthority, Encryptor, TokenAuthenticator, TokenKey};
use luthier::cluster::{Builder, ControlPlane, Env};
use luthier::store::Store;
use std::{error::Error, fs, path::Path, sync::Arc};

/// Returns the builder of a replica, whose keys are in the folder `keys`.
fn replica(env: Env, store: Arc<dyn Store>, keys: &Path) -> Result<Builder, Box<dyn Error>> {
    let read = |name| fs::read_to_string(keys.join(name));
    let authority = CertificateAuthority::from_pem(&read("ca.crt")?, &read("ca.key")?)?;
    let tokens = TokenAuthenticator::new(Arc::new(TokenKey::from_pem(&read("token.key")?)?));
    let secrets_key = fs::read(keys.join("secrets.key"))?;
    let encryptor = Encryptor::new(env.clone(), secrets_key.as_slice().try_into()?);

    Ok(ControlPlane::builder(env)
        .without_workloads()
        .with_store(store)
        .with_authority(Arc::new(authority))
        .with_api(|api| api.with_encryptor(encryptor).with_token_authenticator(tokens)))
}
