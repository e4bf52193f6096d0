//! What must not pass, and the keys that allow it.

use super::*;

const LIST: &str = "kind = 'set'\nwrite = 'POST /notes {value}'\nlist = 'GET /notes'\n";

/// The app breaks the expectation with this key, and passes without it.
async fn assert_fails_unless_allowed(keys: &str, key: &str, app: fn(&mut Database, &Call) -> Reply) {
    let allowing = format!("{keys}\nexpect.{key} = false");
    let (usual, allowed) = tokio::join!(run(keys, app, |_| ()), run(&allowing, app, |_| ()));

    assert_eq!(usual.unwrap().broken(), [key]);
    assert_eq!(allowed.unwrap().broken(), [""; 0]);
}

#[tokio::test]
async fn app_that_takes_no_write_again_fails() {
    assert_fails_unless_allowed(LIST, "writes_again", |database, call| {
        if call.is_write() && database.writes > 10 { reply(500, "") } else { plain_app(database, call) }
    })
    .await;
}

#[tokio::test]
async fn app_whose_first_writes_after_healing_fail_survives() {
    let app = |database: &mut Database, call: &Call| {
        if call.is_write() && (20..WRITES + 5).contains(&database.writes) {
            reply(500, "")
        } else {
            plain_app(database, call)
        }
    };
    run(LIST, app, |_| ()).await.unwrap().assert_survived();
}

#[tokio::test]
async fn refused_write_that_is_stored_fails() {
    let app = |database: &mut Database, call: &Call| {
        let stored = plain_app(database, call);
        if call.is_write() && database.writes == 9 { reply(402, "declined") } else { stored }
    };
    assert_fails_unless_allowed(LIST, "no_refused_writes", app).await;
}

#[tokio::test]
async fn refused_write_is_looked_for_without_a_list_too() {
    let keys = format!("{WRITE}read = 'GET /notes?text={{value}}'");
    assert_fails_unless_allowed(&keys, "no_refused_writes", |database, call| {
        let stored = plain_app(database, call);
        if call.is_write() && database.writes == 9 { reply(402, "declined") } else { stored }
    })
    .await;
}

#[tokio::test]
async fn value_of_another_key_fails() {
    let keys = "kind = 'register'\nwrite = 'POST /{key} {value}'\nread = 'GET /{key}'";
    assert_fails_unless_allowed(keys, "no_foreign_values", |database, call| match database.rows.last() {
        Some((_, last)) if !call.is_write() => reply(200, last),
        Some(_) | None => plain_app(database, call),
    })
    .await;
}

#[tokio::test]
async fn replicas_that_stay_different_fail() {
    assert_fails_unless_allowed(LIST, "replicas_converge", |database, call| {
        if call.is_write() || database.reads.is_multiple_of(2) {
            return plain_app(database, call);
        }
        reply(200, json!(Vec::from_iter(database.items().into_iter().filter(|item| item["id"] != 7))))
    })
    .await;
}

#[tokio::test]
async fn explicit_settle_is_watched_to_its_end() {
    let healed = Arc::new(std::sync::OnceLock::new());
    let app = move |database: &mut Database, call: &Call| {
        let is_late =
            database.is_healed && healed.get_or_init(Instant::now).elapsed() >= Duration::from_secs(1);
        if is_late && database.rows.iter().filter(|(_, text)| *text == database.rows[0].1).count() == 1 {
            database.double_a_row();
        }
        plain_app(database, call)
    };

    let run = run(&format!("{LIST}settle = '5s'"), app, |_| ()).await.unwrap();

    assert_eq!(run.broken(), ["no_duplicates"]);
}
