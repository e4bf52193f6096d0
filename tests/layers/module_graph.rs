//! Which files of a crate import from which, read from the paths in their source text.
//!
//! Modules that are only compiled for tests are left out. A path that leads through a re-export counts as an
//! import from the file that defines the item, so a parent module that only declares and re-exports its
//! children is in no cycle. An inline module counts as part of the file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The segments of a path such as `crate::life::Lifecycle`.
type Segments = Vec<String>;

/// The modules of a crate, by their paths: `crate`, `crate::life`, `crate::life::phase`.
pub(crate) struct ModuleGraph(BTreeMap<String, Module>);

struct Module {
    /// The file, relative to the directory of the crate's source.
    file: String,
    /// All paths that the file names.
    paths: Vec<Segments>,
    /// The names that `use` brings into the module, and what they represent.
    names: BTreeMap<String, Segments>,
}

impl ModuleGraph {
    /// Reads the crate whose source is in `directory`.
    pub(crate) fn read(directory: &Path) -> Self {
        Self::of(|file| fs::read_to_string(directory.join(file)).ok())
    }

    /// Begins with the root file, and follows the declarations of modules. `source` returns the text of a file.
    fn of(source: impl Fn(&str) -> Option<String>) -> Self {
        let mut modules = BTreeMap::new();
        let mut unread = vec![("crate".to_owned(), ["lib.rs", "main.rs"].map(str::to_owned), String::new())];
        while let Some((path, candidates, directory)) = unread.pop() {
            let found = candidates.iter().find_map(|file| Some((file, source(file)?)));
            let (file, text) =
                found.unwrap_or_else(|| panic!("there is no file {}", candidates.join(" or ")));
            let parsed = Parsed::of(&tokens(&text));
            for name in parsed.declared {
                let file = format!("{directory}{name}");
                let candidates = [format!("{file}.rs"), format!("{file}/mod.rs")];
                unread.push((format!("{path}::{name}"), candidates, file + "/"));
            }
            modules.insert(path, Module { file: file.clone(), paths: parsed.paths, names: parsed.names });
        }
        Self(modules)
    }

    pub(crate) fn imports_of(&self, file: &str) -> BTreeSet<&str> {
        let (path, module) = self.0.iter().find(|(_, module)| module.file == file).unwrap();
        let defined = module.paths.iter().filter_map(|segments| self.defining_file(path, segments));
        defined.filter(|defining| *defining != file).collect()
    }

    /// The sets of files that import each other, directly or through others: the strongly connected
    /// components.
    pub(crate) fn cycles(&self) -> BTreeSet<BTreeSet<&str>> {
        let files = || self.0.values().map(|module| module.file.as_str());
        let imports: BTreeMap<&str, BTreeSet<&str>> =
            files().map(|file| (file, self.imports_of(file))).collect();
        let reachable: BTreeMap<&str, BTreeSet<&str>> =
            files().map(|file| (file, reachable_from(file, &imports))).collect();
        let cycle =
            |file| reachable[file].iter().filter(|other| reachable[*other].contains(file)).copied().collect();
        files().map(cycle).filter(|cycle: &BTreeSet<&str>| !cycle.is_empty()).collect()
    }

    /// The file that defines what `segments` name in the module `from`; `None` for other crates, and for a
    /// module as such.
    fn defining_file(&self, from: &str, segments: &[String]) -> Option<&str> {
        let mut current = from.to_owned();
        for (index, segment) in segments.iter().enumerate() {
            let child = format!("{current}::{segment}");
            match segment.as_str() {
                "crate" => current = "crate".to_owned(),
                "self" => {}
                "super" => current = current.rsplit_once("::")?.0.to_owned(),
                _ if self.0.contains_key(&child) => current = child,
                name => {
                    let module = &self.0[&current];
                    // `use http::http` names another crate, not itself.
                    let target = module.names.get(name).filter(|target| target[0] != name);
                    return match target {
                        Some(target) => {
                            self.defining_file(&current, &[target, &segments[index + 1..]].concat())
                        }
                        None => (index > 0).then_some(module.file.as_str()),
                    };
                }
            }
        }
        None
    }
}

/// The files that `start` imports directly or through others. `start` is only among them if it is in a cycle.
fn reachable_from<'a>(start: &'a str, imports: &BTreeMap<&str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut next = vec![start];
    while let Some(file) = next.pop() {
        next.extend(imports[file].iter().filter(|imported| reached.insert(**imported)));
    }
    reached
}

/// What the text of a file says about modules.
#[derive(Default)]
struct Parsed {
    /// The modules that are declared as `mod name;`.
    declared: Vec<String>,
    paths: Vec<Segments>,
    names: BTreeMap<String, Segments>,
}

impl Parsed {
    fn of(tokens: &[&str]) -> Self {
        let mut parsed = Self::default();
        let mut rest = tokens;
        while let [first, after @ ..] = rest {
            rest = match rest {
                ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => after_item(item),
                ["mod", name, ";", after @ ..] => {
                    parsed.declared.push((*name).to_owned());
                    after
                }
                // Not `use<'a>`, which lists what a type captures.
                ["use", next, ..] if *next != "<" => parsed.read_use(&rest[1..], &[]),
                [_, "::", ..] if is_name(first) => parsed.read_path(rest),
                _ => after,
            };
        }
        parsed
    }

