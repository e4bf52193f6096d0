use std::collections::BTreeMap;

use super::*;
use crate::explore::fixtures::{record, search_of_shop};

/// How long each run takes.
const RUN_TIME: Duration = Duration::from_secs(10);

fn limits(tries: u32) -> Limits {
    Limits { time: Some(RUN_TIME * tries), random: None, repeats: 2 }
}

/// A search without a plan that draws only `hang`, and whose time limit allows `tries` runs.
fn search(tries: u32) -> Search {
    let mut search = search_of_shop("hang", limits(tries), 1);
    search.set_plan(Plan::default(), 1);
    search
}

/// A search with a plan of seven runs.
fn planned(random: u32, jobs: usize) -> Search {
    search_of_shop("", Limits { time: None, random: Some(random), repeats: 2 }, jobs)
}

fn failure(id: &str) -> Finding {
    Finding::failed(id, "it holds".to_owned(), String::new(), Vec::new())
}

fn late() -> Finding {
    Finding { about_time: true, ..failure("late") }
}

fn undecided(id: &str) -> Finding {
    Finding::undecided(id, "it holds".to_owned(), "the list is capped".to_owned())
}

/// A run as the app sees it.
#[derive(Debug, Clone)]
struct Run {
    number: u32,
    purpose: Purpose,
    schedule: Schedule,
    /// The most runs at any time while it has lasted.
    crowd: usize,
}

impl Run {
    fn has(&self, fault: &str) -> bool {
        self.schedule.faults().iter().any(|own| own == fault)
    }

    fn finds(&self, findings: impl IntoIterator<Item = Finding>) -> RunResult {
        RunResult::Finished(Box::new(record(&self.schedule, Vec::from_iter(findings))))
    }

    fn fails_if(&self, condition: bool) -> RunResult {
        self.finds(condition.then(|| failure("lost")))
    }
}

/// What a search has asked for.
struct Transcript {
    /// Those that were not cancelled.
    runs: Vec<Run>,
    saved: Vec<Schedule>,
    ending: Ending,
    time_for_the_rest: Duration,
    results: Results,
}

impl Transcript {
    fn purposes(&self) -> Vec<Purpose> {
        self.runs.iter().map(|run| run.purpose).collect()
    }

    fn count(&self, purpose: Purpose) -> usize {
        self.runs.iter().filter(|run| run.purpose == purpose).count()
    }

    fn failure(&self) -> &FoundFailure {
        &self.results.failures[0]
    }

    /// The schedule of the run that the report shows.
    fn reported(&self) -> &str {
        &self.results.main_record().unwrap().title
    }

    fn faults_with(&self, status: Status) -> Vec<&str> {
        self.results.plan.iter().filter(|row| row.status == status).map(|row| row.fault.as_str()).collect()
    }
}

/// Drives a search to its end. Runs end in the order of their starts.
fn drive(mut search: Search, mut app: impl FnMut(&Run) -> RunResult) -> Transcript {
    let mut now = Duration::ZERO;
    let mut running: BTreeMap<u32, (Run, Duration)> = BTreeMap::new();
    let mut runs = Vec::new();
    let mut saved = Vec::new();
    while runs.len() < 200 {
        match search.next(now) {
            Action::Start { number, purpose, schedule } => {
                running.insert(number, (Run { number, purpose, schedule, crowd: 0 }, now + RUN_TIME));
                let crowd = running.len();
                for (run, _) in running.values_mut() {
                    run.crowd = run.crowd.max(crowd);
                }
            }
            Action::Cancel(number) => {
                running.remove(&number).unwrap();
                search.on_result(number, RunResult::NotRun("interrupted".to_owned()), now);
            }
            Action::Wait => {
                let (number, (run, end)) = running.pop_first().unwrap();
                now = end;
                search.on_result(number, app(&run), now);
                runs.push(run);
            }
            Action::Save(index) => saved.push(search.results.failures[index].schedule.clone()),
            Action::End(ending) => {
                assert!(running.is_empty());
                let time_for_the_rest = search.time_for_the_rest(crate::explore::fixtures::bounds());
                return Transcript { runs, saved, ending, time_for_the_rest, results: search.results };
            }
        }
    }
    panic!("the search does not end");
}

#[test]
fn sound_app_runs_without_faults_and_then_with_faults_until_the_time_is_up() {
    let search = drive(search(3), |run| run.fails_if(false));

    assert_eq!(Vec::from_iter(search.runs.iter().map(|run| run.schedule.0.len())), [0, 5, 5]);
    assert_eq!(search.ending, Ending::Survived);
    assert_eq!((search.results.faults_injected, search.results.faults_confirmed), (10, 10));
    assert_eq!(search.reported(), search.runs[2].schedule.to_string());
    assert_eq!(search.saved, []);
}

