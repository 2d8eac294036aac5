//! Reads kubelets on demand, and keeps the latest sample of each node for a short time.

use super::sample::NodeSample;
use crate::{
    dial::{
        exchange,
        nodes::{NodeAddress, NodeDialer},
        read_body,
    },
    extend::Context,
};
use http::{Request, header};
use http_body_util::Full;
use luthier_env::{Cancel, MonotonicTime, error_chain, lock};
use luthier_object::tree::Tree;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Semaphore;

const PATH: &str = "/stats/summary?only_cpu_and_memory=true";
/// A node is scraped at most once in this time, which is below the autoscaler's period.
const MIN_SCRAPE_INTERVAL: Duration = Duration::from_secs(10);
/// A result is dropped at this age.
const MAX_RESULT_AGE: Duration = Duration::from_secs(60);
/// The delay of a second reading, if the first has counters but no rates.
const SECOND_READING_DELAY: Duration = Duration::from_secs(1);
/// The time from the start of a scrape for which requests wait for it.
const MAX_WAIT: Duration = Duration::from_secs(3);
/// The same, for a node whose last scrape failed.
const MAX_WAIT_AFTER_FAILURE: Duration = Duration::from_millis(250);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_READS: usize = 64;
const MAX_SUMMARY_BYTES: usize = 4 << 20;

/// A sample, or the cause of its absence.
type Scraped = Result<Arc<NodeSample>, String>;

/// The source of all resource metrics of one server.
#[derive(Debug)]
pub(crate) struct Scraper {
    dialer: Arc<dyn NodeDialer>,
    nodes: Mutex<BTreeMap<String, NodeState>>,
    permits: Semaphore,
}

#[derive(Debug, Default)]
struct NodeState {
    last: Option<(MonotonicTime, Scraped)>,
    running: Option<Scrape>,
}

/// A scrape in progress, which all requests for its node share.
#[derive(Clone, Debug)]
struct Scrape {
    wait_until: MonotonicTime,
    finished: Cancel,
}