    /// Reads a path outside of `use`, and returns what follows it.
    fn read_path<'t, 's>(&mut self, mut rest: &'t [&'s str]) -> &'t [&'s str] {
        let mut path = vec![rest[0].to_owned()];
        while let [_, "::", name, ..] = rest
            && is_name(name)
        {
            path.push((*name).to_owned());
            rest = &rest[2..];
        }
        self.paths.push(path);
        &rest[1..]
    }

    /// Reads one branch of a `use` declaration below `prefix`, and returns what follows it.
    fn read_use<'t, 's>(&mut self, mut rest: &'t [&'s str], prefix: &[String]) -> &'t [&'s str] {
        let mut path = prefix.to_vec();
        loop {
            rest = match rest {
                ["::", after @ ..] => after,
                ["{", branches @ ..] => {
                    let mut rest = branches;
                    while !matches!(rest, ["}", ..]) {
                        rest = self.read_use(rest, &path);
                        rest = rest.strip_prefix(&[","]).unwrap_or(rest);
                    }
                    return &rest[1..];
                }
                ["self", after @ ..] if !path.is_empty() => after,
                ["as", name, after @ ..] => {
                    self.add_use((*name).to_owned(), path);
                    return after;
                }
                [name, after @ ..] if is_name(name) || *name == "*" => {
                    path.push((*name).to_owned());
                    after
                }
                after => {
                    self.add_use(path.last().unwrap().clone(), path);
                    return after;
                }
            }
        }
    }

    fn add_use(&mut self, name: String, path: Segments) {
        self.names.insert(name, path.clone());
        self.paths.push(path);
    }
}

fn is_name(token: &str) -> bool {
    token.starts_with(|first: char| first.is_alphabetic() || first == '_')
}

/// What follows an item, which ends with a semicolon or with its block.
fn after_item<'t, 's>(tokens: &'t [&'s str]) -> &'t [&'s str] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        match *token {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        depth == 0 && matches!(*token, ";" | "}")
    });
    &tokens[end.unwrap() + 1..]
}

/// Splits a source text into names and punctuation, without comments, strings and characters.
fn tokens(source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = source.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '/' if rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            '/' if rest.starts_with("/*") => rest.find("*/").unwrap() + 2,
            '"' => string_length(rest),
            '\'' => character_length(rest),
            'r' | 'b' | 'c' if raw_string_length(rest).is_some() => raw_string_length(rest).unwrap(),
            ':' if rest.starts_with("::") => {
                tokens.push("::");
                2
            }
            _ => {
                let name =
                    rest.find(|next: char| !next.is_alphanumeric() && next != '_').unwrap_or(rest.len());
                let length = name.max(first.len_utf8());
                tokens.push(&rest[..length]);
                length
            }
        };
        rest = rest[length..].trim_start();
    }
    tokens
}

fn string_length(text: &str) -> usize {
    let mut escaped = false;
    let end = text[1..].find(|next| {
        let is_end = next == '"' && !escaped;
        escaped = next == '\\' && !escaped;
        is_end
    });
    end.unwrap() + 2
}

/// The length of a string such as `r#"…"#` or `br"…"`; `None` for a name that begins with the same character.
fn raw_string_length(text: &str) -> Option<usize> {
    let quoted = text.strip_prefix(['b', 'c']).unwrap_or(text).strip_prefix('r')?;
    let content = quoted.trim_start_matches('#').strip_prefix('"')?;
    let end = format!("\"{}", "#".repeat(quoted.len() - content.len() - 1));
    Some(text.len() - content.len() + content.find(&end)? + end.len())
}

/// The length of a character such as `'x'` or `'\n'`; 1 for the quote of a lifetime.
fn character_length(text: &str) -> usize {
    let mut after = text[1..].chars();
    match (after.next(), after.next()) {
        (Some('\\'), Some(escaped)) => {
            2 + escaped.len_utf8() + text[2 + escaped.len_utf8()..].find('\'').unwrap() + 1
        }
        (Some(character), Some('\'')) => 2 + character.len_utf8(),
        _ => 1,
    }
}

#[test]
fn cycles_are_found_through_nested_imports_and_re_exports() {
    let files = BTreeMap::from([
        ("lib.rs", "mod a; mod b; mod c; mod d; pub use b::{self, B as Renamed};"),
        ("a.rs", "use crate::{Renamed, d::*}; pub struct A<'a>(&'a Renamed);"),
        ("b/mod.rs", "use super::c; pub struct B(c::C); #[cfg(test)] mod tests { use crate::d::D; }"),
        ("c.rs", r#"pub struct C; fn f() -> crate::a::A { /* crate::d */ "crate::d::D" } // crate::d::D"#),
        ("d.rs", "pub struct D; #[cfg(test)] mod tests;"),
    ]);
    let graph = ModuleGraph::of(|file| files.get(file).map(|text| (*text).to_owned()));
    assert_eq!(graph.cycles(), BTreeSet::from([BTreeSet::from(["a.rs", "b/mod.rs", "c.rs"])]));
    assert_eq!(graph.imports_of("a.rs"), BTreeSet::from(["b/mod.rs", "d.rs"]));
}
