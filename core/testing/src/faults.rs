//! Faults of the API, chosen by verb and resource.

mod exchange;
mod expiry;
mod frames;
mod rule;
mod trace;
mod traffic;
mod watch;

#[cfg(feature = "containers")]
pub(super) use exchange::failure_status;
pub(super) use exchange::{BoxError, Origin};
pub(super) use trace::{Trace, TracedRequest, accepts_stale, resource_of};
pub(super) use traffic::{Gap, Traffic};

use super::{Request, Result, TestCluster, needed_rights::Servers, report::failure};
use kube::Client;
use luthier_apiserver::{ApiServer, extend::Kind};
use luthier_env::{Env, lock};
use rule::{Effect, Rule, Selector};
use std::{
    fmt,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

/// The rules that make chosen requests fail, returned by [`TestCluster::faults`].
///
/// A rule applies to every [`Process`](super::Process), unless [`by`](Selection::by) names an
/// actor. It never applies to [`TestCluster::client`] or to the cluster's own components. A rule
/// that never fires fails the test, unless it is [`optional`](Fault::optional).
///
/// Delays of several rules add up. Otherwise the oldest rule that is due decides a request.
///
/// ```
/// use k8s_openapi::api::core::v1::Pod;
/// use luthier::testing::{Identity, TestCluster};
///
/// TestCluster::builder().api_only().run(1, async |c| {
///     c.faults().on("list", "pods").by("ann").fail(503).times(1);
///     let pods = kube::Api::<Pod>::all(c.client_as("ann", Identity::admin()));
///     assert!(pods.list(&Default::default()).await.is_err());
///     assert!(pods.list(&Default::default()).await.is_ok());
///     Ok(())
/// });
/// ```
#[derive(Clone, Debug)]
pub struct Faults(Arc<Owner>);

/// The part of [`Faults`] that no client or task holds, so that it is dropped with the cluster.
struct Owner {
    traffic: Arc<Traffic>,
    servers: Servers,
    /// The replacement of the test's own client.
    test_client: OnceLock<Client>,
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.traffic, f)
    }
}

/// A choice of requests, which becomes a [`Fault`] once it is given an effect.
#[derive(Debug)]
#[must_use = "a selection does nothing without an effect, such as fail(500)"]
pub struct Selection {
    traffic: Arc<Traffic>,
    selector: Selector,
}

/// A rule that is in force. Dropping the handle leaves it so.
#[derive(Clone, Debug)]
pub struct Fault {
    traffic: Arc<Traffic>,
    index: usize,
}

impl Faults {
    /// Selects the requests with `verb` on `resource`, both spelled as in RBAC.
    ///
    /// | argument | forms |
    /// |---|---|
    /// | `verb` | `get`, `list`, `watch`, `create`, `update`, `patch` (also an apply), `delete`, `deletecollection`, `*` |
    /// | `resource` | `sites` (without its subresources), `sites/status`, `sites/*` (with them), `sites.example.com`, `*` |
    ///
    /// # Panics
    /// Panics if the cluster does not serve that verb on that resource. To select a custom resource
    /// before its definition is installed, give its group: `sites.example.com/status`.
    #[track_caller]
    pub fn on(&self, verb: &str, resource: &str) -> Selection {
        match Selector::parse(verb, resource, &self.kinds()) {
            Ok(selector) => Selection {
                traffic: self.0.traffic.clone(),
                selector,
            },
            Err(cause) => panic!("cannot inject a fault on({verb:?}, {resource:?}): {cause}"),
        }
    }

    /// Ends every rule. Those that never fired still fail the test.
    pub fn clear(&self) {
        for rule in &mut self.0.traffic.lock().rules {
            rule.is_removed |= !rule.selector.is_planned;
        }
    }

