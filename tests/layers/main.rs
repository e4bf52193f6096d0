//! Tests of the source's structure: crates form layers, and so do the files of each crate.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, its helpers too")]

use crate::crates::Graph;
use crate::module_graph::ModuleGraph;

mod crates;
mod module_graph;

/// The maximum number of files in an import cycle. Such files can only be read, tested and changed together. Two are
/// allowed, such as a type and its only user.
const MAX_CYCLE_FILES: usize = 2;
/// The maximum number of lines of a crate outside its tests. Smaller crates compile side by side.
const MAX_CRATE_LINES: usize = 20_000;

#[test]
fn import_cycles_of_a_crate_have_at_most_two_files() {
    let mut found = String::new();
    for (name, folder) in Graph::read().folders() {
        let graph = ModuleGraph::read(&folder.join("src"));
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
fn no_crate_has_more_than_20_000_lines_outside_its_tests() {
    for (name, folder) in Graph::read().folders() {
        let lines = ModuleGraph::read(&folder.join("src")).lines_outside_tests();
        assert!((1..=MAX_CRATE_LINES).contains(&lines), "{name} has {lines} lines; divide it by subject");
    }
}

#[test]
fn architecture_says_what_belongs_in_each_crate() {
    let architecture = include_str!("../../docs/ARCHITECTURE.md");
    for name in Graph::read().folders().keys() {
        assert!(architecture.contains(&format!("\n| [`{name}`](")), "{name} has no row");
    }
}
