//! The future of [`Env::timeout`].

use super::{Elapsed, Env};
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

pin_project_lite::pin_project! {
    /// Not an `async fn`, whose state would hold `work` twice: as the argument and as the future
    /// that it awaits. Each nested timeout would then double the size of a task.
    pub(super) struct Timeout<'env, F> {
        env: &'env Env,
        limit: Duration,
        #[pin]
        work: Option<F>,
        // Set once `work` has had to wait.
        timer: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    }
}

impl<'env, F> Timeout<'env, F> {
    pub(super) fn new(env: &'env Env, limit: Duration, work: F) -> Self {
        Self {
            env,
            limit,
            work: Some(work),
            timer: None,
        }
    }
}

impl<F: Future> Future for Timeout<'_, F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let deadline = this.timer.is_none().then(|| this.env.now() + *this.limit);

        let work = this.work.as_mut().as_pin_mut();
        let work = work.expect("a timeout should not be polled after it has ended");
        let result = match work.poll(cx) {
            Poll::Ready(output) => Ok(output),
            Poll::Pending => {
                if let Some(deadline) = deadline {
                    *this.timer = Some(this.env.sleep_until(deadline));
                }
                if let Some(timer) = this.timer {
                    ready!(timer.as_mut().poll(cx));
                }
                Err(Elapsed)
            }
        };

        this.work.set(None);
        *this.timer = None;
        Poll::Ready(result)
    }
}
