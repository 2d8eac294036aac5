//! The servers to which a client can fail over.

/// The addresses of a cluster's servers: those given, and those learned from the cluster.
#[derive(Clone, Debug)]
pub struct KnownServers<A> {
    given: Vec<A>,
    learned: Vec<A>,
    /// The one to try first.
    current: Option<A>,
}

impl<A: Clone + PartialEq> KnownServers<A> {
    /// The number of learned addresses that are kept.
    pub const MAX_LEARNED: usize = 16;

    /// Creates a list that always has the addresses `given`.
    pub fn new(given: Vec<A>) -> Self {
        Self {
            given,
            learned: Vec::new(),
            current: None,
        }
    }

    /// Returns the given addresses.
    pub fn given(&self) -> &[A] {
        &self.given
    }

    /// Returns the learned addresses. Those that were live most recently come first.
    pub fn learned(&self) -> &[A] {
        &self.learned
    }

    /// Returns the given addresses, followed by the others.
    pub fn all(&self) -> Vec<A> {
        let learned = self.learned.iter().filter(|one| !self.given.contains(one));
        self.given.iter().chain(learned).cloned().collect()
    }

    /// Returns all addresses for a [`Search`](crate::Search), starting with the one in use.
    pub fn order(&self) -> Vec<A> {
        let mut order = self.all();
        let current = self.current.as_ref();
        let first = order.iter().position(|one| Some(one) == current);
        order.rotate_left(first.unwrap_or(0));
        order
    }

    /// Makes `server` the one in use.
    pub fn select(&mut self, server: A) {
        self.current = Some(server);
    }

    /// Moves on from `server` to the next one, unless a concurrent request has done so already.
    pub fn pass_over(&mut self, server: &A) {
        if let [first, next, ..] = &self.order()[..]
            && first == server
        {
            self.select(next.clone());
        }
    }

    /// Replaces the learned addresses with those of all `members`, live or not. An empty list is
    /// ignored.
    pub fn replace(&mut self, members: &[A]) {
        if !members.is_empty() {
            self.learned.clear();
            self.learn(members);
        }
    }

    /// Adds the addresses of the `live` servers, and returns whether any of them is new.
    /// A server that is down may return, so an address is dropped only to stay within the limit.
    pub fn learn(&mut self, live: &[A]) -> bool {
        let live = &live[..live.len().min(Self::MAX_LEARNED)];
        if live.iter().all(|one| self.learned.contains(one)) {
            return false;
        }
        self.learned.retain(|one| !live.contains(one));
        self.learned.splice(..0, live.iter().cloned());
        self.learned.truncate(Self::MAX_LEARNED);
        true
    }
}