#[test]
fn first_run_is_alone_and_the_plan_comes_before_chance() {
    let search = drive(planned(3, 4), |run| run.fails_if(false));

    assert_eq!(
        search.purposes(),
        [&[Purpose::First][..], &[Purpose::Plan; 7], &[Purpose::Random; 3]].concat()
    );
    assert_eq!(search.runs[0].crowd, 1);
    assert_eq!(search.runs.iter().map(|run| run.crowd).max(), Some(4));
    assert_eq!(search.faults_with(Status::Passed).len(), search.results.plan.len());
}

#[test]
fn search_without_limits_lasts_five_minutes_or_as_long_as_its_plan_needs() {
    let unlimited = || search_of_shop("", Limits { time: None, random: None, repeats: 1 }, 1);
    assert_eq!(drive(unlimited(), |run| run.fails_if(false)).runs.len(), 30);

    let mut slow = unlimited();
    slow.searched = Duration::from_secs(3_600);
    let slow = drive(slow, |run| run.fails_if(false));
    assert_eq!([Purpose::Plan, Purpose::Random].map(|purpose| slow.count(purpose)), [7, 1]);
}

#[test]
fn time_limit_leaves_the_rest_of_the_plan_untried_but_for_one_run() {
    let search = drive(search_of_shop("", limits(0), 4), |run| run.fails_if(false));

    assert_eq!(search.purposes(), [Purpose::First, Purpose::Plan]);
    assert_eq!(search.faults_with(Status::NotTried).len(), search.results.plan.len() - 2);
    // The longest run has turns of 103 s, with the 7 s by which the first run has outlasted its load.
    assert_eq!(search.time_for_the_rest, Duration::from_secs(110));
}

#[test]
fn fault_that_nothing_confirms_has_had_no_effect_and_fails_nothing() {
    let search = drive(planned(0, 2), |run| {
        let mut record = record(&run.schedule, Vec::new());
        record
            .faults
            .iter_mut()
            .filter(|fault| fault.text == "reset web db")
            .for_each(|fault| fault.seen = None);
        RunResult::Finished(Box::new(record))
    });

    assert_eq!(search.faults_with(Status::NoEffect), ["reset web db for 5s"]);
    assert_eq!(search.ending, Ending::Survived);
}

#[test]
fn search_without_a_confirmed_fault_is_no_pass() {
    let search = drive(search(2), |_| RunResult::Finished(Box::new(RunRecord::empty())));

    assert_eq!(search.ending, Ending::NotConfirmed);
}

#[test]
fn failure_is_saved_at_once_then_shrunk_and_repeated() {
    let search = drive(search(9), |run| run.fails_if(!run.schedule.0.is_empty()));

    let failure = search.failure();
    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(failure.found_after, RUN_TIME * 2);
    assert_eq!(failure.schedule.0.len(), 1);
    assert_eq!(failure.schedule.0[0].lasts, Some(Duration::from_secs(1)));
    assert_eq!((failure.failed_repeats, failure.repeats), (2, 2));
    assert_eq!(search.saved.first(), Some(&search.runs[1].schedule));
    assert_eq!(search.saved.last(), Some(&failure.schedule));
    assert_eq!(search.reported(), failure.schedule.to_string());
}

#[test]
fn turns_are_shrunk_in_parallel_to_the_member_and_the_time_that_matter() {
    let search = drive(planned(0, 4), |run| {
        let is_long = run.schedule.0.iter().all(|timed| timed.lasts >= Some(Duration::from_secs(10)));
        run.fails_if(run.has("partition lhr everyone") && is_long)
    });

    assert_eq!(search.failure().schedule.to_string(), "partition lhr everyone for 11s");
    assert_eq!(search.faults_with(Status::Failed), ["partition lhr everyone for 45s"]);
    assert_eq!(search.faults_with(Status::Undecided), ["partition iad everyone for 45s"]);
    assert_eq!(search.faults_with(Status::NotTried).len(), search.results.plan.len() - 2);
    assert!(search.runs.iter().any(|run| run.purpose == Purpose::Shrink && run.crowd > 1));
    assert_eq!(search.results.errors, [""; 0]);
}

