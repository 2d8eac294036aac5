//! The request that a probe leaves open while its server does not respond.

use futures::future::BoxFuture;
use std::future::pending;

/// The state of that request.
pub(super) enum OpenRequest<'a> {
    None,
    Waiting(BoxFuture<'a, ()>),
    Answered,
}

impl OpenRequest<'_> {
    /// Waits for the response, which is returned once. Cancel-safe.
    pub(super) async fn take_response(&mut self) {
        self.wait().await;
        *self = Self::None;
    }

    /// Awaits `run`, and meanwhile goes on with the request. One that stalled halfway would block a
    /// server with a single thread.
    pub(super) async fn beside<T>(&mut self, run: impl Future<Output = T>) -> T {
        let request = async {
            self.wait().await;
            pending().await
        };
        luthier_env::select! {
            output = run => output,
            never = request => never,
        }
    }

    async fn wait(&mut self) {
        match self {
            Self::None => pending().await,
            Self::Waiting(request) => request.await,
            Self::Answered => {}
        }
        *self = Self::Answered;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use luthier_env::Env;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn response_that_arrives_during_a_run_is_taken_once_after_it() {
        let env = Env::simulated(1);
        let mut open = OpenRequest::Waiting(Box::pin(env.sleep(Duration::from_secs(2))));

        open.beside(env.sleep(Duration::from_secs(1))).await;
        assert_eq!(open.take_response().now_or_never(), None);

        open.beside(env.sleep(Duration::from_secs(2))).await;
        assert_eq!(open.take_response().now_or_never(), Some(()));
        assert_eq!(open.take_response().now_or_never(), None);
    }
}
