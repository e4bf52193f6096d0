use super::*;
use crate::explore::FaultKinds;
use crate::record::{FaultRecord, Traffic, Verdicts};
use crate::scenario::{Expect, parse};

/// How long each run takes.
const RUN_TIME: Duration = Duration::from_secs(10);

/// A search that draws only `hang`, and whose time limit allows `tries` runs.
fn search(tries: u32) -> Search {
    let scenario = parse("title = 'A test'\ncluster.regions = ['iad', 'lhr']").unwrap();
    let kinds: FaultKinds = "hang".parse().unwrap();
    let drawer = Drawer::new(&scenario, &[], &kinds, false, 1).unwrap();
    Search::new(drawer, Limits { time: RUN_TIME * tries, repeats: 2 })
}

fn failure(id: &str) -> Finding {
    Finding::failed(id, "it holds".to_owned(), String::new(), Vec::new())
}

fn undecided(id: &str) -> Finding {
    Finding::undecided(id, "it holds".to_owned(), "the list is capped".to_owned())
}

/// A run in which each fault of `schedule` was confirmed.
fn record(schedule: &Schedule, findings: Vec<Finding>) -> RunRecord {
    let confirmation = Finding { held: true, ..failure("fault") };
    let verdicts = Verdicts {
        happened: vec![confirmation; schedule.0.len()],
        survived: findings,
        ..Verdicts::default()
    };
    let record = serde_json::json!({
        "scenario": "test", "title": schedule.to_string(), "seed": 1, "repeat": "", "began": "", "nodes": [],
        "length_ms": 0, "expect": Expect::default(), "timeline": [], "steps": [], "traffic": Traffic::default(),
        "faults": vec![FaultRecord::default(); schedule.0.len()], "starts": [], "agreements": [], "violations": [],
        "verdicts": verdicts,
    });
    serde_json::from_value(record).unwrap()
}

fn finished(schedule: &Schedule, findings: impl IntoIterator<Item = Finding>) -> RunResult {
    RunResult::Finished(Box::new(record(schedule, Vec::from_iter(findings))))
}

fn fails_if(condition: bool, schedule: &Schedule) -> RunResult {
    finished(schedule, condition.then(|| failure("lost")))
}

/// What a search has asked for.
struct Transcript {
    runs: Vec<(Purpose, Schedule)>,
    saved: Vec<Schedule>,
    ending: Ending,
    results: Results,
}

impl Transcript {
    fn purposes(&self) -> Vec<Purpose> {
        self.runs.iter().map(|(purpose, _)| *purpose).collect()
    }

    fn failure(&self) -> &FoundFailure {
        self.results.failure.as_ref().unwrap()
    }

    /// The schedule of the run that the report shows.
    fn reported(&self) -> &str {
        &self.results.record.as_ref().unwrap().title
    }
}

/// Drives a search to its end. `app` gets the number of the run, from 1.
fn drive(mut search: Search, mut app: impl FnMut(usize, Purpose, &Schedule) -> RunResult) -> Transcript {
    let mut now = Duration::ZERO;
    let mut runs = Vec::new();
    let mut saved = Vec::new();
    while runs.len() < 100 {
        match search.next(now) {
            Action::Run(purpose, schedule) => {
                now += RUN_TIME;
                search.on_result(app(runs.len() + 1, purpose, &schedule), now);
                runs.push((purpose, schedule));
            }
            Action::Save(schedule) => saved.push(schedule),
            Action::End(ending) => return Transcript { runs, saved, ending, results: search.results },
        }
    }
    panic!("the search does not end");
}

#[test]
fn sound_app_runs_without_faults_and_then_with_faults_until_the_time_is_up() {
    let search = drive(search(3), |_, _, schedule| fails_if(false, schedule));

    let sizes = Vec::from_iter(search.runs.iter().map(|(_, schedule)| schedule.0.len()));
    assert_eq!(sizes, [0, 5, 5]);
    assert_eq!(search.ending, Ending::Survived);
    assert_eq!((search.results.faults_injected, search.results.faults_confirmed), (10, 10));
    assert_eq!(search.reported(), search.runs[2].1.to_string());
    assert_eq!(search.saved, []);
}

#[test]
fn one_schedule_with_faults_runs_even_if_the_first_run_uses_up_the_time() {
    let search = drive(search(0), |_, _, schedule| fails_if(false, schedule));

    assert_eq!(search.purposes(), [Purpose::Try, Purpose::Try]);
}

#[test]
fn search_without_a_confirmed_fault_is_no_pass() {
    let search = drive(search(2), |_, _, _| fails_if(false, &Schedule::default()));

    assert_eq!(search.ending, Ending::NotConfirmed);
}

#[test]
fn failure_is_saved_at_once_then_shrunk_and_repeated() {
    let search = drive(search(9), |_, _, schedule| fails_if(!schedule.0.is_empty(), schedule));

    let failure = search.failure();
    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(failure.found_after, RUN_TIME * 2);
    assert_eq!(failure.schedule.0.len(), 1);
    assert_eq!(failure.schedule.0[0].lasts, Some(Duration::from_secs(1)));
    assert_eq!((failure.failed_repeats, failure.repeats), (2, 2));
    assert_eq!(search.saved.first(), Some(&search.runs[1].1));
    assert_eq!(search.saved.last(), Some(&failure.schedule));
    assert_eq!(search.runs.last(), Some(&(Purpose::Repeat, failure.schedule.clone())));
    assert_eq!(search.reported(), failure.schedule.to_string());
}

