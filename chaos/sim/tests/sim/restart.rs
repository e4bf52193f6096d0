//! Tests of a restarted node's knowledge, as scenarios in the simulated world.

use skein_sim::input::{Auto, Input, Reply};
use skein_sim::run::run_trace;
use skein_sim::schedule::SECOND;
use skein_sim::world::Setup;

#[test]
fn restarted_node_knows_its_apps_before_the_first_request() {
    let request = Input::Request { edge: 1, app: 0, post: false, count: 1, takes: 30, reply: Reply::Plain };
    let deploy = Input::Deploy { machine: 0, app: 0, node: 0, soft: 1, room: 1, auto: Auto::Off };
    let steps = [
        (3 * SECOND, Input::Create { app: 0, node: 0 }),
        (5 * SECOND, deploy),
        (8 * SECOND, Input::Kill { node: 1 }),
        // Both events have the same time, so the request arrives before anything that the start schedules.
        (10 * SECOND, Input::Restart { node: 1 }),
        (10 * SECOND, request),
    ];
    let result = run_trace(1, Setup::new(3), steps.into_iter().enumerate().collect());
    assert_eq!(result.violation, None, "{}", result.log);
    assert!(result.log.contains("request 1 "), "{}", result.log);
    assert!(!result.log.contains("no app"), "{}", result.log);
}
