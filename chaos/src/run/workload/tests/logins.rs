//! Forms, logins and redirects.

use super::*;
use crate::client::RequestTemplate;

const FORMS: &str = "kind = 'set'
    setup = { form = '/login', fields = { password = 'secret' } }
    write = { form = '/notes/new', fields = { text = '{value}' } }
    list = 'GET /notes'";

/// Each form has a hidden token, which has to match the session.
fn site(database: &mut Database, call: &Call) -> Reply {
    let session = call.header("cookie").trim_start_matches("session=").to_owned();
    let fields: BTreeMap<String, String> =
        url::form_urlencoded::parse(call.body.as_bytes()).into_owned().collect();
    let form = |action, field| {
        format!(
            "<form method=post action={action}><input type=hidden name=token value='t{session}'>{field}</form>"
        )
    };
    let is_forged = fields.get("token") != Some(&format!("t{session}"))
        || call.header("origin") != "http://app.localhost";

    match (call.is_write(), call.uri.path()) {
        (true, _) if is_forged => reply(403, "forged"),
        (false, "/login") => page(form("/login", "<input type=password name=password>")),
        (true, "/login") if fields["password"] != "secret" => {
            page("<p class=errornote>Wrong password".into())
        }
        (true, "/login") => {
            database.sessions.push(database.writes.to_string());
            ([("set-cookie", format!("session={}", database.writes))], redirect(302, "/profile"))
                .into_response()
        }
        _ if !database.sessions.contains(&session) => redirect(302, "/login?next=/notes"),
        (false, "/notes/new") => page(form("/notes", "<input name=text>")),
        (false, "/notes") => page(database.rows.iter().map(|(_, text)| format!("<li>{text}")).collect()),
        (true, "/notes") if database.writes.is_multiple_of(7) => {
            page(form("/notes", "<p class=error>Try again"))
        }
        (true, "/notes") => {
            database.insert(&fields["text"]);
            redirect(303, "/notes")
        }
        _ => reply(404, ""),
    }
}

#[tokio::test]
async fn forms_are_submitted_and_clients_log_in_again() {
    let app = |database: &mut Database, call: &Call| {
        if database.writes == 12 && call.is_write() {
            database.sessions.clear();
        }
        site(database, call)
    };

    let run = run(FORMS, app, |database| database.sessions.clear()).await.unwrap();

    run.assert_survived();
    let mut details = run.record.history.iter().filter(|record| record.operation.outcome == Outcome::Unknown);
    assert!(
        details
            .any(|record| record.operation.action.is_write()
                && record.detail.contains("to /login?next=/notes"))
    );
}

#[tokio::test]
async fn wrong_password_is_reported_with_the_message_of_the_form_and_is_not_quoted() {
    let message = refusal(&FORMS.replace("secret", "hunter2"), site).await;
    assert!(
        message.contains("POST /login") && message.contains("Wrong password") && !message.contains("hunter2"),
        "{message}"
    );
}

#[tokio::test]
async fn ended_login_that_shows_an_empty_list_is_no_loss_and_repeats_nothing_else() {
    let keys = format!(
        "{WRITE}list = 'GET /notes'\nheaders.authorization = '{{token}}'
        setup = ['POST /reset', {{ request = 'POST /login', save.token = 'header:x-token' }}]"
    );
    let app = |database: &mut Database, call: &Call| match call.uri.path() {
        "/reset" => {
            database.rows.clear();
            reply(204, "")
        }
        "/login" => {
            database.sessions.push(database.writes.to_string());
            ([("x-token", database.writes.to_string())], reply(200, "")).into_response()
        }
        _ if database.sessions.iter().any(|token| token == call.header("authorization")) => {
            plain_app(database, call)
        }
        _ if call.is_write() => reply(404, ""),
        _ => reply(200, "[]"),
    };

    for settle in ["", "settle = '0s'"] {
        let keys = format!("{keys}\n{settle}");
        run(&keys, app, |database| database.sessions.clear()).await.unwrap().assert_survived();
    }
}

#[tokio::test]
async fn write_follows_a_307_but_not_to_another_host_or_to_the_login() {
    let app = |location: &'static str| {
        move |database: &mut Database, call: &Call| match call.uri.path() {
            "/notes" => redirect(307, location),
            _ => plain_app(database, call),
        }
    };
    let keys = format!("{WRITE}list = 'GET /notes/'");

    run(&keys, app("/notes/"), |_| ()).await.unwrap().assert_survived();
    let (outside, login) =
        tokio::join!(refusal(&keys, app("http://elsewhere.invalid/notes/")), refusal(&keys, app("/login")));
    assert!(outside.contains("outside the scenario's apps"), "{outside}");
    assert!(login.contains("not sent to the login"), "{login}");
}

#[tokio::test]
async fn redirect_that_has_always_meant_success_does_so_while_its_page_fails() {
    let app = |database: &mut Database, call: &Call| match call.uri.path() {
        "/notes" if call.is_write() => {
            database.insert(&call.body);
            redirect(303, &format!("/notes/{}", database.rows.len()))
        }
        "/notes" => plain_app(database, call),
        _ => reply(if database.writes > 10 { 500 } else { 200 }, ""),
    };

    run(&format!("{WRITE}list = 'GET /notes'"), app, |_| ()).await.unwrap().assert_survived();
}

#[tokio::test]
async fn redirect_reaches_another_app_of_the_scenario_without_the_headers_of_the_first() {
    let mut servers = JoinSet::new();
    let mut endpoint = async |host: &str, router| Endpoint {
        address: serve(&mut servers, router).await,
        host: host.into(),
        tls: None,
        is_sample: false,
        keeps_writes: false,
    };
    let redirecting =
        axum::Router::new().fallback(async || redirect(302, "https://other.localhost:8443/page"));
    let echoing = axum::Router::new().fallback(async |headers: HeaderMap| format!("{headers:?}"));
    let own = endpoint("app.localhost", redirecting).await;
    let other = endpoint("other.localhost", echoing).await;
    let headers = BTreeMap::from([("authorization".to_owned(), "secret".to_owned())]);
    let request = RequestTemplate::literal(Method::GET, "/", &headers, "");
    let send = async |endpoints: &[&Endpoint]| {
        let browser = Browser::new(1, "iad".parse().unwrap(), endpoints, Duration::from_secs(60));
        browser.unwrap().send(&request).await
    };

    let followed = send(&[&own, &other]).await;
    let stopped = send(&[&own]).await;

    let echo = &followed.last().response.as_ref().unwrap().body;
    assert!(echo.contains("other.localhost") && !echo.contains("secret"), "{echo}");
    assert_eq!((stopped.hops.len(), stopped.stopped.is_some()), (1, true));
}
