//! Scripts for the containers of simulated nodes, chosen by image.

use super::TestCluster;
use async_trait::async_trait;
use luthier_env::lock;
use luthier_runtime::{ExecOutput, ImageService, ImageWrapper, Program};
use std::{
    fmt,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time for which a container of [`Image::then_exit`] is ready.
const READY_TIME: Duration = Duration::from_secs(1);

/// The script of all containers whose image matches a pattern, from [`TestCluster::image`].
///
/// Each method takes effect at once, also on containers that already run. Durations count from a
/// container's start. Calls add up, across all patterns that match an image; where two contradict
/// each other, the later one holds.
///
/// ```
/// use k8s_openapi::api::core::v1::Pod;
/// use luthier::testing::{TestCluster, secs};
///
/// TestCluster::builder().run(1, async |c| {
///     c.image("migrate:*").log("no such table").exit_after(secs(5), 3);
///     c.apply_yaml(
///         "{ apiVersion: v1, kind: Pod, metadata: { name: m },
///            spec: { restartPolicy: Never, containers: [{ name: m, image: 'migrate:2' }] } }",
///     ).await?;
///     let phase = |pod: &Pod| pod.status.clone()?.phase;
///     c.until::<Pod>("m", |pod| phase(pod).as_deref() == Some("Failed")).await?;
///     assert_eq!(c.api::<Pod>().logs("m", &Default::default()).await?, "no such table\n");
///     Ok(())
/// });
/// ```
#[derive(Clone, Debug)]
pub struct Image {
    cluster: TestCluster,
    pattern: String,
}

impl TestCluster {
    /// Returns the script of the images that match `pattern`.
    ///
    /// The pattern is compared with the image as the pod spells it, and `*` stands for any text. A
    /// pattern without a tag matches every tag: `db` matches `db:16`, and `*/db` matches
    /// `example.com/db:16`.
    ///
    /// Without a script, any image can be pulled, and a container is ready at once and runs until
    /// it is stopped. Init containers, and those of pods that are not restarted `Always`, succeed
    /// after a second.
    ///
    /// # Panics
    /// Panics in a cluster with real containers, which follow no script.
    #[must_use = "call a method of the script"]
    #[track_caller]
    pub fn image(&self, pattern: &str) -> Image {
        #[cfg(feature = "containers")]
        assert!(
            self.shared().plan.real_node.is_none(),
            "cannot script {pattern:?} in a cluster with_containers(); use load_image"
        );
        Image {
            cluster: self.clone(),
            pattern: pattern.to_owned(),
        }
    }
}

impl Image {
    /// Makes containers unready, and their probes fail, until they have run for `delay`.
    pub fn ready_after(&self, delay: Duration) -> &Self {
        self.program(move |program| program.with_ready_after(Some(delay)))
    }

    /// Makes containers unready, and their probes fail, for ever.
    pub fn never_ready(&self) -> &Self {
        self.program(|program| program.with_ready_after(None))
    }

    /// Makes containers exit with `code` when they have run for `duration`.
    pub fn exit_after(&self, duration: Duration, code: i32) -> &Self {
        self.program(move |program| exiting(program, duration, code))
    }

    /// Makes containers exit with `code` one second after they became ready.
    pub fn then_exit(&self, code: i32) -> &Self {
        self.program(move |program| {
            let ready = program.ready_after.unwrap_or_default();
            exiting(program, ready.saturating_add(READY_TIME), code)
        })
    }

    /// Makes containers exit with code 1 as soon as they start, which leads to `CrashLoopBackOff`.
    pub fn crash(&self) -> &Self {
        self.program(|program| exiting(program.with_ready_after(None), Duration::ZERO, 1))
    }

    /// Keeps containers running that would end by themselves, like those of a Job that hangs.
    pub fn never_exit(&self) -> &Self {
        self.program(Program::with_no_exit)
    }

    /// Makes pulls fail with `message`, which leads to `ImagePullBackOff`. A node that already has
    /// the image pulls again only if the container's `imagePullPolicy` is `Always`.
    pub fn fail_pull(&self, message: impl Into<String>) -> &Self {
        self.add(Step::FailPull(message.into()))
    }

    /// Makes the images present on every node without a pull, as `kind load` does. A container with
    /// `imagePullPolicy: Never` needs this.
    pub fn preload(&self) -> &Self {
        self.add(Step::Preload)
    }

    /// Gives the images a user, as `USER` in a Dockerfile does. The default is root, with which a
    /// pod that has `runAsNonRoot` and no `runAsUser` does not start.
    pub fn user(&self, uid: u32) -> &Self {
        self.add(Step::User(uid))
    }

    /// Adds a line to the log of containers.
    pub fn log(&self, line: impl Into<String>) -> &Self {
        let line = line.into();
        self.program(move |program| program.with_log(Duration::ZERO, line.clone()))
    }

    /// Makes an exec, probe or hook whose command starts with the words of `command` print `stdout`
    /// and exit with `code`.
    pub fn exec(
        &self,
        command: impl IntoIterator<Item = impl Into<String>>,
        stdout: impl Into<Vec<u8>>,
        code: i32,
    ) -> &Self {
        let command: Vec<String> = command.into_iter().map(Into::into).collect();
        let output = ExecOutput {
            code,
            stdout: stdout.into(),
            stderr: vec![],
        };
        self.program(move |program| program.with_exec(command.clone(), output.clone()))
    }

    /// Changes the containers' [`Program`] directly, for what the other methods do not cover: an
    /// OOM kill, a slow shutdown, a log line that comes later.
    pub fn program(&self, change: impl Fn(Program) -> Program + Send + Sync + 'static) -> &Self {
        self.add(Step::Change(Arc::new(change)))
    }

    /// Restores the default behaviour of the matching images, whichever pattern changed it.
    pub fn reset(&self) -> &Self {
        self.add(Step::Reset)
    }

    fn add(&self, step: Step) -> &Self {
        let shared = self.cluster.shared();
        lock(&shared.scripts.0).push(Rule {
            pattern: self.pattern.clone(),
            // A user for all images is a default, and no mistake in a run without pods.
            has_matched: self.pattern == "*" && matches!(step, Step::User(_)),
            step,
        });
        let state = shared.state();
        let runtimes = Vec::from_iter(state.boots.values().filter_map(|b| b.runtime.clone()));
        drop(state);
        for runtime in runtimes {
            runtime.refresh_programs();
        }
        self
    }
}

fn exiting(mut program: Program, after: Duration, code: i32) -> Program {
    program.oom = false;
    program.with_exit(after, code)
}

/// The calls of all [`Image`]s of a cluster, oldest first.
#[derive(Clone, Default)]
pub(super) struct Scripts(Arc<Mutex<Vec<Rule>>>);

struct Rule {
    pattern: String,
    step: Step,
    has_matched: bool,
}

#[derive(Clone)]
enum Step {
    Change(Arc<dyn Fn(Program) -> Program + Send + Sync>),
    FailPull(String),
    Preload,
    User(u32),
    Reset,
}

impl Scripts {
    pub(super) fn program(&self, image: &str) -> Program {
        let steps = self.steps(image).into_iter();
        steps.fold(Program::new(), |program, step| match step {
            Step::Change(change) => change(program),
            Step::FailPull(_) | Step::Preload | Step::User(_) => program,
            Step::Reset => Program::new(),
        })
    }

    pub(super) fn pull_failure(&self, image: &str) -> Option<String> {
        let steps = self.steps(image).into_iter();
        steps.fold(None, |failure, step| match step {
            Step::Change(_) | Step::Preload | Step::User(_) => failure,
            Step::FailPull(message) => Some(message),
            Step::Reset => None,
        })
    }

    fn is_preloaded(&self, image: &str) -> bool {
        let steps = self.steps(image).into_iter();
        steps.fold(false, |is_preloaded, step| match step {
            Step::Change(_) | Step::FailPull(_) | Step::User(_) => is_preloaded,
            Step::Preload => true,
            Step::Reset => false,
        })
    }

    fn with_user(&self, name: &str, mut image: luthier_runtime::Image) -> luthier_runtime::Image {
        for step in self.steps(name) {
            match step {
                Step::User(uid) => image.user = uid.to_string(),
                Step::Reset => image.user.clear(),
                Step::Change(_) | Step::FailPull(_) | Step::Preload => {}
            }
        }
        image
    }

    /// Returns the patterns that no image has matched so far.
    pub(super) fn unmatched(&self) -> Vec<String> {
        let rules = lock(&self.0);
        let has_matched = |p: &str| rules.iter().any(|r| r.has_matched && r.pattern == p);
        let unmatched = rules.iter().filter(|rule| !has_matched(&rule.pattern));
        let mut patterns = Vec::from_iter(unmatched.map(|rule| rule.pattern.clone()));
        patterns.sort();
        patterns.dedup();
        patterns
    }

    fn steps(&self, image: &str) -> Vec<Step> {
        let mut rules = lock(&self.0);
        let matching = rules.iter_mut().filter(|r| matches(&r.pattern, image));
        let steps = matching.map(|rule| {
            rule.has_matched = true;
            rule.step.clone()
        });
        steps.collect()
    }
}

/// The images of a node: those that it has pulled, and those of [`Image::preload`].
pub(super) struct NodeImages {
    pub(super) pulled: Arc<dyn ImageService>,
    pub(super) scripts: Scripts,
}

impl fmt::Debug for NodeImages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeImages").finish_non_exhaustive()
    }
}

