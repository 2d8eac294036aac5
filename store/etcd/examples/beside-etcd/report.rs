//! Which rows are wanted, and their figures as tables.

use crate::Outcome;
use serde_json::{Value, json};

#[derive(Default)]
pub(crate) struct Report {
    pub(crate) rounds: u32,
    wanted: Vec<String>,
    file: Option<String>,
    /// The names of all rows that were asked about.
    known: Vec<&'static str>,
    heading: String,
    rows: Vec<Value>,
}

impl Report {
    pub(crate) fn new(args: &[&str]) -> Outcome<Self> {
        let mut report = Self {
            rounds: 3,
            ..Self::default()
        };
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            match arg {
                "--rounds" => {
                    let rounds = args.next().and_then(|n| n.parse().ok()).filter(|n| *n > 0);
                    report.rounds = rounds.ok_or("--rounds wants a number above 0")?;
                }
                "--json" => {
                    report.file = Some(args.next().ok_or("--json wants a file")?.to_owned());
                }
                name => report.wanted.push(name.to_owned()),
            }
        }
        Ok(report)
    }

    pub(crate) fn wants(&mut self, name: &'static str) -> bool {
        self.known.push(name);
        self.wanted.is_empty() || self.wanted.iter().any(|part| name.contains(part))
    }

    /// Prints a row, below a new heading if its columns differ from those before.
    pub(crate) fn row(&mut self, name: &str, figures: &[(&str, f64)], meets_bar: bool) {
        let heading: String = figures
            .iter()
            .map(|(column, _)| format!("{column:>13}"))
            .collect();
        if heading != self.heading {
            println!("\n{:32}{heading}  bar", "");
            self.heading = heading;
        }
        let mut row = json!({ "what": name, "meets bar": meets_bar });
        print!("{name:32}");
        for &(column, figure) in figures {
            print!("{figure:13.0$}", if figure < 100.0 { 2 } else { 0 });
            row[column] = figure.into();
        }
        println!("  {}", if meets_bar { "met" } else { "MISSED" });
        self.rows.push(row);
    }

    pub(crate) fn finish(self) -> Outcome {
        if self.rows.is_empty() {
            return Err(format!("the rows are: {}", self.known.join("; ")).into());
        }
        if let Some(file) = self.file {
            std::fs::write(file, format!("{:#}\n", Value::from(self.rows)))?;
        }
        Ok(())
    }
}

pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    quantile(&mut figures, 0.5)
}

pub(crate) fn quantile(figures: &mut [f64], part: f64) -> f64 {
    figures.sort_unstable_by(f64::total_cmp);
    figures
        .get((figures.len() as f64 * part) as usize)
        .copied()
        .unwrap_or(f64::NAN)
}