    /// Selects requests of `process` for a search, which the scenario cannot clear and need not
    /// meet. The resource may be served later, and belongs to the core group unless it names one.
    pub(super) fn planned(&self, process: &str, verb: &str, resource: &str) -> Result<Selection> {
        let selection = Selection {
            traffic: self.0.traffic.clone(),
            selector: Selector::parse(verb, resource, &[])?.planned(),
        };
        Ok(selection.by(process))
    }

    pub(super) fn new(env: Env) -> Self {
        let servers = Servers::default();
        Self(Arc::new(Owner {
            traffic: Arc::new(Traffic::new(env, servers.clone())),
            servers,
            test_client: OnceLock::new(),
        }))
    }

    /// Returns a client whose requests are logged and subject to the rules for `actor`.
    pub(super) fn wrap(&self, actor: &str, client: Client) -> Client {
        exchange::wrap(self.0.traffic.clone(), actor, client)
    }

    /// Records that `actor` is authorized as `user`.
    pub(super) fn add_user(&self, actor: &str, user: &str) {
        let users = &mut self.0.traffic.lock().users;
        users.insert(actor.to_owned(), user.to_owned());
    }

    /// Returns the client that replaces the test's own, if there is one.
    pub(super) fn test_client(&self) -> Option<&Client> {
        self.0.test_client.get()
    }

    /// Replaces the test's own client. Only the first call has an effect.
    pub(super) fn replace_test_client(&self, client: Client) {
        self.0.test_client.get_or_init(|| client);
    }

    /// Adds a master whose resources rules may name.
    pub(super) fn add_server(&self, api: &ApiServer) {
        let mut servers = lock(&self.0.servers);
        servers.retain(|server| server.strong_count() > 0);
        servers.push(Arc::downgrade(api.server()));
    }

    /// Returns the kinds of all masters, the latest master's first.
    pub(super) fn kinds(&self) -> Vec<Arc<Kind>> {
        let mut kinds = vec![];
        for server in lock(&self.0.servers).iter().rev().filter_map(Weak::upgrade) {
            kinds.extend(server.kinds().iter().cloned());
        }
        kinds
    }

    pub(super) fn traffic(&self) -> &Arc<Traffic> {
        &self.0.traffic
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if std::thread::panicking() || self.traffic.lock().is_verified {
            return;
        }
        if let Err(problems) = self.traffic.verify() {
            panic!("{problems}\n(If the test returned an error, this panic hides it.)");
        }
    }
}

