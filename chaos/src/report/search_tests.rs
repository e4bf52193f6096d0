use std::time::Duration;

use super::*;
use crate::explore::fixtures::{record, search_of_shop};
use crate::explore::{Action, Ending, Limits, RunResult, Schedule, Summary};
use crate::record::{Finding, NotRun, RunRecord};

/// What an app might print, and what no report may take for its own markup.
const HOSTILE: &str =
    "\u{1b}[31mred\u{1b}[0m ]]></failure><script>\u{0}\u{ffff}\n```\n# title | @all\r\n````\u{1b}[";

/// Searches an app whose runs have these findings, with one job.
fn summary(app: impl Fn(&Schedule) -> RunRecord) -> Summary {
    let mut search = search_of_shop("", Limits { time: None, random: Some(2), repeats: 1 }, 1);
    let ending = loop {
        match search.next(Duration::ZERO) {
            Action::Start { number, schedule, .. } => {
                search.on_result(number, RunResult::Finished(Box::new(app(&schedule))), Duration::ZERO);
            }
            Action::End(ending) => break ending,
            Action::Save(_) | Action::Cancel(_) | Action::Wait => {}
        }
    };
    Summary {
        scenario: "shop".into(),
        title: "A <b>shop</b> | *".into(),
        repeat: "skein chaos explore shop.toml --seed 1".into(),
        ending,
        error: None,
        results: search.into_results(),
        files: vec!["shop-failing.toml".into()],
        took: Duration::from_secs(1),
        time_for_the_rest: Duration::from_secs(200),
    }
}

fn with_finding(fault: &str, finding: &Finding) -> Summary {
    summary(|schedule| {
        let is_hit = schedule.faults().iter().any(|own| own == fault);
        record(schedule, Vec::from_iter(is_hit.then(|| finding.clone())))
    })
}

fn hostile_failure() -> Summary {
    with_finding(
        "reset web db",
        &Finding::failed("a", "nothing is lost".into(), HOSTILE.into(), vec![HOSTILE.into()]),
    )
}

/// Whether the file has failures, and whether it has errors.
fn junit_problems(summary: &Summary) -> [bool; 2] {
    let xml = search_junit(summary);
    let problems = ["<failure ", "<error "].map(|tag| xml.contains(tag));
    assert_eq!(["failures=\"0\"", "errors=\"0\""].map(|count| !xml.contains(count)), problems, "{xml}");
    problems
}

#[test]
fn junit_agrees_with_the_exit_code() {
    let partly_confirmed = summary(|schedule| {
        let mut record = record(schedule, Vec::new());
        if let Some(first) = record.faults.first_mut() {
            first.seen = None;
            record.verdicts.happened[0].held = false;
        }
        record
    });
    assert_eq!(partly_confirmed.ending, Ending::Survived);
    assert_eq!(junit_problems(&partly_confirmed), [false, false]);
    assert!(search_junit(&partly_confirmed).contains("<skipped message=\"had no effect\">"));

    assert_eq!(junit_problems(&hostile_failure()), [true, false]);
    let undecided = with_finding("reset web db", &Finding::undecided("a", "a".into(), "capped".into()));
    assert_eq!(junit_problems(&undecided), [false, true]);

    let sound = || summary(|schedule| record(schedule, Vec::new()));
    assert_eq!(junit_problems(&Summary { ending: Ending::NotConfirmed, ..sound() }), [true, false]);
    let interrupted = Summary { ending: Ending::Interrupted, error: Some("interrupted".into()), ..sound() };
    assert_eq!(junit_problems(&interrupted), [false, true]);
    assert!(search_html(&interrupted).contains("<span class=\"badge broken\">interrupted</span>"));
}

#[test]
fn each_report_has_the_whole_plan_and_the_time_for_the_rest() {
    let summary = hostile_failure();

    for report in [search_junit(&summary), search_html(&summary), search_markdown(&summary)] {
        for row in &summary.results.plan {
            assert!(report.contains(&row.fault) && report.contains(&row.aim), "{}: {report}", row.fault);
        }
        assert!(report.contains("14 faults: 2 passed, 1 failed, 2 not judged, 9 not tried"), "{report}");
        assert!(
            report.contains("would take about 3 min") && report.contains("shop-failing.toml"),
            "{report}"
        );
    }
}

#[test]
fn output_of_an_app_stays_text_in_xml_and_html() {
    let summary = hostile_failure();

    for report in [search_junit(&summary), search_html(&summary)] {
        assert!(report.contains("red ]]&gt;&lt;/failure&gt;&lt;script&gt;\n"), "{report}");
        assert!(!report.contains(['\u{1b}', '\u{0}', '\u{ffff}']) && !report.contains("[31m"), "{report}");
    }
}

/// The lines outside of fenced blocks, by the rules of CommonMark. Each block has to be closed.
fn prose(markdown: &str) -> String {
    let mut open: Option<usize> = None;
    let mut prose = String::new();
    for line in markdown.split(['\n', '\r']) {
        let ticks = line.trim_start().chars().take_while(|char| *char == '`').count();
        match open {
            Some(fence) if ticks >= fence && line.trim().len() == ticks => open = None,
            Some(_) => {}
            None if ticks >= 3 => open = Some(ticks),
            None => prose += &format!("{line}\n"),
        }
    }
    assert_eq!(open, None, "{markdown}");
    prose
}

#[test]
fn output_of_an_app_stays_in_fenced_blocks_of_markdown() {
    let summary = hostile_failure();
    let not_run = [NotRun { scenario: "a|b".into(), error: HOSTILE.into() }];
    let of_runs = markdown(std::slice::from_ref(summary.results.main_record().unwrap()), &not_run);

    for report in [&search_markdown(&summary), &of_runs] {
        assert!(report.contains("# title | @all"), "{report}");
        assert!(!prose(report).contains("title") && !prose(report).contains("script"), "{report}");
    }
    assert!(search_markdown(&summary).starts_with("## A \\<b\\>shop\\</b\\> \\| \\*: failed\n"));
    assert!(of_runs.contains("| a\\|b | could not be run |"), "{of_runs}");
}

#[test]
fn markdown_fits_into_a_comment_however_much_has_failed() {
    let finding = Finding::failed("a", "a".into(), "ü".repeat(100_000), vec!["`".repeat(1_000); 1_000]);
    let report = markdown(&[record(&Schedule::default(), vec![finding; 100])], &[]);

    assert!(report.chars().count() < 65_536 && prose(&report).contains("The rest is left out"));
}