#[async_trait]
impl ImageWrapper for NodeImages {
    fn inner(&self) -> &dyn ImageService {
        &*self.pulled
    }

    async fn status(&self, image: &str) -> luthier_runtime::Result<Option<luthier_runtime::Image>> {
        if self.scripts.is_preloaded(image) {
            let present = luthier_runtime::Image::new(image).with_tags([image.to_owned()]);
            return Ok(Some(self.scripts.with_user(image, present)));
        }
        let pulled = self.pulled.status(image).await?;
        Ok(pulled.map(|pulled| self.scripts.with_user(image, pulled)))
    }

    async fn mount(&self, image: &str, target: &Path) -> luthier_runtime::Result<()> {
        if self.scripts.is_preloaded(image) {
            return Ok(());
        }
        self.pulled.mount(image, target).await
    }
}

/// Matches the image as it is, without its digest, without its tag, or with the implied tag.
fn matches(pattern: &str, image: &str) -> bool {
    let tagged = image.split_once('@').map_or(image, |(tagged, _)| tagged);
    let other = match tagged.rsplit_once(':') {
        // A colon before a slash belongs to the registry's port.
        Some((name, tag)) if !tag.contains('/') => name.to_owned(),
        _ => format!("{tagged}:latest"),
    };
    [image, tagged, &other].iter().any(|s| glob(pattern, s))
}

fn glob(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(prefix);
    let between = between.and_then(|text| text.strip_suffix(suffix));
    let after = |text, part| str::split_once(text, part).map(|(_, rest)| rest);
    between.is_some_and(|text| middle.split('*').try_fold(text, after).is_some())
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn pattern_matches_by_wildcard_and_implied_tag() {
        for (pattern, image, expected) in [
            ("db", "db:16", true),
            ("db", "db:16@sha256:ab", true),
            ("db", "db2", false),
            ("db", "example.com/db", false),
            ("db:*", "db", true),
            ("db:16", "db:17", false),
            ("db:16", "db", false),
            ("*/db", "localhost:5000/db", true),
            ("localhost", "localhost:5000/db", false),
            ("*a*b*", "xaxbx", true),
            ("*a*b*", "xbxq", false),
            ("ab*ba", "aba", false),
        ] {
            assert_eq!(matches(pattern, image), expected, "{pattern} {image}");
        }
    }
}
