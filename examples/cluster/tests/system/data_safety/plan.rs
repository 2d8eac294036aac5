//! The generator: a pure function from a seed to steps, with a model that keeps them meaningful.

use super::foreign::CLASHES;
use luthier::env::Rng;

const DRAWN_STEPS: usize = 8;
/// Starts take most of the time. Those that end a sequence come on top.
const MAX_DRAWN_STARTS: usize = 3;

/// One of the two data directories: 0 or 1.
pub(super) type Dir = usize;

/// The account that runs every `luthier` of a sequence.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Account {
    Root,
    User,
}

/// The way in which a directory is put on another disk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Attachment {
    Mount,
    Link,
}

/// The directory that is on another disk, if any.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Layout {
    Plain,
    Volume(Attachment),
    Storage(Attachment),
}

/// An action of the user on one directory.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    /// Puts a file into each of Luthier's folders, and at those of these paths that are free.
    Plant([&'static str; 2]),
    /// Starts a new cluster, with a claim and a pod.
    Create(Layout),
    Start,
    Kill,
    Down,
    MoveToOther,
    CopyToOther,
    Backup,
    /// Restores the latest backup.
    Restore,
    Uninstall,
    RemoveData,
}

/// A situation in which data is easily lost. It counts once a step would show the loss.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Hazard {
    RemovalAmongForeignFiles,
    BackupOfMount,
    BackupAfterDown,
    RestoreBesideOriginal,
    Move,
    CopyWithPod,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) account: Account,
    pub(super) steps: Vec<(Dir, Step)>,
    pub(super) hazards: Vec<Hazard>,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let account = pick(&mut rng, &[Account::Root, Account::User]);
        let mut model = Model::default();

        for _ in 0..DRAWN_STEPS {
            let mut urn = Vec::new();
            for step in candidates(&mut rng) {
                for dir in 0..2 {
                    urn.extend(std::iter::repeat_n((dir, step), model.weight(dir, step)));
                }
            }
            let (dir, step) = pick(&mut rng, &urn);
            model.apply(dir, step);
        }

        // Only a pod shows that a directory works in its new place.
        for dir in 0..2 {
            if model.clusters[dir]
                .as_ref()
                .is_some_and(Cluster::is_untried)
            {
                model.apply(dir, Step::Start);
            }
        }
        Self {
            seed,
            account,
            steps: model.steps,
            hazards: model.hazards,
        }
    }
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.below(items.len() as u64) as usize]
}

fn candidates(rng: &mut Rng) -> [Step; 11] {
    let attachment = pick(rng, &[Attachment::Mount, Attachment::Link]);
    let layouts = [
        Layout::Plain,
        Layout::Volume(attachment),
        Layout::Storage(attachment),
    ];
    [
        Step::Plant([pick(rng, CLASHES), pick(rng, CLASHES)]),
        Step::Create(pick(rng, &layouts)),
        Step::Start,
        Step::Kill,
        Step::Down,
        Step::MoveToOther,
        Step::CopyToOther,
        Step::Backup,
        Step::Restore,
        Step::Uninstall,
        Step::RemoveData,
    ]
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    /// The pod runs without its server.
    Killed,
    Down,
}

/// The way in which a cluster has reached its directory since its last start.
#[derive(Clone, Copy, PartialEq)]
enum Arrival {
    Moved,
    Copied,
    Restored,
}

#[derive(Clone)]
struct Cluster {
    state: State,
    layout: Layout,
    /// The index of the step that created it, or its original.
    created_by: usize,
    arrival: Option<Arrival>,
    /// The hazards that its next start puts to the test.
    pending: Vec<Hazard>,
}

impl Cluster {
    fn is_untried(&self) -> bool {
        self.arrival.is_some()
    }

    fn duplicate(&self, arrival: Arrival, hazard: Option<Hazard>) -> Self {
        Self {
            state: State::Down,
            layout: Layout::Plain,
            created_by: self.created_by,
            arrival: Some(arrival),
            pending: Vec::from_iter(hazard),
        }
    }
}

#[derive(Default)]
struct Model {
    clusters: [Option<Cluster>; 2],
    has_foreign_files: [bool; 2],
    backup: Option<Cluster>,
    steps: Vec<(Dir, Step)>,
    hazards: Vec<Hazard>,
}

