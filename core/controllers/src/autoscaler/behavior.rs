//! Stabilization windows, rate limits and tolerances: `spec.behavior` and its defaults.
//!
//! Source: `normalizeDesiredReplicasWithBehaviors` in `pkg/controller/podautoscaler/horizontal.go`.

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec,
};
use luthier_env::MonotonicTime;
use luthier_kube::ParsedQuantity;
use std::{ops::RangeInclusive, time::Duration};

/// The longest `periodSeconds` that the API accepts.
const MAX_POLICY_PERIOD: Duration = Duration::from_secs(1800);

/// The reason and the message of a condition.
pub(super) type Reason = (&'static str, &'static str);

const READY: Reason = ("ReadyForNewScale", "recommended size matches current size");
const UP_STABILIZED: Reason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const DOWN_STABILIZED: Reason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const UP_LIMIT: Reason = (
    "ScaleUpLimit",
    "the desired replica count is increasing faster than the maximum scale rate",
);
const DOWN_LIMIT: Reason = (
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);
const TOO_MANY: Reason = (
    "TooManyReplicas",
    "the desired replica count is more than the maximum replica count",
);
const TOO_FEW: Reason = (
    "TooFewReplicas",
    "the desired replica count is less than the minimum replica count",
);
pub(super) const WITHIN_RANGE: Reason = (
    "DesiredWithinRange",
    "the desired count is within the acceptable range",
);

/// The recent proposals and scale changes of one autoscaler.
#[derive(Debug, Default)]
pub(super) struct History {
    proposals: Vec<(MonotonicTime, i32)>,
    /// Replicas added, or removed if negative.
    changes: Vec<(MonotonicTime, i32)>,
}

/// The replica count that follows from a proposal.
#[derive(Debug)]
pub(super) struct Decision {
    pub(super) replicas: i32,
    pub(super) stabilization: Reason,
    pub(super) limit: Option<Reason>,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

impl History {
    /// Counts the first size that is seen as a proposal, so that a new leader waits for a whole
    /// window before it scales down.
    pub(super) fn begin(&mut self, now: MonotonicTime, current: i32) {
        if self.proposals.is_empty() {
            self.proposals.push((now, current));
        }
    }

    /// Records a change of the replica count.
    pub(super) fn scaled(&mut self, now: MonotonicTime, change: i32) {
        self.changes.retain(|(at, _)| now - *at < MAX_POLICY_PERIOD);
        self.changes.push((now, change));
    }

    /// Records a proposal, stabilizes it and limits it. `current` is within the spec's bounds.
    pub(super) fn decide(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        default_down_window: Duration,
        now: MonotonicTime,
        current: i32,
        proposed: i32,
    ) -> Decision {
        let window = |direction| {
            rules(spec, direction)?
                .stabilization_window_seconds
                .map(seconds)
        };
        let up_window = window(Direction::Up).unwrap_or_default();
        let down_window = window(Direction::Down).unwrap_or(default_down_window);
        self.proposals
            .retain(|(at, _)| now - *at < up_window.max(down_window));
        let lowest = within(&self.proposals, now, up_window).fold(proposed, i32::min);
        let highest = within(&self.proposals, now, down_window).fold(proposed, i32::max);
        self.proposals.push((now, proposed));

        let (stable, floor, ceiling) = match spec.behavior {
            None => (highest, 0, current.saturating_mul(2).max(4)),
            Some(_) => (
                current.clamp(lowest, highest),
                current.saturating_sub(self.allowance(spec, Direction::Down, now, current)),
                current.saturating_add(self.allowance(spec, Direction::Up, now, current)),
            ),
        };
        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        let (replicas, limit) = match stable {
            n if n > ceiling && ceiling < max => (ceiling, Some(UP_LIMIT)),
            n if n > max => (max, Some(TOO_MANY)),
            n if n < floor && floor > min => (floor, Some(DOWN_LIMIT)),
            n if n < min => (min, Some(TOO_FEW)),
            n => (n, None),
        };
        let stabilization = match stable {
            n if n < proposed => UP_STABILIZED,
            n if n > proposed => DOWN_STABILIZED,
            _ => READY,
        };
        Decision {
            replicas,
            stabilization,
            limit,
        }
    }