#[test]
fn failure_without_faults_is_only_repeated() {
    let search = drive(search(9), |_, _, schedule| fails_if(true, schedule));

    assert_eq!(search.purposes(), [Purpose::Try, Purpose::Repeat, Purpose::Repeat]);
    assert_eq!(search.saved, [Schedule::default()]);
}

#[test]
fn shorter_fault_is_kept_only_if_it_fails_twice() {
    let search = drive(search(9), |number, purpose, schedule| {
        fails_if(number > 1 && purpose != Purpose::Confirm, schedule)
    });

    assert!(search.purposes().contains(&Purpose::Confirm));
    assert_eq!(search.failure().schedule.0.len(), 1);
    assert!(search.failure().schedule.0[0].lasts >= Some(Duration::from_secs(3)));
}

#[test]
fn failure_of_another_expectation_does_not_shrink_the_schedule() {
    let search = drive(search(2), |number, _, schedule| match number {
        1 => finished(schedule, []),
        2 => finished(schedule, [failure("lost")]),
        _ => finished(schedule, [failure("slow")]),
    });

    assert_eq!(search.saved, [search.runs[1].1.clone()]);
    assert_eq!(search.failure().failed_repeats, 0);
}

#[test]
fn failure_is_recognized_although_its_sentence_changes() {
    let search = drive(search(2), |number, _, schedule| {
        let finding = Finding { expected: format!("sentence {number}"), ..failure("lost") };
        finished(schedule, (number > 1).then_some(finding))
    });

    assert_eq!(search.failure().schedule.0.len(), 1);
    assert_eq!(search.failure().failed_repeats, 2);
}

#[test]
fn failure_that_does_not_repeat_is_sought_for_the_rest_of_the_time() {
    let search = drive(search(4), |number, _, schedule| fails_if(number == 2, schedule));

    // Shrinking and repeating have used none of the time.
    let expected = [Purpose::Repeat, Purpose::Repeat, Purpose::Reproduce, Purpose::Reproduce];
    assert!(search.purposes().ends_with(&expected), "{:?}", search.purposes());
    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(search.reported(), search.runs[1].1.to_string());
}

#[test]
fn failure_that_is_found_again_is_shrunk_and_repeated_anew() {
    let mut is_found_again = false;
    let search = drive(search(9), |number, purpose, schedule| {
        is_found_again |= purpose == Purpose::Reproduce;
        fails_if(number == 2 || is_found_again, schedule)
    });

    let failure = search.failure();
    assert_eq!(failure.schedule.0.len(), 1);
    assert_eq!((failure.failed_repeats, failure.repeats), (2, 2));
    assert_eq!(failure.found_after, RUN_TIME * 2);
}

#[test]
fn undecided_run_without_faults_ends_the_search() {
    let search = drive(search(9), |_, _, schedule| finished(schedule, [undecided("lost")]));

    assert_eq!(search.ending, Ending::Undecided);
    assert_eq!(search.runs.len(), 1);
    assert_eq!(search.saved, []);
}

#[test]
fn undecided_run_is_not_shrunk_and_prevents_a_pass() {
    let search =
        drive(search(4), |number, _, schedule| finished(schedule, (number == 2).then(|| undecided("lost"))));

    assert_eq!(search.purposes(), [Purpose::Try; 4]);
    assert_eq!(search.ending, Ending::Undecided);
    assert_eq!(search.results.undecided_runs, 1);
    assert_eq!(search.reported(), search.runs[1].1.to_string());
}

#[test]
fn failure_counts_before_undecided_runs_which_neither_shrink_nor_repeat_it() {
    let search = drive(search(3), |number, _, schedule| match number {
        1 => finished(schedule, []),
        3 => finished(schedule, [undecided("stale"), failure("lost")]),
        _ => finished(schedule, [undecided("lost")]),
    });

    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(search.saved, [search.runs[2].1.clone()]);
    assert_eq!(search.failure().finding.id, "lost");
    assert_eq!(search.failure().failed_repeats, 0);
}

#[test]
fn main_finding_of_a_run_is_a_failure_before_an_undecided_expectation() {
    let main_finding = |findings| search(1).main_finding(&record(&Schedule::default(), findings)).cloned();

    assert_eq!(main_finding(vec![undecided("stale"), failure("lost")]), Some(failure("lost")));
    assert_eq!(main_finding(vec![undecided("stale")]), Some(undecided("stale")));
}

#[test]
fn error_in_the_first_run_ends_the_search() {
    let search = drive(search(9), |_, _, _| RunResult::NotRun("no app".to_owned()));

    assert_eq!(search.ending, Ending::NotStarted);
    assert_eq!(search.results.errors, ["no app"]);
    assert_eq!(search.runs.len(), 1);
}

#[test]
fn schedule_is_given_up_after_three_errors_in_a_row() {
    let search = drive(search(99), |number, _, schedule| match number {
        1 | 4 => finished(schedule, []),
        _ => RunResult::NotRun(format!("error {number}")),
    });

    assert_eq!(search.ending, Ending::GaveUp);
    assert_eq!(search.results.errors, ["error 2", "error 3", "error 5", "error 6", "error 7"]);
    assert_eq!(search.runs[1], search.runs[3]);
    assert_eq!(search.results.runs, 2);
}
