use skein_consistency::Outcome::{Done, NotDone, Unknown};
use tokio::time::Instant;

use super::*;
use crate::client::Hop;

const VALUE: &str = "481763690000008";

fn json(status: u16, body: &str) -> Response {
    Response::example(status, &[("content-type", "application/json")], body)
}

fn page(status: u16, body: &str) -> Response {
    Response::example(status, &[("content-type", "text/html")], &body.replace("VALUE", VALUE))
}

fn redirect(location: &str) -> Response {
    Response::example(302, &[("location", location)], "")
}

fn judged(
    responses: Vec<Response>,
    success: Option<&Success>,
    judge: impl Fn(&Evidence<'_>) -> Judgement,
) -> Judgement {
    let page = responses.last().and_then(Response::html);
    let hop = |response| Hop {
        request: "POST /notes".into(),
        is_idempotent: false,
        trace_id: skein_events::new_id().trace_id,
        sent: Instant::now(),
        ended: Instant::now(),
        response: Ok(response),
    };
    let hops = responses.into_iter().map(hop).collect();
    judge(&Evidence {
        exchange: &Exchange { hops, own: Some(0), stopped: None, earlier_messages: vec!["Old".into()] },
        page: page.as_ref(),
        success,
        variables: &Variables::new(),
        has_login: true,
        usual_messages: &BTreeSet::from(["Usual ".to_owned()]),
    })
}

fn write(responses: Vec<Response>) -> Outcome {
    judged(responses, None, |evidence| evidence.judge_write(VALUE, true)).outcome
}

fn read(asked: Asked, responses: Vec<Response>) -> Outcome {
    judged(responses, None, |evidence| evidence.judge_read(asked, false)).outcome
}

#[test]
fn only_the_own_4xx_of_a_write_refuses_it() {
    let statuses = [200, 201, 301, 400, 401, 404, 408, 409, 422, 499, 500];
    let expected =
        [Done, Done, Unknown, NotDone, NotDone, NotDone, Unknown, Unknown, NotDone, Unknown, Unknown];
    assert_eq!(statuses.map(|status| write(vec![json(status, "")])), expected);

    assert_eq!(write(vec![redirect("/notes/7"), json(404, "")]), Done);
    assert_eq!(write(vec![redirect("/notes/7"), json(403, "")]), Unknown);
    assert_eq!(write(vec![redirect("/notes/7"), json(500, "")]), Unknown);
}

#[test]
fn errors_in_json_acknowledge_no_write_and_are_no_empty_list() {
    let errors = r#"{"errors":[{"message":"down"}],"data":{"notes":null}}"#;
    for body in [errors, r#"{"ok":false}"#, r#"{"data":{"add":{"userErrors":["taken"]}}}"#] {
        assert_eq!(write(vec![json(200, body)]), Unknown, "{body}");
    }
    assert_eq!(read(Asked::List, vec![json(200, errors)]), Unknown);

    let none = r#"{"errors":[ ],"error":null,"data":{"add":{"errors":[]}}}"#;
    assert_eq!([write(vec![json(200, none)]), read(Asked::List, vec![json(200, none)])], [Done; 2]);
}

#[test]
fn login_acknowledges_no_write_and_is_no_empty_list() {
    let form = || page(200, "<form><input type=password name=p></form>");
    for responses in [vec![redirect("/login?next=/")], vec![redirect("/"), form()], vec![form()]] {
        let judgement = judged(responses.clone(), None, |evidence| evidence.judge_write(VALUE, true));
        assert!(judgement.outcome == Unknown && judgement.suggests_login(""), "{judgement:?}");
        assert_eq!(read(Asked::List, responses), Unknown);
    }
    assert_eq!(read(Asked::One, vec![redirect("/login"), page(404, "")]), Unknown);
}

#[test]
fn form_that_comes_back_acknowledges_no_write() {
    assert_eq!(write(vec![page(200, "<p class=errornote>Please correct this")]), Unknown);
    assert_eq!(write(vec![page(200, "<form><input name=title value=VALUE></form>")]), Unknown);
    assert_eq!(write(vec![redirect("/new"), page(200, "<p class=alert-danger>VALUE is taken")]), Unknown);
    assert_eq!(read(Asked::List, vec![page(200, "<p class=error>No database")]), Unknown);
}

#[test]
fn page_of_a_stored_value_is_a_success() {
    assert_eq!(write(vec![page(200, "<p class=error>Usual 7<p class=error>Old")]), Done);
    assert_eq!(
        write(vec![redirect("/7/edit"), page(200, "<form><input name=title value=VALUE></form>")]),
        Done
    );
    assert_eq!(write(vec![redirect("/"), page(200, "<p class=error>Trial ends<li>VALUE")]), Done);
    assert_eq!(write(vec![redirect("https://pay.example/7")]), Done);

    let settings = vec![page(200, "<form><input name=title value=VALUE></form>")];
    assert_eq!(judged(settings, None, |evidence| evidence.judge_write(VALUE, false)).outcome, Done);
}

#[test]
fn missing_item_is_an_answer_and_a_missing_list_is_none() {
    assert_eq!(read(Asked::One, vec![page(404, "<p class=error>Not found")]), Done);
    assert_eq!(read(Asked::List, vec![json(404, "")]), NotDone);
}

#[test]
fn success_of_the_scenario_replaces_the_usual_signs() {
    let write = |success: &Success, response| {
        judged(vec![response], Some(success), |evidence| evidence.judge_write(VALUE, true)).outcome
    };
    let code = Success { json: [("/code".to_owned(), 0.into())].into(), ..Success::default() };
    assert_eq!(write(&code, json(200, r#"{"code":0,"error":"none"}"#)), Done);
    assert_eq!(write(&code, json(200, r#"{"code":7}"#)), Unknown);
    assert_eq!(write(&code, json(400, r#"{"code":0}"#)), NotDone);

    let status = Success { statuses: vec![409], ..Success::default() };
    assert_eq!([write(&status, json(409, "")), write(&status, json(200, ""))], [Done, Unknown]);

    let texts = Success {
        contains: Some(Template::new("Saved")),
        lacks: Some(Template::new("not")),
        ..Success::default()
    };
    assert_eq!(
        ["Saved", "Saved not", "Oops"].map(|body| write(&texts, page(200, body))),
        [Done, Unknown, Unknown]
    );
}