impl Model {
    /// Returns the relative chance of a step, which is 0 if it makes no sense now.
    fn weight(&self, dir: Dir, step: Step) -> usize {
        let starts = self
            .steps
            .iter()
            .filter(|(_, step)| matches!(step, Step::Create(_) | Step::Start));
        let may_start = starts.count() < MAX_DRAWN_STARTS;
        let is_other_free = self.clusters[1 - dir].is_none();
        let has_foreign_files = self.has_foreign_files[dir];
        let has_backup = self.backup.is_some();

        let Some(cluster) = &self.clusters[dir] else {
            return match step {
                Step::Plant(_) if self.steps.is_empty() => 12,
                Step::Plant(_) => 1,
                Step::Create(_) if may_start && is_other_free && has_foreign_files => 36,
                Step::Create(_) if may_start && is_other_free => 8,
                Step::Create(_) if may_start => 2,
                Step::Restore if has_backup => 24,
                Step::RemoveData if has_foreign_files => 1,
                _ => 0,
            };
        };

        let is_running = cluster.state == State::Running;
        match step {
            Step::Plant(_) if !has_foreign_files => 3,
            Step::Start if may_start && cluster.is_untried() => 12,
            Step::Start if may_start && !is_running => 2,
            Step::Kill if is_running => 5,
            Step::Down if cluster.state != State::Down || cluster.is_untried() => 4,
            Step::MoveToOther if is_other_free && !is_running => 7,
            Step::CopyToOther if is_other_free => 3,
            Step::Backup if is_other_free && !has_backup => 7,
            Step::Restore if has_backup => 1,
            Step::RemoveData if has_backup || !is_other_free => 4,
            Step::Backup | Step::Uninstall | Step::RemoveData => 1,
            _ => 0,
        }
    }

    fn apply(&mut self, dir: Dir, step: Step) {
        if matches!(step, Step::Plant(_)) {
            self.has_foreign_files[dir] = true;
        }
        self.clusters[dir] = match (self.clusters[dir].take(), step) {
            (Some(cluster), _) => self.change(dir, cluster, step),
            (None, Step::Create(layout)) => Some(Cluster {
                state: State::Running,
                layout,
                created_by: self.steps.len(),
                arrival: None,
                pending: Vec::new(),
            }),
            (None, Step::Restore) => self.backup.clone(),
            (None, _) => None,
        };
        self.steps.push((dir, step));
    }

    /// Returns the cluster that is in `dir` after the step.
    fn change(&mut self, dir: Dir, mut cluster: Cluster, step: Step) -> Option<Cluster> {
        let other = 1 - dir;
        match step {
            Step::Plant(_) | Step::Create(_) | Step::Restore => {}
            Step::Kill => cluster.state = State::Killed,
            Step::Down | Step::Uninstall => cluster.state = State::Down,
            Step::Start => {
                let is_beside_original = self.steps[cluster.created_by].0 == other
                    && self.clusters[other].as_ref().is_some_and(|it| {
                        it.created_by == cluster.created_by && it.state == State::Running
                    });
                if cluster.arrival.take() == Some(Arrival::Restored) && is_beside_original {
                    self.hazards.push(Hazard::RestoreBesideOriginal);
                }
                self.hazards.append(&mut cluster.pending);
                cluster.state = State::Running;
            }
            Step::Backup => {
                let hazard = match (cluster.layout, cluster.state, cluster.arrival) {
                    (Layout::Volume(Attachment::Mount), ..) => Some(Hazard::BackupOfMount),
                    (Layout::Plain, State::Down, None) => Some(Hazard::BackupAfterDown),
                    _ => None,
                };
                self.backup = Some(cluster.duplicate(Arrival::Restored, hazard));
            }
            Step::CopyToOther => {
                let hazard = (cluster.state != State::Down).then_some(Hazard::CopyWithPod);
                self.clusters[other] = Some(cluster.duplicate(Arrival::Copied, hazard));
                self.has_foreign_files[other] = self.has_foreign_files[dir];
            }
            Step::MoveToOther => {
                cluster.arrival = Some(Arrival::Moved);
                cluster.pending.push(Hazard::Move);
                self.clusters[other] = Some(cluster);
                self.has_foreign_files[other] = std::mem::take(&mut self.has_foreign_files[dir]);
                return None;
            }
            Step::RemoveData => {
                if self.has_foreign_files[dir] {
                    self.hazards.push(Hazard::RemovalAmongForeignFiles);
                }
                return None;
            }
        }
        Some(cluster)
    }
}
