//! Claims against apps that keep a row for each key that they have granted.

use super::*;

const CLAIM: &str = "kind = 'claim'\nwrite = 'POST /names {key}'\n";

/// Answers a loser with this status.
fn grant(database: &mut Database, key: &str, status: u16) -> Reply {
    if database.rows.iter().any(|(_, taken)| taken == key) {
        reply(status, "taken")
    } else {
        database.insert(key)
    }
}

fn names(database: &mut Database, call: &Call) -> Reply {
    grant(database, &call.body, 409)
}

#[tokio::test]
async fn losers_are_no_failures_whatever_status_the_app_gives_them() {
    for status in [403, 409, 422, 500] {
        let run =
            run(CLAIM, move |database, call| grant(database, &call.body, status), |_| ()).await.unwrap();

        assert_eq!(run.broken(), [""; 0], "{status}");
        assert_eq!(run.writes(Outcome::Done).len(), run.database.rows.len());
        assert!(!run.record.history.iter().any(|record| record.has_failed()), "{status}");
    }
}

#[tokio::test]
async fn claim_that_the_app_has_lost_is_won_again_after_healing() {
    let run = run(CLAIM, names, Database::lose_a_row).await.unwrap();

    assert_eq!(run.broken(), ["winners"]);
    assert_eq!(run.record.analysis.overclaimed.count, 1);
    let proof = run.record.analysis.overclaimed.proof.iter().map(|index| run.record.history[*index].phase);
    assert_eq!(Vec::from_iter(proof), [None, Some(Phase::AfterHealing)]);
}

#[tokio::test]
async fn app_that_stays_down_after_healing_fails() {
    let app = |database: &mut Database, call: &Call| {
        if database.is_healed { reply(503, "") } else { names(database, call) }
    };

    assert_eq!(run(CLAIM, app, |_| ()).await.unwrap().broken(), ["final_claims", "writes_again"]);
}

#[tokio::test]
async fn run_without_a_winner_is_no_pass() {
    let app = |database: &mut Database, call: &Call| match database.writes {
        2.. if !database.is_healed => reply(409, "taken"),
        _ => names(database, call),
    };

    assert_eq!(run(CLAIM, app, |_| ()).await.unwrap().broken(), ["keys_won"]);
}

#[tokio::test]
async fn all_clients_claim_what_create_has_saved_and_none_if_it_has_failed() {
    let keys = "kind = 'claim'\ncreate = { request = 'POST /coupons', save.code = 'code' }\nwrite = 'POST /redeem {code}'";
    let app = |database: &mut Database, call: &Call| match (call.uri.path(), database.writes) {
        ("/coupons", 10..15) => reply(503, ""),
        ("/coupons", number) => reply(201, json!({ "code": format!("code{number}") })),
        _ => names(database, call),
    };

    let run = run(keys, app, |_| ()).await.unwrap();

    assert_eq!(run.broken(), [""; 0]);
    assert!(run.database.rows.iter().all(|(_, code)| code.starts_with("code")), "{:?}", run.database.rows);
    let failed = run.record.history.iter().filter(|record| record.has_failed());
    assert_eq!(BTreeSet::from_iter(failed.map(|record| record.request.as_str())), ["POST /coupons"].into());
}

#[tokio::test]
async fn no_form_is_submitted_before_all_clients_have_its_page() {
    let keys = "kind = 'claim'\nclients = 5\nwrite = { form = '/join', fields.name = '{key}' }";
    let app = |database: &mut Database, call: &Call| {
        if !call.is_write() {
            return page("<form method=post><input name=name></form>".into());
        }
        database.sessions.push(format!("{} after {} pages", call.body, database.reads));
        names(database, call)
    };

    let run = run(keys, app, |_| ()).await.unwrap();

    assert_eq!(run.broken(), [""; 0]);
    let volleys = run.database.sessions.chunk_by(|one, other| one == other).filter(|same| same.len() == 5);
    let claims = run.record.history.iter().filter(|record| record.phase.is_none());
    assert_eq!(volleys.count() * 5, claims.count());
}

#[tokio::test]
async fn key_that_is_taken_from_the_start_can_not_be_judged() {
    let message = refusal(&format!("{CLAIM}keys = 5"), |_, _| reply(409, "taken")).await;
    assert!(message.contains("claim number 1") && message.contains("`keys` have to be free"), "{message}");
}