#[test]
fn failure_without_faults_leaves_the_other_expectations_to_the_search() {
    let search = drive(planned(0, 4), |run| {
        run.finds(
            [failure("stale"), failure("old")]
                .into_iter()
                .chain(run.has("hang db lhr").then(|| failure("lost"))),
        )
    });

    let found = search
        .results
        .failures
        .iter()
        .map(|failure| (failure.finding.id.as_str(), failure.schedule.faults()));
    assert_eq!(Vec::from_iter(found), [("stale", vec![]), ("lost", vec!["hang db lhr".to_owned()])]);
    assert_eq!(search.results.left_out.len(), 2);
    assert_eq!(search.purposes()[..4], [Purpose::First, Purpose::Repeat, Purpose::Repeat, Purpose::Plan]);
}

#[test]
fn failure_without_faults_is_no_pass_although_all_faults_are_survived() {
    let search = drive(planned(1, 4), |run| run.fails_if(true));

    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(search.count(Purpose::Plan), 7);
    assert_eq!(search.saved, [Schedule::default()]);
}

#[test]
fn finding_about_time_does_not_count_unless_it_repeats_alone() {
    let search = drive(planned(2, 4), |run| run.finds((run.crowd > 1).then(late)));

    assert_eq!(search.ending, Ending::Survived);
    assert!(!search.results.dismissed.is_empty());
    assert_eq!(search.results.dismissed.len(), search.count(Purpose::Alone));
    assert_eq!(search.faults_with(Status::Passed).len(), search.results.plan.len());
}

#[test]
fn finding_about_time_that_repeats_alone_is_shrunk_and_repeated_alone() {
    let search = drive(planned(0, 4), |run| run.finds(run.has("partition web db").then(late)));

    assert_eq!(search.faults_with(Status::Failed), ["partition web db for 5s"]);
    let later = search.runs.iter().skip_while(|run| run.purpose != Purpose::Alone);
    assert_eq!(later.map(|run| run.crowd).max(), Some(1));
}

#[test]
fn loss_counts_at_once_although_the_run_was_also_late() {
    let search = drive(planned(0, 4), |run| {
        run.finds(if run.has("partition iad everyone") { vec![late(), failure("lost")] } else { vec![] })
    });

    assert_eq!(search.failure().finding.id, "lost");
    assert_eq!(search.count(Purpose::Alone), 0);
}

#[test]
fn shorter_fault_is_kept_only_if_it_fails_twice() {
    let mut seen = Vec::new();
    let search = drive(search(9), |run| {
        let is_second_try = run.purpose == Purpose::Shrink && seen.contains(&run.schedule);
        seen.push(run.schedule.clone());
        run.fails_if(run.number > 1 && !is_second_try)
    });

    assert_eq!(search.failure().schedule.0.len(), 1);
    assert!(search.failure().schedule.0[0].lasts >= Some(Duration::from_secs(3)));
}

#[test]
fn failure_of_another_expectation_does_not_shrink_the_schedule() {
    let search = drive(search(2), |run| match run.number {
        1 => run.finds([]),
        2 => run.finds([failure("lost")]),
        _ => run.finds([failure("slow")]),
    });

    assert_eq!(search.saved, [search.runs[1].schedule.clone()]);
    assert_eq!(search.failure().failed_repeats, 0);
}

#[test]
fn failure_is_recognized_although_its_sentence_changes() {
    let search = drive(search(2), |run| {
        let finding = Finding { expected: format!("sentence {}", run.number), ..failure("lost") };
        run.finds((run.number > 1).then_some(finding))
    });

    assert_eq!(search.failure().schedule.0.len(), 1);
    assert_eq!(search.failure().failed_repeats, 2);
}

#[test]
fn search_goes_on_after_a_failure_that_does_not_repeat() {
    let random = drive(search(4), |run| run.fails_if(run.number == 2));

    // Shrinking and repeating have used none of the time.
    let expected = [Purpose::Repeat, Purpose::Repeat, Purpose::Random, Purpose::Random];
    assert!(random.purposes().ends_with(&expected), "{:?}", random.purposes());
    assert_eq!(random.ending, Ending::Failed);
    assert_eq!(random.reported(), random.runs[1].schedule.to_string());

    let planned = drive(planned(0, 4), |run| run.fails_if(run.number == 2));
    assert_eq!(planned.faults_with(Status::NotTried), [""; 0], "the cancelled runs begin again");
}

#[test]
fn failure_that_is_found_again_is_shrunk_and_repeated_anew() {
    let mut is_found_again = false;
    let search = drive(search(9), |run| {
        is_found_again |= run.number > 2 && run.purpose == Purpose::Random;
        run.fails_if(run.number == 2 || is_found_again)
    });

    let failure = search.failure();
    assert_eq!(failure.schedule.0.len(), 1);
    assert_eq!((failure.failed_repeats, failure.repeats), (2, 2));
    assert_eq!(failure.found_after, RUN_TIME * 2);
}

