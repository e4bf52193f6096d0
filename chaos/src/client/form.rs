//! Fills in a form of a page, as the HTML standard describes it in "Form submission".

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Method, Request, header};
use scraper::{ElementRef, Html};
use url::Url;
use url::form_urlencoded::Serializer;

use super::html::selector;
use super::template::FORM;

const CONTROLS: &str = "input[name], textarea[name], select[name], button[name]";

#[derive(Debug)]
pub(super) struct Form {
    pub(super) action: Url,
    method: Method,
    is_multipart: bool,
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    name: String,
    /// `None` for a file that was not chosen.
    value: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FormError {
    #[error("the page has no form")]
    NoForm,
    #[error("no form of the page has all of these fields; its forms have: {0}")]
    MissingFields(String),
    #[error("the form's action is no URL: {0}")]
    Action(#[from] url::ParseError),
}

impl Form {
    /// Takes the first form that has all of the `typed` fields. Its other fields keep their values.
    pub(super) fn fill(page: &Html, url: &Url, typed: &BTreeMap<String, String>) -> Result<Self, FormError> {
        let mut offers = Vec::new();
        for form in page.select(&selector("form")) {
            let controls = controls(page, form);
            let names: Vec<&str> = controls.iter().filter_map(|control| control.attr("name")).collect();
            if typed.keys().all(|name| names.contains(&name.as_str())) {
                return Self::of(form, &controls, url, typed);
            }
            offers.push(format!("({})", names.join(", ")));
        }
        Err(if offers.is_empty() { FormError::NoForm } else { FormError::MissingFields(offers.join(", ")) })
    }

    fn of(
        form: ElementRef<'_>,
        controls: &[ElementRef<'_>],
        url: &Url,
        typed: &BTreeMap<String, String>,
    ) -> Result<Self, FormError> {
        let is_typed =
            |control: &ElementRef<'_>| control.attr("name").is_some_and(|name| typed.contains_key(name));
        // The Enter key presses the first button, unless the scenario names another one.
        let has_named_button = controls.iter().any(|control| is_button(*control) && is_typed(control));
        let first_button = form.descendent_elements().find(|element| is_button(*element));

        let mut entries = Vec::new();
        for control in controls.iter().filter(|control| !is_typed(control)) {
            let is_pressed = !has_named_button && first_button == Some(*control);
            let name = control.attr("name").unwrap_or_default();
            let values = default_values(*control, is_pressed);
            entries.extend(values.into_iter().map(|value| Entry { name: name.to_owned(), value }));
        }
        entries.extend(
            typed.iter().map(|(name, value)| Entry { name: name.clone(), value: Some(value.clone()) }),
        );

        let has =
            |attribute, wanted| form.attr(attribute).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
        Ok(Self {
            action: url.join(form.attr("action").unwrap_or_default())?,
            method: if has("method", "post") { Method::POST } else { Method::GET },
            is_multipart: has("enctype", "multipart/form-data"),
            entries,
        })
    }

    /// The request that submits the form. A form that uses GET changes its `action`.
    pub(super) fn submit(&mut self) -> http::Result<Request<Bytes>> {
        let pairs =
            self.entries.iter().map(|entry| (&entry.name, entry.value.as_deref().unwrap_or_default()));
        let encoded = Serializer::new(String::new()).extend_pairs(pairs).finish();
        let request = Request::builder().method(&self.method);

        if self.method == Method::GET {
            self.action.set_query(Some(&encoded));
            request.body(Bytes::new())
        } else if self.is_multipart {
            let boundary = format!("skein-{:032x}", fastrand::u128(..));
            let content_type = format!("multipart/form-data; boundary={boundary}");
            request.header(header::CONTENT_TYPE, content_type).body(self.multipart(&boundary).into())
        } else {
            request.header(header::CONTENT_TYPE, FORM).body(encoded.into())
        }
    }

    /// RFC 7578.
    fn multipart(&self, boundary: &str) -> String {
        let mut body = String::new();
        for Entry { name, value } in &self.entries {
            let name = name.replace('"', "%22").replace('\r', "%0D").replace('\n', "%0A");
            body += &format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"");
            match value {
                Some(value) => body += &format!("\r\n\r\n{value}\r\n"),
                None => body += "; filename=\"\"\r\nContent-Type: application/octet-stream\r\n\r\n\r\n",
            }
        }
        body + &format!("--{boundary}--\r\n")
    }
}

/// The controls inside a form, and those that name it from elsewhere.
fn controls<'p>(page: &'p Html, form: ElementRef<'p>) -> Vec<ElementRef<'p>> {
    let named = selector(CONTROLS);
    let mut controls: Vec<_> = form.select(&named).filter(|control| control.attr("form").is_none()).collect();
    if let Some(id) = form.value().id() {
        controls.extend(page.select(&named).filter(|control| control.attr("form") == Some(id)));
    }
    controls
}

fn kind(control: ElementRef<'_>) -> String {
    match control.value().name() {
        "input" => control.attr("type").unwrap_or("text").to_lowercase(),
        "button" => control.attr("type").unwrap_or("submit").to_lowercase(),
        other => other.to_owned(),
    }
}

fn is_button(control: ElementRef<'_>) -> bool {
    kind(control) == "submit"
}

/// What a control sends if it is left alone.
fn default_values(control: ElementRef<'_>, is_pressed: bool) -> Vec<Option<String>> {
    if control.attr("disabled").is_some() {
        return Vec::new();
    }
    let value = |default: &str| vec![Some(control.attr("value").unwrap_or(default).to_owned())];
    match kind(control).as_str() {
        "submit" if is_pressed => value(""),
        "checkbox" | "radio" if control.attr("checked").is_some() => value("on"),
        "submit" | "checkbox" | "radio" | "button" | "reset" | "image" => Vec::new(),
        "file" => vec![None],
        "textarea" => vec![Some(control.text().collect())],
        "select" => selected_options(control).into_iter().map(Some).collect(),
        _ => value(""),
    }
}

fn selected_options(select: ElementRef<'_>) -> Vec<String> {
    let mut options: Vec<ElementRef<'_>> = select.select(&selector("option[selected]")).collect();
    if options.is_empty() && select.attr("multiple").is_none() {
        options.extend(select.select(&selector("option:not([disabled])")).next());
    }
    let text = |option: ElementRef<'_>| option.text().collect::<String>().trim().to_owned();
    options
        .into_iter()
        .map(|option| option.attr("value").map_or_else(|| text(option), str::to_owned))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(page: &str, typed: &[(&str, &str)]) -> Result<Form, FormError> {
        let typed = typed.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Form::fill(&Html::parse_document(page), &"http://app/notes/new".parse().unwrap(), &typed)
    }

    #[test]
    fn form_with_the_typed_fields_is_sent_with_its_hidden_and_default_ones() {
        let page = "<form action=/search><input name=q></form>
            <form id=note method=POST action=../notes>
            <input type=hidden name=token value='a&amp;b'><input name=title value=old><textarea name=body>text</textarea>
            <input type=checkbox name=public checked><input type=checkbox name=urgent><input name=id value=1 disabled>
            <select name=color><option>red<option selected value=b>blue</select><select name=size><option> S </select>
            <input type=submit name=save value=Save><button name=delete>Delete</button></form>
            <input form=note name=tag value=x>";
        let mut form = filled(page, &[("title", "1 & 2")]).unwrap();

        let request = form.submit().unwrap();

        assert_eq!((request.method(), form.action.as_str()), (&Method::POST, "http://app/notes"));
        assert_eq!(
            request.body(),
            "token=a%26b&body=text&public=on&color=b&size=S&save=Save&tag=x&title=1+%26+2"
        );
    }

    #[test]
    fn named_button_replaces_the_first_one_and_get_uses_the_query() {
        let page = "<form><button name=save></button><button name=publish></button></form>";
        let mut form = filled(page, &[("publish", "1")]).unwrap();
        form.submit().unwrap();
        assert_eq!(form.action.as_str(), "http://app/notes/new?publish=1");
    }

    #[test]
    fn form_with_a_file_is_sent_in_parts() {
        let page = "<form method=post enctype=multipart/form-data><input type=file name=photo><input name=title></form>";
        let body = filled(page, &[("title", "a")]).unwrap().multipart("B");
        assert_eq!(
            body,
            "--B\r\nContent-Disposition: form-data; name=\"photo\"; filename=\"\"\r\n\
             Content-Type: application/octet-stream\r\n\r\n\r\n\
             --B\r\nContent-Disposition: form-data; name=\"title\"\r\n\r\na\r\n--B--\r\n"
        );
    }

    #[test]
    fn unknown_field_is_refused_with_those_that_exist() {
        let error =
            filled("<form><input name=title><input name=body></form>", &[("titel", "a")]).unwrap_err();
        assert!(error.to_string().ends_with("its forms have: (title, body)"), "{error}");
    }
}