impl Selection {
    /// Keeps only requests for the object `name`. Several calls select several objects.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.selector.names.push(name.into());
        self
    }

    /// Keeps only requests in `namespace`. Several calls select several namespaces.
    pub fn in_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.selector.namespaces.push(namespace.into());
        self
    }

    /// Keeps only the requests of one process, of one actor of [`TestCluster::client_as`], or of
    /// the real pods of the ServiceAccount `NAMESPACE/NAME`. Several calls select several of them.
    pub fn by(mut self, actor: impl Into<String>) -> Self {
        self.selector.actors.push(actor.into());
        self
    }

    /// Responds with the HTTP status `code`. The request does not reach the API.
    ///
    /// The caller sees every such error. Unlike a client from a kubeconfig, those of a test cluster
    /// do not retry 429, 503 and 504 themselves.
    ///
    /// # Panics
    /// Panics unless `code` is from 400 to 599.
    #[track_caller]
    pub fn fail(self, code: u16) -> Fault {
        assert!(
            (400..600).contains(&code),
            "cannot fail a request with {code}: expected a status from 400 to 599"
        );
        self.add(Effect::Fail(code))
    }

    /// Lets the request take effect, and then resets the connection.
    #[doc(alias = "lose_answer")]
    pub fn lose_response(self) -> Fault {
        self.add(Effect::LoseResponse)
    }

    /// Holds the request back for `delay`. That of a process arrives even if its caller has timed
    /// out meanwhile.
    pub fn delay(self, delay: Duration) -> Fault {
        self.add(Effect::Delay(delay))
    }

    /// Delivers each watch event `lag` late and in order, so that caches are stale. It also applies
    /// to watches that are already open. [`Fault::after`] and [`Fault::times`] count events.
    ///
    /// # Panics
    /// Panics unless the verb is `watch` or `*`.
    #[track_caller]
    pub fn lag_watch(self, lag: Duration) -> Fault {
        self.require_watch("lag_watch");
        self.add(Effect::LagWatch(lag))
    }

    /// Ends the open watches with 410 Gone, or the next one if none is open, so that the client
    /// must list again: the version that it has reached stays expired.
    /// [`Fault::after`] counts events, and [`Fault::times`] counts watches.
    ///
    /// # Panics
    /// Panics unless the verb is `watch` or `*`.
    #[track_caller]
    pub fn expire_watch(self) -> Fault {
        self.require_watch("expire_watch");
        self.add(Effect::ExpireWatch)
    }

    /// Drops a watch event and all that follow it, and ends that watch with 410 Gone `gap` later.
    /// The client lists again, since its version stays expired, and never sees the states in
    /// between. [`Fault::after`] counts events, and [`Fault::times`] counts gaps.
    ///
    /// # Panics
    /// Panics unless the verb is `watch` or `*`.
    #[track_caller]
    pub fn miss_events(self, gap: Duration) -> Fault {
        self.require_watch("miss_events");
        self.add(Effect::MissEvents(gap))
    }

    #[track_caller]
    fn require_watch(&self, effect: &str) {
        let verb = &self.selector.verb;
        assert!(
            verb == "watch" || verb == "*",
            "{effect} needs the verb \"watch\", not {verb:?}"
        );
    }

    fn add(self, effect: Effect) -> Fault {
        Fault {
            index: self.traffic.add(Rule::new(self.selector, effect)),
            traffic: self.traffic,
        }
    }
}

impl Fault {
    /// Ends the rule once it has fired `count` times. By default it fires until it is removed.
    ///
    /// # Panics
    /// Panics if `count` is 0.
    #[track_caller]
    pub fn times(self, count: usize) -> Self {
        assert!(count > 0, "a fault with times(0) would never fire");
        self.change(|rule| rule.times = Some(count))
    }

    /// Lets the first `count` selected requests pass.
    pub fn after(self, count: usize) -> Self {
        self.change(|rule| rule.after = count)
    }

    /// Lets the test pass even if the rule never fires.
    pub fn optional(self) -> Self {
        self.change(|rule| rule.is_optional = true)
    }

    /// Returns how often the rule has fired.
    pub fn hits(&self) -> usize {
        self.traffic.lock().rules[self.index].hits
    }

    /// Ends the rule. If it never fired, it still fails the test.
    pub fn remove(&self) {
        self.traffic.lock().rules[self.index].is_removed = true;
    }

    /// Returns the path of the object for which the rule first fired, which is empty for a list.
    pub(super) fn first_target(&self) -> Option<String> {
        self.traffic.lock().rules[self.index].first_target.clone()
    }

    fn change(self, change: impl FnOnce(&mut Rule)) -> Self {
        change(&mut self.traffic.lock().rules[self.index]);
        self.traffic.rules_changed.notify_waiters();
        self
    }
}

impl TestCluster {
    /// Returns the latest 10,000 requests of processes and of [`client_as`](Self::client_as), in
    /// the order in which they ended. A watch is listed when it opens.
    pub fn requests(&self) -> Vec<Request> {
        self.faults().traffic().lock().log.iter().cloned().collect()
    }

    /// Checks that every fault and crash has fired, and that no process has ended unexpectedly.
    ///
    /// [`Builder::run`](super::Builder::run) does this itself. A cluster in real time that was not
    /// verified does it when it is dropped, and panics.
    ///
    /// # Errors
    /// Names each rule, crash and process at fault.
    pub fn verify(&self) -> Result {
        self.faults().traffic().verify().map_err(failure)
    }
}