#[test]
fn search_goes_on_after_several_faults_that_fail_only_sometimes() {
    let mut repeats = 0;
    let search = drive(planned(0, 1), |run| {
        repeats += u32::from(run.purpose == Purpose::Repeat);
        let is_chance = run.number == 2 || (run.purpose == Purpose::Repeat && repeats == 1);
        run.fails_if(is_chance || run.has("hang db lhr"))
    });

    assert_eq!(search.saved[0].0.len(), 2);
    assert_eq!(search.failure().schedule.faults(), ["hang db lhr"]);
    assert_eq!(search.failure().failed_repeats, 2);
}

#[test]
fn search_ends_at_one_fault_that_fails_only_sometimes() {
    let mut repeats = 0;
    let search = drive(planned(0, 1), |run| {
        repeats += u32::from(run.purpose == Purpose::Repeat);
        run.fails_if(run.has("partition lhr everyone") && repeats < 2)
    });

    assert_eq!(search.failure().schedule.faults(), ["partition lhr everyone"]);
    assert_eq!((search.failure().failed_repeats, search.failure().repeats), (1, 2));
    assert_eq!(search.count(Purpose::Plan), 1);
}

#[test]
fn search_ends_at_several_faults_that_fail_every_time() {
    let search = drive(planned(0, 1), |run| {
        run.fails_if(run.has("partition iad everyone") && run.has("partition lhr everyone"))
    });

    assert_eq!(search.failure().schedule.0.len(), 2);
    assert_eq!(search.count(Purpose::Plan), 1);
}

#[test]
fn undecided_run_without_faults_ends_the_search() {
    let search = drive(planned(9, 4), |run| run.finds([undecided("lost")]));

    assert_eq!(search.ending, Ending::Undecided);
    assert_eq!(search.runs.len(), 1);
    assert_eq!(search.saved, []);
}

#[test]
fn undecided_run_is_not_shrunk_and_prevents_a_pass() {
    let search = drive(planned(1, 1), |run| run.finds((run.number == 2).then(|| undecided("lost"))));

    assert_eq!(search.count(Purpose::Shrink), 0);
    assert_eq!(search.ending, Ending::Undecided);
    assert_eq!(search.results.undecided_runs, 1);
    assert_eq!(search.faults_with(Status::Undecided).len(), 2);
    assert_eq!(search.reported(), search.runs[1].schedule.to_string());
}

#[test]
fn failure_counts_before_undecided_runs_which_neither_shrink_nor_repeat_it() {
    let search = drive(search(3), |run| match run.number {
        1 => run.finds([]),
        3 => run.finds([undecided("stale"), failure("lost")]),
        _ => run.finds([undecided("lost")]),
    });

    assert_eq!(search.ending, Ending::Failed);
    assert_eq!(search.saved, [search.runs[2].schedule.clone()]);
    assert_eq!(search.failure().finding.id, "lost");
    assert_eq!(search.failure().failed_repeats, 0);
}

#[test]
fn error_in_the_first_run_ends_the_search() {
    let search = drive(search(9), |_| RunResult::NotRun("no app".to_owned()));

    assert_eq!(search.ending, Ending::NotStarted);
    assert_eq!(search.results.errors, ["no app"]);
    assert_eq!(search.runs.len(), 1);
}

#[test]
fn schedule_is_given_up_after_three_errors_of_which_the_last_was_alone() {
    let search = drive(planned(9, 4), |run| {
        if run.has("reset web db") { RunResult::NotRun("no memory".to_owned()) } else { run.finds([]) }
    });

    assert_eq!(search.ending, Ending::GaveUp);
    assert_eq!(search.results.errors, ["no memory"; 3]);
    assert_eq!(search.runs.last().map(|run| run.crowd), Some(1));
}

#[test]
fn interruption_cancels_each_run_and_waits_for_it() {
    let mut search = planned(0, 2);
    let now = Duration::ZERO;
    search.next(now);
    search.on_result(1, RunResult::Finished(Box::new(RunRecord::empty())), now);
    while search.next(now) != Action::Wait {}

    search.interrupt();

    assert_eq!([(); 3].map(|()| search.next(now)), [Action::Cancel(2), Action::Cancel(3), Action::Wait]);
    for number in [2, 3] {
        search.on_result(number, RunResult::NotRun(String::new()), now);
    }
    assert_eq!(search.next(now), Action::End(Ending::Interrupted));
}
