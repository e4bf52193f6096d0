//! Compares the history and the verdict of a run with the rows that the app's database has at the end.

#![allow(clippy::print_stderr, reason = "the figures are the result")]

use std::collections::BTreeMap;

use serde_json::Value;

use crate::project::Project;
use crate::support::cluster::json_string;

const MAX_WORKLOAD_LINES: usize = 12;
/// No word of a request is this long, and the tokens of all these apps are longer.
const TOKEN_LENGTH: usize = 20;

const LOST: &str = "workload.set.no_lost_writes";
const DOUBLED: &str = "workload.set.no_duplicates";

/// The table of an app's notes. It has the columns `id` and `text`.
pub(crate) struct Table {
    pub(crate) name: &'static str,
    /// The columns that a new row needs.
    pub(crate) columns: &'static str,
    /// How many rows the app shows on a page, unless it shows all.
    pub(crate) page_size: Option<usize>,
}

pub(crate) fn check_verdicts(project: &Project, table: &Table) {
    check_workload_is_short_and_has_no_token(&project.scenario);
    check_faults_raise_no_alarm(project, table);
    check_changed_rows_are_noticed(project, table);
}

fn check_workload_is_short_and_has_no_token(scenario: &str) {
    let (_, rest) = scenario.split_once("[[workload]]").unwrap();
    let (keys, _) = rest.split_once("[[fault]]").unwrap();
    let workload = format!("[[workload]]{}", keys.trim_end());

    assert!(workload.lines().count() <= MAX_WORKLOAD_LINES, "{workload}");
    let mut words = workload.split(|character: char| !character.is_ascii_alphanumeric());
    assert!(words.all(|word| word.len() < TOKEN_LENGTH), "{workload}");
}

fn check_faults_raise_no_alarm(project: &Project, table: &Table) {
    let run = Run::new(project, table, "faults", &project.scenario);

    assert_eq!([run.lost, run.doubled], [0, 0], "{}", run.report);
    assert_eq!(run.exit_code, Some(0), "{}", run.report);
}

fn check_changed_rows_are_noticed(project: &Project, table: &Table) {
    let Table { name, columns, .. } = table;
    let (without_faults, _) = project.scenario.split_once("[[fault]]").unwrap();
    // Reads have seen the oldest row, and perhaps not the newest. The copy ends up pages away from its original.
    let change = psql(&format!(
        "delete from {name} where id in ((select min(id) from {name}), (select max(id) from {name})); \
         insert into {name} ({columns}) select {columns} from {name} order by id limit 1"
    ));
    let scenario = format!("duration = '6s'\n{without_faults}[[step]]\nat = '4s'\n{change}");

    let run = Run::new(project, table, "changed rows", &scenario);

    assert!(run.lost > 0 && run.doubled > 0, "{}", run.report);
    assert_eq!(run.broken, [DOUBLED, LOST], "{}", run.report);
    assert_eq!(run.exit_code, Some(1), "{}", run.report);
}

/// The keys of a step or check that runs SQL in the database's Machine.
fn psql(sql: &str) -> String {
    format!("machine = 'db'\nexec = 'psql --host db.internal --username postgres -At --command \"{sql}\"'\n")
}

/// A run whose history and findings agree with the table.
struct Run {
    exit_code: Option<i32>,
    /// How many acknowledged writes have no row.
    lost: usize,
    /// How many writes have several rows.
    doubled: usize,
    /// The sorted ids of the findings that did not hold.
    broken: Vec<String>,
    /// What a failed assertion shows.
    report: String,
}

impl Run {
    fn new(project: &Project, table: &Table, title: &str, scenario: &str) -> Self {
        let check = psql(&format!("select text from {}", table.name));
        let result = project.run(&format!("{scenario}\n[[check]]\n{check}"));
        let json: Value = serde_json::from_str(&result.stdout).expect(&result.stderr);
        let record = json["runs"].get(0).expect(&result.stderr);
        let report = format!("{title}:\n{}\n{:#}", result.stderr, record["verdicts"]);

        let rows = rows(record);
        let writes = writes(record);
        for value in rows.keys() {
            let outcome = writes.get(value).map(|write| json_string(&write["outcome"]));
            let outcome = outcome.unwrap_or_else(|| panic!("the history lacks the row {value}; {report}"));
            assert!(outcome != "not_done", "the refused write {value} has a row; {report}");
        }
        let pages = table.page_size.map(|size| rows.len().div_ceil(size));
        assert!(pages.is_none_or(|pages| pages > 1), "all rows fit on one page; {report}");

        let done = Vec::from_iter(writes.iter().filter(|(_, write)| write["outcome"] == "done"));
        let lost = done.iter().filter(|(value, _)| !rows.contains_key(value)).count();
        let doubled = rows.values().filter(|count| **count > 1).count();
        eprintln!(
            "{}, {title}: {} writes, {} acknowledged; {} rows; {lost} lost, {doubled} doubled; {}",
            project.name,
            writes.len(),
            done.len(),
            rows.values().sum::<usize>(),
            result.status
        );

        let findings = record["verdicts"]["survived"].as_array().unwrap();
        for (id, count) in [(LOST, lost), (DOUBLED, doubled)] {
            let finding = findings.iter().find(|finding| finding["id"] == id).expect(&report);
            assert!(finding["undecided"] != true, "{id}; {report}");
            assert_eq!(finding["held"], count == 0, "{id}; {report}");
            assert!(json_string(&finding["observed"]).starts_with(&format!("{count} ")), "{id}; {report}");
        }

        let broken = findings.iter().filter(|finding| finding["held"] == false);
        let mut broken = Vec::from_iter(broken.map(|finding| json_string(&finding["id"])));
        broken.sort();
        Self { exit_code: result.status.code(), lost, doubled, broken, report }
    }
}

/// How many rows each value has, by the output of the only check.
fn rows(record: &Value) -> BTreeMap<u64, usize> {
    let steps = record["steps"].as_array().unwrap();
    let check = steps.iter().find(|step| step["role"] == "check").unwrap();
    assert!(check["error"].is_null(), "{check:#}");

    let mut rows = BTreeMap::new();
    for line in json_string(&check["output"]).lines() {
        *rows.entry(line.parse().expect(line)).or_default() += 1;
    }
    rows
}

/// The writes of the history, by the value that the app got.
fn writes(record: &Value) -> BTreeMap<u64, &Value> {
    let workload = &record["workloads"][0];
    let offset = workload["value_offset"].as_u64().unwrap();

    let mut writes = BTreeMap::new();
    for operation in workload["history"].as_array().unwrap() {
        if operation["action"] == "write" {
            let earlier = writes.insert(offset + operation["value"].as_u64().unwrap(), operation);
            assert_eq!(earlier, None, "a value was written twice: {operation}");
        }
    }
    writes
}
