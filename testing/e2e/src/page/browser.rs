//! Debian's Chromium without a window, steered through its ChromeDriver (<https://www.w3.org/TR/webdriver2/>).

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as STANDARD;
use serde_json::{Value, json};
use tools::process::{Background, wait_for};

const START_LIMIT: Duration = Duration::from_secs(30);
/// How long the page may take to show something.
const PATIENCE: Duration = Duration::from_secs(120);
/// Clicks an element if it is enabled and nothing covers it. The page cannot move between the check and the click, as it can
/// during a click of WebDriver.
const CLICK: &str = "const [it] = arguments;
    it.scrollIntoView({ block: 'center', inline: 'center', behavior: 'instant' });
    const [box] = it.getClientRects();
    if (it.matches(':disabled') || !it.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2))) return false;
    it.focus();
    it.click();
    return true;";
/// A folder for a picture of each view. The one in the README shows the fenced guest of the step `start`.
pub(super) const PICTURES: &str = "RINGFENCE_PICTURES";
/// The dialog that is open.
pub const DIALOG: &str = "//dialog[@open]";
/// The name of an element's identity in answers of WebDriver.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// It looks for nothing on the internet.
const QUIET: [&str; 7] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// A browser with one tab.
pub struct Browser {
    session: String,
    // It ends the browser with itself.
    _driver: Background,
}

impl Browser {
    /// Starts it; `folder` has its files.
    ///
    /// # Errors
    /// There is none, or it does not start.
    pub fn start(folder: &Path) -> Result<Self> {
        Self::start_with(folder, &[])
    }

