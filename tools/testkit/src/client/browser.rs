//! A page in a real browser, for tests of the web console.
//!
//! The browser has no window. It gets commands of the DevTools protocol through a pipe, so a page stays open during a test, runs its timers and
//! asks its server as it does for a user. The browser ends when the pipe is closed, also when the test is killed.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// Names under which Chromium is installed.
const NAMES: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable"];
/// Starts the browser. Its protocol uses the file descriptors 3 and 4.
const START: &str = r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#;

/// The browser, if one is installed.
pub fn program() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .flat_map(|folder| NAMES.map(|name| folder.join(name)))
        .find(|file| file.is_file())
}

/// An open page, with a browser of its own.
#[derive(Debug)]
pub struct Page {
    browser: Child,
    commands: Option<ChildStdin>,
    answers: BufReader<ChildStdout>,
    /// Number of commands so far.
    sent: u64,
    /// The page, as the protocol names it.
    session: Value,
}

impl Page {
    /// Starts a browser that keeps its files in this folder, and opens an address.
    ///
    /// # Errors
    /// When no browser is installed, or it does not start.
    pub fn open(address: &str, folder: &Path) -> Result<Page> {
        let mut command = Command::new("sh");
        command.args(["-c", START]).arg(program().context("a browser (Debian's package chromium)")?);
        command.args(["--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-pipe"]);
        command.arg(format!("--user-data-dir={}", folder.display()));
        let mut browser = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let commands = browser.stdin.take();
        let answers = BufReader::new(browser.stdout.take().context("the output is a pipe")?);
        let mut page = Page { browser, commands, answers, sent: 0, session: Value::Null };
        let target = page.call("Target.createTarget", &json!({ "url": address }))?;
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        page.session = page.call("Target.attachToTarget", &attach)?["sessionId"].take();
        ensure!(page.session.is_string(), "the browser does not open {address}");
        Ok(page)
    }

    /// Opens another address in the same page.
    ///
    /// # Errors
    /// When the browser has ended.
    pub fn visit(&mut self, address: &str) -> Result<()> {
        self.call("Page.navigate", &json!({ "url": address })).map(drop)
    }

    /// The text that a JavaScript expression returns in the page. It is empty while the expression fails, as it may until the page is loaded.
    ///
    /// # Errors
    /// When the browser has ended.
    pub fn text(&mut self, expression: &str) -> Result<String> {
        let answer = self.call("Runtime.evaluate", &json!({ "expression": expression }))?;
        Ok(answer["result"]["value"].as_str().unwrap_or_default().to_owned())
    }

    /// Sends a command and returns its result, or null if it failed. Commands and answers end with a null byte.
    fn call(&mut self, method: &str, params: &Value) -> Result<Value> {
        self.sent += 1;
        let mut command = json!({ "id": self.sent, "method": method, "params": params });
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        let commands = self.commands.as_mut().context("the pipe is open")?;
        commands.write_all(format!("{command}\0").as_bytes()).context("the browser has ended")?;
        loop {
            let mut answer = Vec::new();
            self.answers.read_until(0, &mut answer)?;
            ensure!(answer.pop() == Some(0), "the browser has ended");
            let mut answer: Value = serde_json::from_slice(&answer)?;
            // Events have no number.
            if answer["id"] == self.sent {
                return Ok(answer["result"].take());
            }
        }
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        self.commands = None;
        let _ = self.browser.wait();
    }
}