impl Scraper {
    pub(crate) fn new(dialer: Arc<dyn NodeDialer>) -> Self {
        Self {
            dialer,
            nodes: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_READS),
        }
    }

    /// Returns a recent result for each of the nodes, within [`MAX_WAIT`].
    pub(super) async fn samples(
        self: &Arc<Self>,
        cx: &Arc<Context>,
        names: BTreeSet<String>,
    ) -> BTreeMap<String, Scraped> {
        for scrape in self.refresh(cx, &names) {
            luthier_env::select! {
                () = scrape.finished.cancelled() => {}
                () = cx.env.sleep_until(scrape.wait_until) => {}
            }
        }
        let nodes = self.lock();
        let results = names.into_iter().map(|name| {
            match nodes.get(&name).and_then(|node| node.last.as_ref()) {
                Some((_, result)) => (name, result.clone()),
                None => (name, Err("its kubelet has not responded yet".to_owned())),
            }
        });
        results.collect()
    }

    /// Starts the scrapes that are due, and returns those in progress.
    fn refresh(self: &Arc<Self>, cx: &Arc<Context>, names: &BTreeSet<String>) -> Vec<Scrape> {
        let now = cx.env.now();
        let mut nodes = self.lock();
        nodes.retain(|_, node| {
            node.last.take_if(|(at, _)| now - *at >= MAX_RESULT_AGE);
            node.last.is_some() || node.running.is_some()
        });
        let mut running = Vec::new();
        for name in names {
            let node = nodes.entry(name.clone()).or_default();
            let is_due = node
                .last
                .as_ref()
                .is_none_or(|(at, _)| now - *at >= MIN_SCRAPE_INTERVAL);
            if is_due && node.running.is_none() {
                let (wait, previous) = match &node.last {
                    Some((_, Ok(sample))) => (MAX_WAIT, Some(sample.clone())),
                    Some((_, Err(_))) => (MAX_WAIT_AFTER_FAILURE, None),
                    None => (MAX_WAIT, None),
                };
                node.running = Some(Scrape {
                    wait_until: now + wait,
                    finished: Cancel::new(),
                });
                let work = self.clone().update(cx.clone(), name.clone(), previous);
                cx.env.spawn("apiserver/node metrics", work).detach();
            }
            running.extend(node.running.clone());
        }
        running
    }

    async fn update(
        self: Arc<Self>,
        cx: Arc<Context>,
        name: String,
        previous: Option<Arc<NodeSample>>,
    ) {
        let result = luthier_env::select! {
            () = cx.closing.cancelled() => return,
            result = self.scrape(&cx, &name, previous.as_deref()) => result,
        };
        let mut nodes = self.lock();
        let Some(node) = nodes.get_mut(&name) else {
            return;
        };
        if let Err(cause) = &result
            && !matches!(node.last, Some((_, Err(_))))
        {
            tracing::warn!(
                node = name,
                cause,
                "cannot read the node's resource metrics"
            );
        }
        node.last = Some((cx.env.now(), result));
        if let Some(scrape) = node.running.take() {
            scrape.finished.cancel();
        }
    }

    async fn scrape(&self, cx: &Context, name: &str, previous: Option<&NodeSample>) -> Scraped {
        let address = address(cx, name)?;
        let mut sample = self.read(cx, &address, previous).await?;
        if previous.is_none() && sample.lacks_rates() {
            cx.env.sleep(SECOND_READING_DELAY).await;
            sample = self.read(cx, &address, Some(&sample)).await?;
        }
        Ok(sample)
    }

    async fn read(
        &self,
        cx: &Context,
        node: &NodeAddress,
        previous: Option<&NodeSample>,
    ) -> Scraped {
        let _permit = self.permits.acquire().await;
        let summary = cx.env.timeout(READ_TIMEOUT, self.summary(cx, node)).await;
        let summary = summary.map_err(|_| format!("no response within {READ_TIMEOUT:?}"))??;
        let view = cx.view();
        let is_bound = |key: &str| {
            let pod = view.collection("/pods").get_key(key);
            pod.is_some_and(|pod| pod.field("spec.nodeName") == node.name)
        };
        Ok(Arc::new(NodeSample::read(&summary, previous, is_bound)))
    }

    async fn summary(&self, cx: &Context, node: &NodeAddress) -> Result<Tree, String> {
        let stream = self.dialer.dial(node).await;
        let stream = stream.map_err(|e| format!("cannot connect to its kubelet: {e}"))?;
        let request = Request::get(PATH).header(header::HOST, "node");
        let request = request.body(Full::default()).map_err(|e| e.to_string())?;
        let response = exchange::send(&cx.env, stream, request, READ_TIMEOUT).await;
        let response = response.map_err(|e| error_chain(&e))?;
        if !response.status().is_success() {
            return Err(format!("/stats/summary returned {}", response.status()));
        }
        let body = read_body(response.into_body(), MAX_SUMMARY_BYTES).await;
        let body = body.map_err(|e| format!("cannot read /stats/summary: {e}"))?;
        Tree::parse(body).map_err(|e| format!("invalid /stats/summary: {e}"))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, NodeState>> {
        lock(&self.nodes)
    }
}

/// Returns the address of a node, unless the node is known to be unreachable.
fn address(cx: &Context, name: &str) -> Result<NodeAddress, &'static str> {
    let view = cx.view();
    let node = view
        .get("", "nodes", "", name)
        .ok_or("the Node does not exist")?
        .tree();
    let conditions = node.path(&["status", "conditions"]).into_iter();
    let is_unreachable = conditions
        .flat_map(|all| node.items(all))
        .any(|at| node.text(at, &["type"]) == "Ready" && node.text(at, &["status"]) == "Unknown");
    if is_unreachable {
        Err("its kubelet has stopped posting its status")
    } else {
        Ok(NodeAddress::in_view(&view, &node))
    }
}
