//! A scheduler of the user's, which decides by names and panics.

use super::{model::*, *};
use luthier_sched::{Decision, Explanation, FirstFit, NodeId, PodUid, Scheduler, Snapshot};

#[derive(Debug)]
struct ByName;

impl Scheduler for ByName {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        FirstFit.schedule(pods, cluster)
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        assert!(!pod.name.starts_with("bad"), "planted");
        cluster.place(pod, node);
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        assert!(!pod.0.starts_with("bad"), "planted");
        cluster.remove_pod(pod, node);
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        FirstFit.explain(pod, cluster)
    }
}

#[test]
fn room_is_counted_although_reserve_and_release_panic() {
    model(1, async |mut m| {
        m.agent("a", 1);
        m.run("bad-bound", |_| {}).await;
        m.roll_back(|server| server.with_scheduler(|| ByName)).await;
        m.create("bad-waiting", |_| {}).await;
        m.create("sound", |_| {}).await;
        m.expect_message("sound", "0/1 nodes").await;

        m.delete("bad-bound").await;
        m.within(2, m.running("sound")).await;
        assert!(m.get("bad-waiting").await.message.contains("panicked"));
    });
}
