//! The FlowSchemas and priority levels in the form that requests use.
//!
//! Source: `k8s.io/apiserver/pkg/util/flowcontrol/apf_controller.go`.

use super::{
    Fairness, LEVELS, SCHEMAS,
    borrowing::{self, Shares},
    level::Level,
    matching::Rule,
    metrics::Counts,
    queues::{Limits, Queuing},
};
use crate::{
    builtin::flowcontrol::defaults::{self, AUTO_UPDATE, Defaults, MANDATORY},
    request::Request,
    storage::View,
    validation::Field,
};
use http::HeaderValue;
use luthier_object::tree::Tree;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
};

/// The seats of one request are at most this many, and at most this percentage of its level's.
const MAX_REQUEST_SEATS: usize = 100;
const MAX_REQUEST_PERCENT: usize = 15;
/// No valid level has a larger hand. Earlier releases stored any.
const MAX_HAND_SIZE: usize = 15;

pub(super) struct Config {
    /// In order of precedence, without those whose level does not exist.
    pub(super) schemas: Vec<Arc<Schema>>,
    pub(super) catch_all: Arc<Schema>,
    pub(super) levels: BTreeMap<String, (Arc<Level>, Shares)>,
}

pub(super) struct Schema {
    pub(super) name: String,
    pub(super) rules: Vec<Rule>,
    pub(super) level: Arc<Level>,
    /// Of the FlowSchema and of its level.
    pub(super) uids: [HeaderValue; 2],
    pub(super) counts: Arc<Mutex<Counts>>,
    precedence: i64,
    distinguisher: fn(&Request) -> &str,
}

impl Config {
    /// Reads the objects. A level keeps its queues and its requests across changes, and a deleted
    /// one serves those that it has.
    pub(super) fn new(fairness: &Fairness, view: &View, previous: Option<&Self>) -> Self {
        let objects = |resource, defaults: &Defaults| {
            let stored = view
                .collection(resource)
                .iter()
                .filter(|_| fairness.is_configurable);
            let mut all =
                BTreeMap::from_iter(stored.map(|object| (object.name().to_owned(), object.tree())));
            // The suggested objects also apply until the server has been able to store them.
            let is_unset = !all.contains_key("catch-all");
            for (name, object) in defaults
                .iter()
                .filter(|(name, _)| is_unset || MANDATORY.contains(name))
            {
                all.entry((*name).to_owned())
                    .or_insert_with(|| object.clone());
            }
            all
        };
        let level_objects = objects(LEVELS, &defaults::LEVELS);
        let total = level_objects
            .values()
            .map(|level| count(settings(level), "nominalConcurrencyShares"))
            .sum();
        let mut levels = BTreeMap::new();
        for (name, object) in &level_objects {
            let kept = previous.and_then(|previous| previous.levels.get(name));
            let level = kept.map_or_else(
                || Arc::new(Level::new(&fairness.env, name)),
                |(level, _)| level.clone(),
            );
            let shares = shares(settings(object), fairness.seats, total);
            level.configure(limits(object, shares.nominal));
            levels.insert(name.clone(), (level, shares));
        }
        let mut schemas = Vec::new();
        for (name, object) in objects(SCHEMAS, &defaults::SCHEMAS) {
            let spec = Field::root(&object).peek("spec");
            let level = if MANDATORY.contains(&&*name) {
                name.as_str().into()
            } else {
                spec.peek("priorityLevelConfiguration.name").text()
            };
            let Some((level, _)) = levels.get(&*level) else {
                continue;
            };
            let mut earlier = previous.iter().flat_map(|previous| &previous.schemas);
            let kept = earlier.find(|other| other.name == name && other.level.name == level.name);
            schemas.push(Arc::new(Schema {
                rules: spec.peek("rules").each().map(Rule::read).collect(),
                uids: [uid(&object), uid(&level_objects[&level.name])],
                level: level.clone(),
                counts: kept.map(|kept| kept.counts.clone()).unwrap_or_default(),
                precedence: spec.get("matchingPrecedence").int(),
                distinguisher: match &*spec.peek("distinguisherMethod.type").text() {
                    "ByUser" => |request| &request.identity.name,
                    "ByNamespace" => |request| &request.info.namespace,
                    _ => |_| "",
                },
                name: name.clone(),
            }));
        }
        schemas.sort_by_key(|schema| schema.precedence);
        let catch_all = schemas.iter().find(|schema| schema.name == "catch-all");
        let catch_all = catch_all.expect("the mandatory objects were added").clone();
        Self {
            schemas,
            catch_all,
            levels,
        }
    }

    /// Lends the seats that were idle in the last `periods` to the levels that lacked some.
    pub(super) fn divide_seats(&self, periods: u64) {
        if periods == 0 {
            return;
        }
        // After a period without any request, the peak is out of date.
        let demands = self
            .levels
            .values()
            .map(|(level, shares)| (*shares, level.take_demand(periods == 1)));
        let limits = borrowing::divide(&Vec::from_iter(demands));
        for ((level, _), seats) in self.levels.values().zip(limits) {
            level.set_seats(seats);
        }
    }
}

impl Schema {
    pub(super) fn flow(&self, request: &Request) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.name, (self.distinguisher)(request)).hash(&mut hasher);
        hasher.finish()
    }
}

fn uid(object: &Tree) -> HeaderValue {
    let uid = HeaderValue::from_str(&object.text(object.root(), &["metadata", "uid"]));
    uid.unwrap_or(HeaderValue::from_static(""))
}

fn settings(level: &Tree) -> Field<'_> {
    let spec = Field::root(level).peek("spec");
    spec.peek("limited")
        .present()
        .unwrap_or(spec.peek("exempt"))
}

fn count(parent: Field<'_>, name: &str) -> usize {
    usize::try_from(parent.get(name).int()).unwrap_or(0)
}

fn shares(settings: Field<'_>, seats: usize, total_shares: usize) -> Shares {
    let nominal = seats
        .saturating_mul(count(settings, "nominalConcurrencyShares"))
        .div_ceil(total_shares.max(1));
    let percent = |name| (nominal as f64 * count(settings, name) as f64 / 100.0).round() as usize;
    let borrowable = if settings.get("borrowingLimitPercent").exists() {
        percent("borrowingLimitPercent")
    } else {
        seats
    };
    Shares {
        nominal,
        lendable: percent("lendablePercent").min(nominal),
        borrowable,
    }
}

fn limits(level: &Tree, seats: usize) -> Limits {
    let root = Field::root(level);
    let queuing = root
        .peek("spec.limited.limitResponse.queuing")
        .present()
        .map(|queuing| {
            let queues = count(queuing, "queues").max(1);
            Queuing {
                queues,
                hand_size: count(queuing, "handSize").clamp(1, queues.min(MAX_HAND_SIZE)),
                length: count(queuing, "queueLengthLimit"),
            }
        });
    let share = seats.saturating_mul(MAX_REQUEST_PERCENT).div_ceil(100);
    Limits {
        seats,
        max_width: share
            .min(seats / queuing.map_or(1, |queuing| queuing.hand_size))
            .clamp(1, MAX_REQUEST_SEATS),
        queuing,
        is_exempt: root.peek("spec.type").is("Exempt"),
        is_default: root
            .peek("metadata.annotations")
            .key(AUTO_UPDATE)
            .is("true"),
    }
}