    /// Returns the number of replicas that the policies allow to add or remove now.
    fn allowance(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        direction: Direction,
        now: MonotonicTime,
        current: i32,
    ) -> i32 {
        let Some(rules) = rules(spec, direction) else {
            return i32::MAX;
        };
        let of_policy = |policy: &HPAScalingPolicy| {
            let changes = within(&self.changes, now, seconds(policy.period_seconds));
            let (current, value) = (f64::from(current), f64::from(policy.value));
            let start = current - changes.map(f64::from).sum::<f64>();
            let allowed = match (direction, policy.type_ == "Percent") {
                (Direction::Up, false) => start + value - current,
                (Direction::Up, true) => (start * (1.0 + value / 100.0)).ceil() - current,
                (Direction::Down, false) => current - (start - value),
                (Direction::Down, true) => current - (start * (1.0 - value / 100.0)).trunc(),
            };
            allowed.max(0.0) as i32
        };
        let each = rules.policies.iter().flatten().map(of_policy);
        match rules.select_policy.as_deref() {
            Some("Disabled") => 0,
            Some("Min") => each.min().unwrap_or(i32::MAX),
            _ => each.max().unwrap_or(i32::MAX),
        }
    }
}

/// Returns the ratios of value to target at which the replica count stays as it is.
pub(super) fn tolerated_ratios(
    spec: &HorizontalPodAutoscalerSpec,
    default: f64,
) -> RangeInclusive<f64> {
    let tolerance = |direction| {
        let own = rules(spec, direction).and_then(|r| ParsedQuantity::of(r.tolerance.as_ref()?));
        own.map_or(default, |own| own.to_nano() as f64 / 1e9)
    };
    1.0 - tolerance(Direction::Down)..=1.0 + tolerance(Direction::Up)
}

fn rules(spec: &HorizontalPodAutoscalerSpec, direction: Direction) -> Option<&HPAScalingRules> {
    let behavior = spec.behavior.as_ref()?;
    match direction {
        Direction::Up => behavior.scale_up.as_ref(),
        Direction::Down => behavior.scale_down.as_ref(),
    }
}

fn within(
    records: &[(MonotonicTime, i32)],
    now: MonotonicTime,
    window: Duration,
) -> impl Iterator<Item = i32> {
    let recent = records.iter().filter(move |(at, _)| now - *at < window);
    recent.map(|(_, count)| *count)
}

fn seconds(count: i32) -> Duration {
    Duration::from_secs(count.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Returns the sizes after proposals that are 15 s apart, with a default window of 30 s.
    fn sizes<const N: usize>(behavior: Value, mut current: i32, proposals: [i32; N]) -> [i32; N] {
        let spec = json!({"minReplicas": 1, "maxReplicas": 100, "behavior": behavior});
        let spec = serde_json::from_value(spec).unwrap();
        let (mut history, mut now) = (History::default(), MonotonicTime::default());
        history.begin(now, current);
        proposals.map(|proposed| {
            let next = history
                .decide(&spec, seconds(30), now, current, proposed)
                .replicas;
            history.scaled(now, next - current);
            (current, now) = (next, now + seconds(15));
            next
        })
    }

    #[test]
    fn default_behavior_doubles_and_scales_down_after_the_window() {
        assert_eq!(sizes(Value::Null, 1, [500; 6]), [4, 8, 16, 32, 64, 100]);
        assert_eq!(sizes(Value::Null, 9, [0, 5, 0, 0]), [9, 9, 5, 1]);
    }

    #[test]
    fn scale_up_window_ignores_a_spike() {
        let behavior = json!({"scaleUp": {"stabilizationWindowSeconds": 30}});
        assert_eq!(sizes(behavior, 2, [2, 9, 2, 7, 9, 9]), [2, 2, 2, 2, 7, 9]);
    }

    #[test]
    fn selected_policy_limits_the_change_within_its_period() {
        let policies = json!([
            {"type": "Pods", "value": 2, "periodSeconds": 30},
            {"type": "Percent", "value": 25, "periodSeconds": 30},
        ]);
        for (select, up, down) in [
            ("Max", [25, 25, 32], [15, 15, 11]),
            ("Min", [22, 22, 24], [18, 18, 16]),
            ("Disabled", [20; 3], [20; 3]),
        ] {
            let rules = json!({"selectPolicy": select, "policies": policies, "stabilizationWindowSeconds": 0});
            let behavior = json!({"scaleUp": rules, "scaleDown": rules});
            assert_eq!(sizes(behavior.clone(), 20, [i32::MAX; 3]), up, "{select}");
            assert_eq!(sizes(behavior, 20, [0; 3]), down, "{select}");
        }
    }

    #[test]
    fn tolerance_of_one_direction_replaces_the_default() {
        let spec = json!({"behavior": {"scaleUp": {"tolerance": "500m"}}});
        assert_eq!(
            tolerated_ratios(&serde_json::from_value(spec).unwrap(), 0.1),
            0.9..=1.5
        );
    }
}
