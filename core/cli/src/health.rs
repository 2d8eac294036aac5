//! The health checks of a server, read through its API, and the time limit of such queries.

use crate::{Failure, Outcome};
use futures::future::join_all;
use kube::{Client, client::Body};
use luthier_env::{Env, error_chain};
use luthier_kube::rules::diagnosis::{Blame, CheckList, FailedCheck};
use std::time::Duration;

/// Time limit for one request. Without a quorum, a client would retry for a minute.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The checks that a server lists.
#[derive(Debug, Default)]
pub(crate) struct Health {
    passed: Vec<String>,
    failed: Vec<FailedCheck>,
}

impl Health {
    pub(crate) async fn read(env: &Env, client: &Client) -> Outcome<Self> {
        let list = CheckList::parse(&get(env, client, "/healthz?verbose").await?);

        // The list withholds the causes, because everybody may read it.
        let explain = async |name: String| match get(
            env,
            client,
            &format!("/healthz/{name}?verbose"),
        )
        .await
        {
            Ok(text) => FailedCheck::parse(&name, &text),
            Err(why) => vec![FailedCheck::withheld(&name, why)],
        };
        let failed = join_all(list.failed.into_iter().map(explain)).await;
        let mut failed = Vec::from_iter(failed.into_iter().flatten());
        FailedCheck::remove_repeated(&mut failed);

        Ok(Self {
            passed: list.passed,
            failed,
        })
    }

    /// Iterates over the checks that fail by the fault of one party.
    pub(crate) fn failed(&self, blame: Blame) -> impl Iterator<Item = &FailedCheck> {
        self.failed.iter().filter(move |check| check.blame == blame)
    }

    /// Returns whether the server has the check `name`, which it does once its component runs.
    pub(crate) fn has(&self, name: &str) -> bool {
        let failed = self.failed.iter().map(|check| &check.name);
        self.passed.iter().chain(failed).any(|own| own == name)
    }
}

/// Returns the text of a health endpoint, which a failing check gives the status 500.
async fn get(env: &Env, client: &Client, path: &str) -> Outcome<String> {
    let request = http::Request::get(path).body(Body::empty())?;
    let exchange = async {
        let response = client.send(request).await?;
        let status = response.status();
        Ok::<_, kube::Error>((status, response.into_body().collect_bytes().await?))
    };
    let (status, body) = ask(env, exchange).await?;

    if !matches!(status.as_u16(), 200 | 500) {
        return Err(format!("{path} returned {status}").into());
    }
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Waits for the response to one request, and words its failure for a terminal.
pub(crate) async fn ask<T>(
    env: &Env,
    request: impl Future<Output = kube::Result<T>>,
) -> Outcome<T> {
    let response = env.timeout(REQUEST_TIMEOUT, request).await;
    let response = response.map_err(|_| format!("no response within {REQUEST_TIMEOUT:?}"))?;
    response.map_err(|error| match error {
        kube::Error::Api(status) => Failure::from(status.message),
        kube::Error::Service(cause) => error_chain(&*cause).into(),
        other => other.into(),
    })
}