    /// The same with more options for Chromium.
    ///
    /// # Errors
    /// There is none, or it does not start.
    pub fn start_with(folder: &Path, options: &[&str]) -> Result<Self> {
        let port = tools::ports::hold_port([127, 0, 0, 1])?.port();
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}"));
        let driver = Background::start(&driver, &folder.join("chromedriver.log"))?;
        let address = format!("http://127.0.0.1:{port}");
        wait_for("chromedriver", START_LIMIT, || {
            send("GET", &format!("{address}/status"), &Value::Null).ok()
        })?;
        let mut arguments: Vec<String> = QUIET.map(str::to_owned).into();
        arguments.extend(options.iter().map(|option| (*option).to_owned()));
        arguments.push(format!(
            "--user-data-dir={}",
            folder.join("profile").display()
        ));
        if rustix::process::geteuid().is_root() {
            // Chromium does not start as root with it.
            arguments.push("--no-sandbox".to_owned());
        }
        let wanted = json!({
            "capabilities": { "alwaysMatch": {
                "goog:chromeOptions": { "args": arguments },
                "goog:loggingPrefs": { "browser": "ALL" },
            } },
        });
        let session = send("POST", &format!("{address}/session"), &wanted)?;
        let id = session["sessionId"].as_str().context("a session")?;
        Ok(Self {
            session: format!("{address}/session/{id}"),
            _driver: driver,
        })
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        send(method, &format!("{}{path}", self.session), body)
    }

    /// One command of Chromium's DevTools protocol.
    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        let body = json!({ "cmd": command, "params": parameters });
        self.ask("POST", "/goog/cdp/execute", &body)
    }

    /// Opens a page.
    ///
    /// # Errors
    /// It cannot be opened.
    pub fn open(&self, url: &str) -> Result<()> {
        self.ask("POST", "/url", &json!({ "url": url })).map(drop)
    }

    /// Goes to a view, and waits until it has all that it shows.
    ///
    /// # Errors
    /// It does not.
    pub fn go(&self, view: &str) -> Result<()> {
        // The page draws in a timer that its own listener sets. That timer runs before this one.
        self.run(&format!(
            "return new Promise((resolve) => {{
                const [before, drawn] = [location.hash, () => setTimeout(resolve)];
                addEventListener('hashchange', drawn, {{ once: true }});
                location.hash = '#/{view}';
                if (location.hash === before) drawn();
            }})"
        ))?;
        self.find("//header//a[text()]")?;
        wait_for(view, PATIENCE, || {
            (self
                .run("return !document.querySelector('.loading')")
                .ok()?
                == true)
                .then_some(())
        })
    }

    /// Opens a dialog, fills its fields, and submits it. A value that begins with `=` is chosen instead of typed.
    ///
    /// # Errors
    /// Something is not there.
    pub fn act(&self, within: &str, button: &str, fields: &[(&str, &str)]) -> Result<()> {
        self.opens(within, button)?;
        for (name, value) in fields {
            match value.strip_prefix('=') {
                Some(value) => self.press(&format!(
                    "{DIALOG}//*[@name='{name}']/descendant-or-self::*[@value='{value}']"
                ))?,
                None => self.fill(name, value)?,
            }
        }
        self.submit()
    }

    /// Submits the open dialog, and waits until it has succeeded.
    ///
    /// # Errors
    /// It fails.
    pub fn submit(&self) -> Result<()> {
        self.press(&format!("{DIALOG}//button[@type='submit']"))?;
        let outcome = "const dialog = document.querySelector('dialog'); \
                 return dialog.open && dialog.querySelector('[type=submit]') ? dialog.querySelector('[role=alert]')?.textContent : ''";
        let failure = wait_for("the dialog's outcome", PATIENCE, || {
            self.run(outcome).ok()?.as_str().map(str::to_owned)
        })?;
        ensure!(failure.is_empty(), "the dialog says: {failure}");
        Ok(())
    }

    /// Signs in with a new token of this role.
    ///
    /// # Errors
    /// It is refused.
    pub fn sign_in(&self, daemon: &crate::targets::ringfence::Ringfence, role: &str) -> Result<()> {
        // Each daemon that a test starts has the same name for its token, as an administrator would choose it.
        let added = daemon.cli_json(&["token", "add", role, "--role", role])?;
        self.act(
            "//header",
            "Sign in",
            &[("token", added["token"].as_str().context("a token")?)],
        )?;
        self.shows("Sign out")
    }

    /// What a script returns.
    ///
    /// # Errors
    /// It throws.
    pub fn run(&self, script: &str) -> Result<Value> {
        self.ask(
            "POST",
            "/execute/sync",
            &json!({ "script": script, "args": [] }),
        )
    }

    /// Waits for an element that can be seen; `path` is XPath.
    pub(crate) fn find(&self, path: &str) -> Result<String> {
        let wanted = json!({ "using": "xpath", "value": path });
        let found = wait_for(path, PATIENCE, || {
            let all = self.ask("POST", "/elements", &wanted).ok()?;
            all.as_array()?.iter().find_map(|element| {
                let id = element[ELEMENT].as_str()?.to_owned();
                let shown = self.ask("GET", &format!("/element/{id}/displayed"), &Value::Null);
                (shown.ok()? == Value::Bool(true)).then_some(id)
            })
        });
        found.with_context(|| format!("the page shows: {}", self.text().unwrap_or_default()))
    }

    /// Waits until the page shows this text somewhere.
    ///
    /// # Errors
    /// It does not.
    pub fn shows(&self, text: &str) -> Result<()> {
        self.find(&format!("//*[text()[contains(., '{text}')]]"))
            .map(drop)
    }

    /// Clicks the button or summary that says `text`, within the element that `within` selects.
    ///
    /// # Errors
    /// There is none.
    pub fn click(&self, within: &str, text: &str) -> Result<()> {
        let path =
            format!("{within}//*[self::button or self::summary or self::a][contains(., '{text}')]");
        wait_for(&path, PATIENCE, || {
            let element = json!({ ELEMENT: self.find(&path).ok()? });
            let click = json!({ "script": CLICK, "args": [element] });
            (self.ask("POST", "/execute/sync", &click).ok()? == true).then_some(())
        })
    }

    /// Clicks the element that the XPath `path` selects.
    pub(crate) fn press(&self, path: &str) -> Result<()> {
        // What is shown anew just then is looked for again.
        wait_for(path, PATIENCE, || {
            let id = self.find(path).ok()?;
            self.ask("POST", &format!("/element/{id}/click"), &json!({}))
                .ok()
        })
        .map(drop)
    }

    /// Clicks as [`Self::click`] does, and waits for a dialog.
    ///
    /// # Errors
    /// None opens.
    pub fn opens(&self, within: &str, text: &str) -> Result<()> {
        self.click(within, text)?;
        self.find(DIALOG).map(drop)
    }

    /// Types into the field of this name in the open dialog.
    ///
    /// # Errors
    /// There is none.
    pub fn fill(&self, name: &str, text: &str) -> Result<()> {
        self.type_into(&format!("//form//*[@name='{name}']"), text)
    }

    /// Types into the field that the XPath `path` selects.
    pub(crate) fn type_into(&self, path: &str, text: &str) -> Result<()> {
        let id = self.find(path)?;
        self.ask("POST", &format!("/element/{id}/clear"), &json!({}))?;
        self.ask(
            "POST",
            &format!("/element/{id}/value"),
            &json!({ "text": text }),
        )
        .map(drop)
    }

    /// All text that the page shows.
    fn text(&self) -> Result<String> {
        let text = self.run("return document.body.innerText")?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// What the browser complained of since the last time.
    ///
    /// # Errors
    /// It does not tell.
    pub fn console(&self) -> Result<Vec<String>> {
        let log = self.ask("POST", "/se/log", &json!({ "type": "browser" }))?;
        // The lowest level has hints for its password manager. Its own start page complains about slow fonts on a busy computer.
        let entries = log.as_array().context("a log")?.iter().filter(|entry| {
            entry["level"] != "DEBUG"
                && !entry["message"].to_string().starts_with("\"chrome://")
                && !entry["message"]
                    .to_string()
                    .to_lowercase()
                    .contains("[dom] password")
        });
        Ok(entries.map(|entry| entry["message"].to_string()).collect())
    }

    /// Makes the window so large, and shows colours for the dark or the light.
    ///
    /// # Errors
    /// The browser refuses.
    pub fn look(&self, width: u32, height: u32, is_dark: bool) -> Result<()> {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        let scheme = if is_dark { "dark" } else { "light" };
        let colours = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        for (command, parameters) in [
            ("Emulation.setScrollbarsHidden", json!({ "hidden": true })),
            ("Emulation.setDeviceMetricsOverride", size),
            ("Emulation.setEmulatedMedia", colours),
        ] {
            self.devtools(command, &parameters)?;
        }
        Ok(())
    }

    /// The processor time that the tab's process has used, in seconds.
    ///
    /// # Errors
    /// The browser refuses.
    pub fn processor_seconds(&self) -> Result<f64> {
        self.devtools("Performance.enable", &json!({}))?;
        let all = self.devtools("Performance.getMetrics", &json!({}))?;
        let mut metrics = all["metrics"].as_array().into_iter().flatten();
        let time = metrics.find(|metric| metric["name"] == "ProcessTime");
        time.and_then(|time| time["value"].as_f64())
            .context("the processor time")
    }

    /// Saves a picture of the window, if [`PICTURES`] names a folder.
    pub(crate) fn save_picture(&self, name: &str) -> Result<()> {
        if let Some(folder) = std::env::var_os(PICTURES) {
            let file = format!("{}.png", name.replace(['/', ' '], "-"));
            std::fs::write(Path::new(&folder).join(file), self.picture()?)?;
        }
        Ok(())
    }

    /// A picture of what is in the window, as PNG.
    ///
    /// # Errors
    /// The browser refuses.
    pub fn picture(&self) -> Result<Vec<u8>> {
        let picture = self.ask("GET", "/screenshot", &Value::Null)?;
        Ok(STANDARD.decode(picture.as_str().context("a picture")?)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver ends what is left.
        let _ = self.ask("DELETE", "", &Value::Null);
    }
}

/// One command of WebDriver; gives its `value`.
fn send(method: &str, url: &str, body: &Value) -> Result<Value> {
    let agent = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .proxy(None)
        .timeout_global(Some(Duration::from_secs(60)))
        .build()
        .new_agent();
    let request = ureq::http::Request::builder().method(method).uri(url);
    let text = match body {
        Value::Null => String::new(),
        body => body.to_string(),
    };
    let mut answer = agent.run(
        request
            .header("content-type", "application/json")
            .body(text)?,
    )?;
    let text = answer
        .body_mut()
        .with_config()
        .limit(64 << 20)
        .read_to_string()?;
    let mut value: Value = serde_json::from_str(&text)?;
    ensure!(
        answer.status().is_success(),
        "{method} {url}: {}",
        value["value"]["message"]
    );
    match value["value"].take() {
        Value::Null if method == "GET" => bail!("{method} {url}: no value"),
        value => Ok(value),
    }
}
