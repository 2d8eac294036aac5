//! Replays recorded decisions of kube-scheduler.
//!
//! Usage: `golden --dir DIR [--feature NAME,..] [--json FILE] [--at-least N]`. With `--at-least`,
//! the program fails if fewer than N cases pass.

use luthier_sched_kube::golden;
use serde_json::json;
use std::{error::Error, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn Error>> {
    let mut dir = PathBuf::new();
    let mut wanted = vec![];
    let mut file = None;
    let mut least = 0;
    let mut args = std::env::args().skip(1);
    while let Some(flag) = args.next() {
        let value = args.next().ok_or_else(|| format!("{flag} needs a value"))?;
        match &*flag {
            "--dir" => dir = value.into(),
            "--feature" => wanted.extend(value.split(',').map(str::to_owned)),
            "--json" => file = Some(value),
            "--at-least" => least = value.parse()?,
            _ => return Err(format!("unknown option {flag}").into()),
        }
    }
    let mut passed = 0;
    let mut failed = 0;
    let mut features = vec![];
    for feature in golden::features(&dir)? {
        if !wanted.is_empty() && !wanted.contains(&feature) {
            continue;
        }
        let report = golden::run(&dir, &feature)?;
        for (name, difference) in &report.failed {
            println!(
                "FAIL {name}\n     {}",
                difference.chars().take(300).collect::<String>()
            );
        }
        passed += report.passed;
        failed += report.failed.len();
        features.push((feature, report));
    }
    println!();
    for (feature, report) in &features {
        let p = report.passed;
        let f = report.failed.len();
        println!("{feature:18} {p:4} passed, {f:4} failed");
    }
    if let Some(file) = file {
        let features = features.iter().map(|(name, r)| {
            let failed: Vec<_> = r
                .failed
                .iter()
                .map(|(n, difference)| json!({ "name": n, "why": difference }))
                .collect();
            json!({ "feature": name, "passed": r.passed, "failed": failed })
        });
        let all = json!({
            "passed": passed, "failed": failed, "features": features.collect::<Vec<_>>(),
        });
        fs::write(file, format!("{all:#}\n"))?;
    }
    println!("golden: {passed} passed, {failed} failed");
    if passed < least {
        return Err(format!("only {passed} cases passed, expected at least {least}").into());
    }
    Ok(())
}
