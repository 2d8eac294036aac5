//! The `get` command of Docker's credential helpers (docker/docker-credential-helpers: client).

use super::{
    Fault,
    calls::{Call, Calls},
    keyring::field,
    program,
};
use luthier_env::Env;
use luthier_runtime::{Auth, ImageReference};
use serde_json::{Map, Value};
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which an answer is reused: enough for replicas that start together, and less than
/// the back-off of a failed pull.
const KEEP: Duration = Duration::from_secs(5);
/// The name under which `docker login` stores the credentials for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";
const NOT_FOUND: &str = "credentials not found in native keychain";
/// The user name that marks a secret as an identity token.
const TOKEN_USER: &str = "<token>";

/// Asks `docker-credential-NAME` for the credentials of an image's registry.
pub(super) fn call(
    env: &Env,
    calls: &Calls<Option<Auth>>,
    name: &str,
    image: &ImageReference,
) -> Call<Option<Auth>> {
    let program = format!("docker-credential-{name}");
    let server = match image.registry.as_str() {
        "docker.io" => DOCKER_HUB.to_owned(),
        other => other.to_owned(),
    };
    let key = format!("{server} {program}");
    let own_env = env.clone();
    calls.join(env, key, KEEP, async move {
        let answer = get(&own_env, &program, &server).await;
        answer.map_err(|fault| fault.of(format_args!("the credential helper {program}")))
    })
}

async fn get(env: &Env, program: &str, server: &str) -> Result<Option<Auth>, Fault> {
    // It would be a path, and not a name to look up in PATH
    if program.contains('/') {
        return Err(Fault::new("has a slash in its name", ""));
    }
    let mut command = Command::new(program);
    command.arg("get");
    let output = program::run(env, command, server.as_bytes(), TIMEOUT).await?;

    if !output.status.success() {
        // Helpers report errors on standard output
        if String::from_utf8_lossy(&output.stdout).contains(NOT_FOUND) {
            return Ok(None);
        }
        let message = [&output.stdout[..], &output.stderr[..]].concat();
        return Err(program::failure(&output, &message));
    }

    // The decoder's error may quote a secret
    let answer: Map<String, Value> = serde_json::from_slice(&output.stdout)
        .map_err(|_| Fault::new("did not print a JSON object", ""))?;
    let text = |name| {
        field(&answer, name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    Ok(match (text("Username"), text("Secret")) {
        (_, "") => None,
        (TOKEN_USER, token) => Some(Auth::Identity(token.into())),
        (user, password) => Some(Auth::Basic(user.into(), password.into())),
    })
}
