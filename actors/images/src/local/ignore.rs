//! The patterns of a [`.dockerignore`](https://docs.docker.com/build/concepts/context/#dockerignore-files).

use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq)]
struct Pattern {
    /// Whether the line begins with `!`, and includes what earlier lines have left out.
    is_exception: bool,
    segments: Vec<Vec<char>>,
}

/// The files of a directory that are left out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ignore {
    patterns: Vec<Pattern>,
    /// The path of the directory below the one whose patterns these are.
    base: PathBuf,
}

impl Ignore {
    pub fn parse(text: &str) -> Self {
        let lines = text.split(['\n', '\r']).filter(|line| !line.starts_with('#'));
        Self { patterns: lines.filter_map(Pattern::parse).collect(), base: PathBuf::new() }
    }

    /// For a packed directory, which leaves out `.git` unless a line includes it.
    pub fn without_git(mut self) -> Self {
        self.patterns.splice(..0, Pattern::parse(".git"));
        self
    }

    /// The same patterns for a directory below, followed by that directory's `own`.
    pub fn below(mut self, directory: &Path, own: Self) -> Self {
        let escaped = |name: &Vec<char>| name.iter().flat_map(|c| ['\\', *c]).collect::<Vec<char>>();
        for mut pattern in own.patterns {
            pattern.segments.splice(..0, names(directory).iter().map(escaped));
            self.patterns.push(pattern);
        }
        Self { base: directory.to_owned(), ..self }
    }

    /// The last pattern decides that matches the path or a directory above it.
    pub fn excludes(&self, path: &Path) -> bool {
        let names = names(&self.base.join(path));
        let last = self.patterns.iter().rfind(|pattern| pattern.reach(&names).matches);
        last.is_some_and(|pattern| !pattern.is_exception)
    }

    /// Whether an exception can include something in a directory that is left out.
    pub(super) fn may_include_below(&self, directory: &Path) -> bool {
        let names = names(&self.base.join(directory));
        self.patterns.iter().any(|pattern| pattern.is_exception && pattern.reach(&names).may_match_below)
    }
}

fn names(path: &Path) -> Vec<Vec<char>> {
    path.iter().map(|name| name.to_string_lossy().chars().collect()).collect()
}

struct Reach {
    matches: bool,
    may_match_below: bool,
}

impl Pattern {
    fn parse(line: &str) -> Option<Self> {
        let (is_exception, line) = line.trim().strip_prefix('!').map_or((false, line), |rest| (true, rest));
        let mut cleaned = Vec::new();
        for segment in line.trim().split('/') {
            match segment {
                "" | "." => {}
                ".." if cleaned.last().is_some_and(|last| *last != "..") => drop(cleaned.pop()),
                segment => cleaned.push(segment),
            }
        }
        let mut segments = Vec::new();
        for segment in cleaned {
            // Docker takes `**.log` as `**/*.log`.
            let rest = segment.strip_prefix("**").filter(|rest| !rest.is_empty()).map(|_| &segment[1..]);
            segments.extend(rest.map(|_| vec!['*', '*']));
            segments.push(rest.unwrap_or(segment).chars().collect());
        }
        (!segments.is_empty()).then_some(Self { is_exception, segments })
    }

    /// Follows all positions in the pattern at once, so that the cost is the product of the two lengths.
    fn reach(&self, names: &[Vec<char>]) -> Reach {
        let end = self.segments.len();
        let is_any = |index: usize| self.segments[index] == ['*', '*'];
        let mut active = vec![0];
        let mut matches = false;
        for name in names {
            let mut next: Vec<usize> = Vec::new();
            for start in active.into_iter().filter(|start| *start < end) {
                // `**` also stands for no directory at all.
                for index in (start..end).take_while(|index| *index == start || is_any(index - 1)) {
                    if is_any(index) {
                        next.extend([index, index + 1]);
                    } else if name_matches(&self.segments[index], name) {
                        next.push(index + 1);
                    }
                }
            }
            next.sort_unstable();
            next.dedup();
            matches |= next.contains(&end);
            active = next;
        }
        Reach { matches, may_match_below: active.iter().any(|index| *index < end) }
    }
}

/// Matches one name with `*`, `?`, `[a-z]` and `\`.
fn name_matches(pattern: &[char], name: &[char]) -> bool {
    let mut at = 0;
    let mut position = 0;
    let mut last_star = None;
    while position < name.len() {
        if pattern.get(at) == Some(&'*') {
            at += 1;
            last_star = Some((at, position));
        } else if let Some(length) = character_matches(&pattern[at..], name[position]) {
            at += length;
            position += 1;
        } else if let Some((after, from)) = last_star {
            at = after;
            position = from + 1;
            last_star = Some((after, from + 1));
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|c| *c == '*')
}

/// The length of the pattern's first element, if it matches the character.
fn character_matches(pattern: &[char], character: char) -> Option<usize> {
    match pattern {
        ['?', ..] => Some(1),
        ['\\', literal, ..] => (*literal == character).then_some(2),
        ['[', rest @ ..] if rest.contains(&']') => {
            let length = rest.iter().position(|c| *c == ']')?;
            let (is_negated, class) =
                rest[..length].strip_prefix(&['^']).map_or((false, &rest[..length]), |class| (true, class));
            let in_range =
                class.windows(3).any(|range| range[1] == '-' && (range[0]..=range[2]).contains(&character));
            ((in_range || (character != '-' && class.contains(&character))) != is_negated)
                .then_some(length + 2)
        }
        [literal, ..] => (*literal == character).then_some(1),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_the_rules_of_docker() {
        let ignore = Ignore::parse(
            "# note\r\n/log/*\r\n!/log/.keep\n*.md\n**/*.py[cod]\n  ./tmp/  \n.env*\n**.bak\na/**/z\nx/../key\n",
        ).without_git();
        for path in [
            ".git/HEAD",
            "log/a",
            "log/b/c",
            "README.md",
            "x.pyc",
            "p/q/x.pyo",
            "tmp",
            ".env.local",
            "p/x.bak",
            "a/z",
            "key",
            "a/b/c/z",
        ] {
            assert!(ignore.excludes(Path::new(path)), "{path}");
        }
        for path in ["log", "log/.keep", "docs/a.md", "x.py", "p/tmp", "# note", ".gitignore", "a/b"] {
            assert!(!ignore.excludes(Path::new(path)), "{path}");
        }
        assert!(ignore.may_include_below(Path::new("log")) && !ignore.may_include_below(Path::new("tmp")));
        assert!(!Ignore::parse("!.git").without_git().excludes(Path::new(".git/HEAD")));
    }

    #[test]
    fn directory_below_has_the_patterns_of_the_context_and_its_own() {
        let ignore =
            Ignore::parse("**/.env\nweb[[]1]/key\nlog").below("web[1]".as_ref(), Ignore::parse("*.tmp"));
        let excluded = [".env", "key", "a.tmp", "log", "app.js"].map(|path| ignore.excludes(path.as_ref()));
        assert_eq!(excluded, [true, true, true, false, false]);
    }
}
