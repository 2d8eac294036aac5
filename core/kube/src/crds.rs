//! Installation of CustomResourceDefinitions.

mod narrowing;

use crate::{
    ApiError, Error, ErrorKind,
    reflector::{describe, with_timeout},
    requests::{ABSENT_VERSION, decode},
    target::Target,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Client;
use luthier_env::{Backoff, Env};
use luthier_macros::compiled_once;
use serde_json::Value;
use std::time::Duration;

const FIELD_MANAGER: &str = "luthier";
/// Time limit for one definition.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Creates or updates CustomResourceDefinitions, and waits until each is established.
///
/// `K::crd()` of `kube::CustomResourceExt` returns the definition of a derived type. The client
/// needs `create`, `patch` and `get` on `customresourcedefinitions`, or only `patch` if they are
/// already established. Server errors and lost connections are retried, and a definition that is
/// being deleted is created again afterwards.
///
/// # Guarantees
/// A stored definition is never narrowed, since the server would then drop its users' data, for
/// example after a rollback. If yours lacks a version, field, type, enum value or subresource of the
/// stored one, it is installed with that part, and a warning names it. The rules of validation are
/// always yours. [`replace_crds`] narrows a definition.
///
/// # Errors
/// Fails if the server rejects a definition, its names conflict with those of another, or it is not
/// established within 60 s. One that adds to the stored definition must have its storage version.
pub async fn install_crds(
    env: &Env,
    client: &Client,
    definitions: impl IntoIterator<Item = CustomResourceDefinition>,
) -> Result<(), Error> {
    for definition in Vec::from_iter(definitions) {
        install(
            env,
            client,
            &serde_json::json!(definition),
            Narrowing::Never,
        )
        .await?;
    }
    Ok(())
}

/// Installs definitions like [`install_crds`], exactly as they are given.
///
/// # Caveats
/// The server drops the fields that a definition no longer has from each object that it reads or
/// writes. Installing the earlier definition again does not bring them back.
///
/// # Errors
/// As for [`install_crds`].
pub async fn replace_crds(
    env: &Env,
    client: &Client,
    definitions: impl IntoIterator<Item = CustomResourceDefinition>,
) -> Result<(), Error> {
    for definition in Vec::from_iter(definitions) {
        install(
            env,
            client,
            &serde_json::json!(definition),
            Narrowing::Allowed,
        )
        .await?;
    }
    Ok(())
}

/// Whether an installation may remove anything from the stored definition.
#[derive(Copy, Clone, PartialEq)]
pub(crate) enum Narrowing {
    Never,
    Allowed,
}

#[compiled_once]
pub(crate) async fn install(
    env: &Env,
    client: &Client,
    definition: &Value,
    narrowing: Narrowing,
) -> Result<(), Error> {
    let name = definition["metadata"]["name"].as_str().unwrap_or_default();
    let fail = |kind, cause: String| {
        let subject = format!("the CustomResourceDefinition {name:?}");
        Err(Error::new(kind, "install", subject, cause))
    };
    if name.is_empty() {
        return fail(ErrorKind::Invalid, "it has no metadata.name".to_owned());
    }
    let target = Target::new::<CustomResourceDefinition>(client, &(), None, name);
    let deadline = env.now() + INSTALL_TIMEOUT;
    let mut is_applied = false;
    let mut backoff = Backoff::new(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
    // Polling needs no permission to watch, and starts again by itself after any failure.
    loop {
        let request = async {
            if is_applied {
                return decode(&target.get().await?);
            }
            apply(&target, definition, narrowing).await
        };
        let cause = match with_timeout::<Value>(env, REQUEST_TIMEOUT, request).await {
            Ok(stored) => {
                let was_applied = std::mem::replace(&mut is_applied, true);
                match state_of(&stored) {
                    State::Established => return Ok(()),
                    // The response to the apply has the conditions of the earlier definition.
                    State::Conflict(why) if was_applied => return fail(ErrorKind::Rejected, why),
                    State::Deleting => "it is being deleted".to_owned(),
                    State::Conflict(_) | State::Pending => "it is not established".to_owned(),
                }
            }
            Err(e) if is_applied && e.is_not_found() => {
                is_applied = false;
                "it was deleted".to_owned()
            }
            Err(e) if is_transient(&e) => describe(&e),
            Err(e) => return fail(ErrorKind::Rejected, describe(&e)),
        };
        if env.now() >= deadline {
            let cause = format!("after {INSTALL_TIMEOUT:?}: {cause}");
            return fail(ErrorKind::Timeout, cause);
        }
        env.sleep(backoff.next_delay()).await;
    }
}

/// Applies `definition`, with the stored parts that `narrowing` keeps, and returns what is stored.
async fn apply(
    target: &Target<'_>,
    definition: &Value,
    narrowing: Narrowing,
) -> Result<Value, kube::Error> {
    if narrowing == Narrowing::Allowed {
        return decode(target.apply(FIELD_MANAGER, definition).await?.text());
    }
    let stored = target.read_by(target.patch_nothing().await).await?;
    let stored: Value = stored
        .as_deref()
        .map(decode)
        .transpose()?
        .unwrap_or_default();
    let widened = narrowing::widened(definition, &stored)?;
    if !widened.lacking.is_empty() {
        let name = definition["metadata"]["name"].as_str();
        tracing::warn!(
            name,
            "the stored CustomResourceDefinition keeps what this program's lacks: {}; to remove \
             that and its data, use `with_replaced_crd` or `replace_crds`",
            widened.lacking.join(", ")
        );
    }

    // After a conflict the caller starts again, with the definition that is stored then.
    let mut wanted = widened.definition;
    let version = stored["metadata"]["resourceVersion"].as_str();
    wanted["metadata"]["resourceVersion"] = version.unwrap_or(ABSENT_VERSION).into();
    decode(target.apply(FIELD_MANAGER, &wanted).await?.text())
}

enum State {
    Established,
    Pending,
    Deleting,
    Conflict(String),
}

fn state_of(definition: &Value) -> State {
    let condition = |type_: &str, status: &str| {
        let mut all = definition["status"]["conditions"].as_array()?.iter();
        all.find(|c| c["type"] == type_ && c["status"] == status)
    };
    if !definition["metadata"]["deletionTimestamp"].is_null() {
        State::Deleting
    } else if let Some(refusal) = condition("NamesAccepted", "False") {
        let message = refusal["message"].as_str().unwrap_or_default();
        State::Conflict(format!("its names are not accepted: {message}"))
    } else if condition("Established", "True").is_some() {
        State::Established
    } else {
        State::Pending
    }
}

fn is_transient(error: &kube::Error) -> bool {
    match error.status() {
        Some(code) => matches!(code, 408 | 409 | 429 | 500..),
        None => !matches!(error, kube::Error::BuildRequest(_)),
    }
}
