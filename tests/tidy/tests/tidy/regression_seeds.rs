//! Checks that the bug ledger (`wiki/Bugs-found.md`) and the simulator's regression corpus list the same
//! seeds, so that a seed that found a bug is both documented and replayed.

use std::collections::BTreeSet;

use crate::repo::{read, root};

/// Returns the numbers in the first cell of every table row that starts with `sim seed`.
fn seeds(page: &str) -> BTreeSet<&str> {
    let cells = page.lines().filter_map(|line| line.strip_prefix("| sim seed")?.split('|').next());
    let numbers = cells.flat_map(|cell| cell.split(|c: char| !c.is_ascii_digit()));
    numbers.filter(|number| !number.is_empty()).collect()
}

/// Returns the seeds that are in the page or in the corpus, but not in both.
fn mismatched_seeds<'a>(page: &'a str, corpus: &'a str) -> Vec<&'a str> {
    let known = corpus.lines().filter_map(|line| line.strip_prefix("--seed ")?.split_whitespace().next());
    let known: BTreeSet<&str> = known.collect();
    known.symmetric_difference(&seeds(page)).copied().collect()
}

#[test]
fn ledger_and_corpus_have_the_same_seeds() {
    let page = root().join("wiki/Bugs-found.md");
    let corpus = root().join("tests/sim/corpus/seeds.txt");
    let page = read(&page);
    let corpus = read(&corpus);
    assert!(seeds(&page).len() > 10, "wiki/Bugs-found.md has too few `| sim seed` rows");
    let found = mismatched_seeds(&page, &corpus);
    assert!(
        found.is_empty(),
        "these seeds must be in both wiki/Bugs-found.md and tests/sim/corpus/seeds.txt: {found:?}"
    );
}

#[test]
fn violations_are_reported() {
    let page =
        "| found by | what |\n| sim seeds 7, 80 | it |\n| sim seed 9, no faults | 3 |\n| reading | 4 |\n";
    assert_eq!(
        mismatched_seeds(page, "# --seed 80\n--seed 7 --no-faults # why\n--seed 9\n--seed 4\n"),
        ["4", "80"]
    );
}
