//! Images whose layers add, replace, link and delete a few names at random, from fixed seeds.

use super::{case::Case, tar_writer::*};
use luthier_env::Rng;

const IMAGES: u64 = 40;

pub(super) fn cases() -> Vec<Case> {
    let image = |seed| {
        let mut dice = Dice(Rng::new(seed));
        (0..4).fold(Case::new(format!("seed {seed}")), |case, _| {
            let mut entries = Vec::new();
            fill(&mut dice, "t", 3, &mut entries);
            case.layer(archive(dice.pick(&DIALECTS), &entries))
        })
    };
    (0..IMAGES).map(image).collect()
}

struct Dice(Rng);

impl Dice {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len() as u64) as usize]
    }

    fn attributes(&mut self, entry: Entry) -> Entry {
        entry
            .mode(self.pick(&[0o644, 0o755, 0o4711, 0o2770, 0o1777, 0]))
            .owner(self.pick(&[0, 33, 100_000]), self.pick(&[0, 34]))
            .time(self.pick(&[0, 1, 1_500_000_000]))
    }
}

/// Appends a directory and what the layer does in it, down to `depth` more levels.
fn fill(dice: &mut Dice, path: &str, depth: u32, entries: &mut Vec<Entry>) {
    entries.push(dice.attributes(directory(path)));
    if dice.pick(&[true, false, false, false, false, false]) {
        entries.push(file(format!("{path}/.wh..wh..opq"), ""));
    }

    let mut last_file = None;
    for name in ["a", "b", "c"] {
        let child = format!("{path}/{name}");
        let entry = match (dice.pick(b"dddffhsw--"), &last_file) {
            (b'd', _) if depth > 0 => {
                fill(dice, &child, depth - 1, entries);
                continue;
            }
            (b'h', Some::<String>(target)) => hard_link(&child, target),
            (b'f' | b'h', _) => {
                last_file = Some(child.clone());
                file(&child, "x".repeat(dice.pick(&[0, 1, 511, 512, 513])))
            }
            (b's', _) => symlink(&child, dice.pick(&["a", "../b", "/t/c", "/absent"])),
            (b'w', _) => file(format!("{path}/.wh.{name}"), ""),
            _ => continue,
        };
        entries.push(dice.attributes(entry));
    }
}
