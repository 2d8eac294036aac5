use tokio_util::sync::CancellationToken;

/// A cancellation token that signals tasks to stop.
///
/// Clones share one state. Cancelling a token cancels each [`child`](Self::child), but cancelling a
/// child does not affect its parent.
///
/// ```
/// let parent = luthier_env::Cancel::new();
/// let child = parent.child();
/// parent.cancel();
/// assert!(child.is_cancelled());
/// ```
#[derive(Clone, Debug, Default)]
#[doc(alias = "CancellationToken")]
pub struct Cancel(CancellationToken);

impl Cancel {
    /// Creates a token that is not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a token that is cancelled with this one and can also be cancelled on its own.
    pub fn child(&self) -> Self {
        Self(self.0.child_token())
    }

    /// Permanently cancels this token and all its children.
    pub fn cancel(&self) {
        self.0.cancel();
    }

    /// Returns whether [`cancel`](Self::cancel) was called on this token or an ancestor.
    pub fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Waits until the token is cancelled. The future is cancel safe.
    pub fn cancelled(&self) -> impl Future<Output = ()> + Send + 'static {
        self.0.clone().cancelled_owned()
    }
}

/// A guard that cancels its token when it is dropped.
#[derive(Debug, Default)]
pub struct CancelOnDrop(pub Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
