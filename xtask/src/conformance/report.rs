//! Summarizes Ginkgo's JSON reports: counts by group, and failures.

use serde_json::Value;
use std::{collections::BTreeMap, fmt};

#[derive(Debug, Default)]
pub(super) struct Report {
    /// Passed and selected tests, by the SIG that owns them.
    groups: BTreeMap<String, (usize, usize)>,
    /// The name of each test that did not pass, with the first line of the reason.
    failures: BTreeMap<String, String>,
    /// Tests that were selected and never started, because the suite ended early.
    not_run: usize,
    /// Whether a test outside conformance may skip itself. The storage tests are a product of
    /// drivers and patterns, and most combinations do.
    allows_skips: bool,
    /// The number of tests that skipped themselves, by their reason.
    skips: BTreeMap<String, usize>,
}

impl Report {
    pub(super) fn new(allows_skips: bool) -> Self {
        Self {
            allows_skips,
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, suites: &Value) {
        for suite in items(suites) {
            let selected = suite["PreRunStats"]["SpecsThatWillRun"].as_u64();
            let mut not_run = selected.unwrap_or(0) as usize;
            for spec in items(&suite["SpecReports"]) {
                let passed = spec["State"] == "passed";
                let reason = spec["Failure"]["Message"].as_str();
                let is_test = spec["LeafNodeType"] == "It";
                // A test that was filtered out is skipped without a reason.
                if !passed && reason.is_none() {
                    continue;
                }
                let texts = items(&spec["ContainerHierarchyTexts"]).chain([&spec["LeafNodeText"]]);
                let texts: Vec<&str> = texts.filter_map(Value::as_str).collect();
                let mut name = texts.join(" ");
                let reason = reason.and_then(|r| r.lines().next()).unwrap_or("");
                let reason: String = reason.chars().take(200).collect();

                if is_test {
                    not_run = not_run.saturating_sub(1);
                    let may_skip = self.allows_skips && !name.contains("[Conformance]");
                    if may_skip && spec["State"] == "skipped" {
                        *self.skips.entry(reason).or_default() += 1;
                        continue;
                    }

                    let sig = name
                        .split_once("[sig-")
                        .and_then(|(_, s)| s.split_once(']'));
                    let group = sig.map_or("other", |(sig, _)| sig);
                    let counts = self.groups.entry(group.to_owned()).or_default();
                    *counts = (counts.0 + usize::from(passed), counts.1 + 1);
                } else {
                    name = spec["LeafNodeType"].as_str().unwrap_or("set-up").to_owned();
                }
                if !passed {
                    self.failures.insert(name, reason);
                }
            }
            self.not_run += not_run;
        }
    }

    pub(super) fn verdict(&self) -> Result<(), String> {
        match self.totals() {
            (_, 0) => Err("no test was selected".to_owned()),
            (passed, all) if passed == all && self.failures.is_empty() => Ok(()),
            (passed, all) => Err(format!("{} of {all} tests did not pass", all - passed)),
        }
    }

    fn totals(&self) -> (usize, usize) {
        let counts = self.groups.values();
        counts.fold((0, self.not_run), |sum, c| (sum.0 + c.0, sum.1 + c.1))
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (reason, count) in &self.skips {
            writeln!(f, "SKIPPED {count:3}: {reason}")?;
        }
        for (name, reason) in &self.failures {
            writeln!(f, "FAILED {name}\n       {reason}")?;
        }
        writeln!(f)?;
        for (group, (passed, all)) in &self.groups {
            writeln!(f, "{group:16} {passed:3} of {all:3}")?;
        }
        if self.not_run > 0 {
            writeln!(f, "{:16}   0 of {:3}", "not started", self.not_run)?;
        }
        let (passed, all) = self.totals();
        writeln!(f, "{:16} {passed:3} of {all:3}", "all")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn spec(name: &str, state: &str, reason: Option<&str>) -> Value {
        json!({
            "ContainerHierarchyTexts": ["[sig-apps] Job"], "LeafNodeText": name,
            "LeafNodeType": "It", "State": state, "Failure": { "Message": reason },
        })
    }

    #[test]
    fn only_a_test_outside_conformance_may_skip_itself_in_the_wide_selection() {
        let specs = [
            spec("a", "passed", None),
            spec("b", "skipped", Some("needs three nodes")),
            spec("c [Conformance]", "skipped", Some("needs three nodes")),
        ];
        let mut report = Report::new(true);
        report.add(&json!([{ "PreRunStats": { "SpecsThatWillRun": 3 }, "SpecReports": specs }]));

        assert_eq!(report.skips["needs three nodes"], 1);
        assert_eq!(report.verdict().unwrap_err(), "1 of 2 tests did not pass");
    }

    #[test]
    fn failed_skipped_and_unstarted_tests_count_as_not_passed() {
        let specs = [
            spec("a", "passed", None),
            spec("b", "failed", Some("timed out\nmore")),
            spec("c", "skipped", Some("needs three nodes")),
            spec("filtered out", "skipped", None),
        ];
        let mut report = Report::default();
        report.add(&json!([{ "PreRunStats": { "SpecsThatWillRun": 4 }, "SpecReports": specs }]));
        assert_eq!(report.groups["apps"], (1, 3));
        assert_eq!(report.failures["[sig-apps] Job b"], "timed out");
        assert_eq!(report.verdict().unwrap_err(), "3 of 4 tests did not pass");
    }
}
