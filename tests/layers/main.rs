//! Tests of the source's structure: crates form layers, and so do the files of each crate. Each test is in a tier.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

use crate::crates::{DESIGN, DIRECTORIES, Graph};
use crate::module_graph::ModuleGraph;

mod crates;
mod module_graph;
mod tiers;

/// The maximum number of files in an import cycle. Such files can only be read, tested and changed together. Two are
/// allowed, such as a type and its only user.
const MAX_CYCLE_FILES: usize = 2;

#[test]
fn import_cycles_of_a_crate_have_at_most_two_files() {
    let mut found = String::new();
    for (name, directory) in Graph::read().directories() {
        let graph = ModuleGraph::read(&directory.join("src"));
        for cycle in graph.cycles().iter().filter(|cycle| cycle.len() > MAX_CYCLE_FILES) {
            found += &format!("\n{name}:\n");
            for file in cycle {
                let imported: Vec<&str> = graph.imports_of(file).intersection(cycle).copied().collect();
                found += &format!("  {file} imports {}\n", imported.join(", "));
            }
        }
    }
    assert!(
        found.is_empty(),
        "files import each other in a cycle; move what they share to a lower file:\n{found}"
    );
}

#[test]
fn architecture_says_what_each_package_of_the_design_does() {
    let architecture = include_str!("../../docs/ARCHITECTURE.md");
    for package in DESIGN {
        assert!(architecture.contains(&format!("\n| `{package}` | ")), "{package} has no row");
    }
}

#[test]
fn architecture_shows_the_directories_in_their_order() {
    let architecture = include_str!("../../docs/ARCHITECTURE.md");
    let (_, section) = architecture.split_once("\n## Crates\n").unwrap();
    let picture = section.split("```").nth(1).unwrap();
    let rows = picture.lines().map(|line| line.split_whitespace().map_while(|word| word.strip_suffix('/')));
    let shown: Vec<Vec<&str>> = rows.map(Vec::from_iter).filter(|row| !row.is_empty()).rev().collect();
    assert_eq!(shown, DIRECTORIES);
}

#[test]
fn architecture_says_what_belongs_in_each_crate() {
    let architecture = include_str!("../../docs/ARCHITECTURE.md");
    for name in Graph::read().directories().keys() {
        assert!(architecture.contains(&format!("\n| [`{name}`](")), "{name} has no row");
    }
}
