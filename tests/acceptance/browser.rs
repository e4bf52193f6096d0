//! Chromium without a window, driven by ChromeDriver over the WebDriver protocol (<https://www.w3.org/TR/webdriver2/>).

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::support::process::{ChildGuard, program};
use crate::support::{TIMEOUT, eventually};

/// The field of a reference to an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// Options of Chromium: no window, and no connections except those of the page.
const OPTIONS: [&str; 9] = [
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
];

/// How often ChromeDriver is started. It takes a free port of one IP version, and ends if that port is in use for the
/// other.
const DRIVER_ATTEMPTS: u32 = 5;

/// Starts ChromeDriver and returns its address, or `None` if it has ended at once.
fn start_driver(chromedriver: &Path, home: Option<&Path>) -> Option<(ChildGuard, SocketAddr)> {
    let mut command = Command::new(chromedriver);
    command.envs(home.map(|home| ("HOME", home)));
    command.arg("--port=0").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut process = ChildGuard::start(&mut command);
    let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map_while(Result::ok);
    let port = lines
        .find_map(|line| line.rsplit_once("successfully on port ")?.1.trim_end_matches('.').parse().ok())?;
    // The pipe must stay open, or ChromeDriver ends when it prints another line.
    std::thread::spawn(move || lines.for_each(drop));
    Some((process, SocketAddr::from((Ipv4Addr::LOCALHOST, port))))
}

/// A browser with one page. It ends when this value is dropped.
pub(crate) struct Browser {
    driver: SocketAddr,
    session: String,
    _process: ChildGuard,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser.
    ///
    /// # Errors
    /// The program that is not installed.
    pub(crate) fn start() -> Result<Self, String> {
        Self::start_with_home(None)
    }

    /// As [`Self::start`], for a user with this home directory.
    pub(crate) fn start_with_home(home: Option<&Path>) -> Result<Self, String> {
        crate::support::run_with_load();
        let chromium = program("chromium").ok_or("chromium is not installed")?;
        let chromedriver = program("chromedriver").ok_or("chromedriver is not installed")?;
        let started = (0..DRIVER_ATTEMPTS).find_map(|_| start_driver(&chromedriver, home));
        let (process, driver) = started.expect("ChromeDriver prints its port");
        let profile = tempfile::tempdir().unwrap();
        let data_dir = format!("--user-data-dir={}", profile.path().display());
        let args: Vec<&str> = OPTIONS.into_iter().chain([data_dir.as_str()]).collect();
        let chrome = json!({ "binary": chromium, "args": args });
        let capabilities = json!({ "browserName": "chrome", "goog:chromeOptions": chrome });
        let body = json!({ "capabilities": { "alwaysMatch": capabilities } });
        let session =
            send(driver, "POST", "/session", &body).unwrap()["sessionId"].as_str().unwrap().to_owned();
        Ok(Self { driver, session, _process: process, _profile: profile })
    }

    fn call(&self, method: &str, path: &str, body: Value) -> Result<Value, String> {
        send(self.driver, method, &format!("/session/{}{path}", self.session), &body)
    }

    /// Sends a command of the Chrome DevTools protocol.
    #[track_caller]
    pub(crate) fn devtools(&self, command: &str, params: Value) -> Value {
        self.call("POST", "/goog/cdp/execute", json!({ "cmd": command, "params": params })).unwrap()
    }

    /// Sets the size of the page, in pixels, and waits until the page has moved its parts, so that a click finds them.
    #[track_caller]
    pub(crate) fn resize(&self, width: u32, height: u32) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", size);
        self.run("return new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))");
    }

    /// Shows the page as users with this choice of colors see it: `light` or `dark`.
    #[track_caller]
    pub(crate) fn prefer_color_scheme(&self, scheme: &str) {
        let feature = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.devtools("Emulation.setEmulatedMedia", json!({ "features": feature }));
    }

    /// Writes the visible part of the page to a WebP file.
    #[track_caller]
    pub(crate) fn take_picture(&self, path: &Path) {
        let format = json!({ "format": "webp", "quality": 82 });
        let picture = self.devtools("Page.captureScreenshot", format);
        let bytes = BASE64.decode(picture["data"].as_str().unwrap().as_bytes()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }

    #[track_caller]
    pub(crate) fn open(&self, url: &str) {
        self.call("POST", "/url", json!({ "url": url })).unwrap();
    }

    /// Runs the body of a JavaScript function in the page, and returns its result.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", json!({ "script": script, "args": [] })).unwrap()
    }

    /// Clicks the first element that a CSS selector selects, as a user does with the mouse. Waits until this is
    /// possible.
    #[track_caller]
    pub(crate) fn click(&self, selector: &str) {
        eventually(&format!("{selector} can be clicked"), TIMEOUT, || {
            let element = self.find(selector)?;
            self.call("POST", &format!("/element/{element}/click"), json!({}))
        });
    }

    #[track_caller]
    pub(crate) fn type_into(&self, selector: &str, text: &str) {
        let element = self.find(selector).unwrap();
        self.call("POST", &format!("/element/{element}/value"), json!({ "text": text })).unwrap();
    }

    fn find(&self, selector: &str) -> Result<String, String> {
        let found = self.call("POST", "/element", json!({ "using": "css selector", "value": selector }))?;
        Ok(found[ELEMENT].as_str().ok_or("no element")?.to_owned())
    }

    /// The texts of all visible elements that a CSS selector selects.
    #[track_caller]
    pub(crate) fn texts(&self, selector: &str) -> Vec<String> {
        let script = format!(
            "return [...document.querySelectorAll({selector:?})].filter(e => e.getClientRects().length).map(e => e.textContent)"
        );
        self.run(&script).as_array().unwrap().iter().map(|text| text.as_str().unwrap().to_owned()).collect()
    }

    /// Waits until the text of a selected element contains `expected`.
    #[track_caller]
    pub(crate) fn wait_for(&self, selector: &str, expected: &str) {
        eventually(&format!("{selector} shows {expected:?}"), TIMEOUT, || {
            let texts = self.texts(selector);
            if texts.iter().any(|text| text.contains(expected)) { Ok(()) } else { Err(texts) }
        });
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ends Chromium. Without this, it would outlive ChromeDriver.
        let _ended = self.call("DELETE", "", Value::Null);
    }
}

/// Sends a command to ChromeDriver, which leaves the connection open after its response.
fn send(driver: SocketAddr, method: &str, path: &str, body: &Value) -> Result<Value, String> {
    let exchange = || -> std::io::Result<(bool, Vec<u8>)> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let mut stream = TcpStream::connect(driver)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let length = body.len();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nhost: {driver}\r\ncontent-length: {length}\r\n\r\n{body}"
        )?;
        let mut reader = BufReader::new(stream);
        let mut is_ok = false;
        let mut length = 0;
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let line = line.trim_end().to_ascii_lowercase();
            is_ok |= line.starts_with("http/1.1 200");
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().map_err(std::io::Error::other)?;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut content = vec![0; length];
        reader.read_exact(&mut content)?;
        Ok((is_ok, content))
    };
    let (is_ok, content) = exchange().map_err(|error| error.to_string())?;
    let json: Value = serde_json::from_slice(&content).map_err(|error| error.to_string())?;
    if is_ok { Ok(json["value"].clone()) } else { Err(json["value"]["message"].to_string()) }
}
