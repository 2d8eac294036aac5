//! Headless Chromium, driven through its DevTools pipe.

use crate::{Outcome, is_root};
use serde_json::{Value, json};
use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
};

/// Chromium reads commands from descriptor 3, and responds on 4.
const START: &str = r#"exec timeout 600 "$0" "$@" 3<&0 4>&1 </dev/null >&2"#;
const FLAGS: &str = "--headless --remote-debugging-pipe --ignore-certificate-errors --disable-gpu \
    --disable-quic --no-first-run --no-proxy-server --disable-background-networking \
    --disable-component-update --disable-sync --disable-dev-shm-usage --window-size=1280,900";
/// The number of times that a condition is tested, 100 ms apart.
const MAX_POLLS: usize = 900;

/// One tab. Its methods panic if Chromium fails, or if a wait runs out of time.
///
/// Start it in an [isolated](crate::isolate) thread, so that it reaches no other machine.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    responses: BufReader<ChildStdout>,
    session: Value,
    last_id: u64,
    /// Uncaught exceptions, and violations of the content security policy.
    pub problems: Vec<Value>,
}

impl Browser {
    /// Starts the program `chromium`, with its profile and its log in `dir`.
    pub fn start(chromium: &Path, dir: &Path) -> Self {
        let log = File::create(dir.join("chromium.log")).expect("the folder should be writable");
        let mut child = Command::new("sh")
            .args(["-c", START])
            .arg(chromium)
            .args(FLAGS.split(' '))
            .args(is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}/chromium", dir.display()))
            .arg("about:blank")
            .env("HOME", dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("sh should start");
        let mut browser = Self {
            responses: BufReader::new(child.stdout.take().expect("the output is a pipe")),
            child,
            session: "".into(),
            last_id: 0,
            problems: Vec::new(),
        };
        let mut target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        target["flatten"] = true.into();
        browser.session = browser.call("Target.attachToTarget", target)["sessionId"].take();
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser
    }

    /// Returns the result of a command, or null if it failed, as it does during a navigation.
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": params });
        if self.session != "" {
            command["sessionId"] = self.session.clone();
        }
        let commands = self.child.stdin.as_mut().expect("the input is a pipe");
        commands
            .write_all(format!("{command}\0").as_bytes())
            .expect("Chromium should be running");
        loop {
            let mut bytes = Vec::new();
            let read = self.responses.read_until(0, &mut bytes);
            read.expect("the pipe should be readable");
            bytes.pop().expect("Chromium should be running");
            let mut message: Value =
                serde_json::from_slice(&bytes).expect("Chromium should send JSON");
            if message["id"] == self.last_id {
                return message["result"].take();
            }
            let entry = &message["params"]["entry"];
            let is_violation = entry["source"] == "security" && entry["level"] == "error";
            if is_violation || message["method"] == "Runtime.exceptionThrown" {
                self.problems.push(message);
            }
        }
    }

    /// Returns the value of a JavaScript expression, after awaiting it.
    pub fn evaluate(&mut self, script: &str) -> Value {
        let params = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// Waits until the page has loaded and a JavaScript expression is true.
    pub fn until(&mut self, condition: &str) {
        let script = format!(
            "document.readyState == 'complete' && !window.isLeaving && !!({condition})
                || new Promise(resolve => setTimeout(resolve, 100))"
        );
        if !(0..MAX_POLLS).any(|_| self.evaluate(&script) == true) {
            let page = self.evaluate("document.body.innerText");
            panic!("never true: {condition}\n{page}\n{:?}", self.problems);
        }
    }

    /// Waits until the page shows `text`.
    pub fn see(&mut self, text: &str) {
        self.until(&format!(
            "document.body.innerText.includes({})",
            json!(text)
        ));
    }

    /// Loads a new page.
    pub fn open(&mut self, url: &str) {
        self.evaluate("window.isLeaving = true");
        self.call("Page.navigate", json!({ "url": url }));
        self.until("true");
    }

    /// Clicks the last link, button or label with this text.
    pub fn click(&mut self, text: &str) {
        self.click_after(text, "");
    }

    /// Clicks, and waits for the next page.
    pub fn follow(&mut self, text: &str) {
        self.click_after(text, "window.isLeaving = true");
        self.until("true");
    }

    fn click_after(&mut self, text: &str, script: &str) {
        let all = "[...document.querySelectorAll('a, button, label')]";
        let target = format!("{all}.findLast(e => e.textContent == {})", json!(text));
        self.until(&target);
        self.evaluate(&format!("{script}; {target}.click()"));
    }

    /// Saves the whole page as `NAME.png`, if `LUTHIER_SCREENSHOTS` names a folder.
    pub fn screenshot(&mut self, name: &str) {
        let Some(folder) = env::var_os("LUTHIER_SCREENSHOTS") else {
            return;
        };
        let options = json!({ "captureBeyondViewport": true });
        let data = self.call("Page.captureScreenshot", options)["data"].take();
        let encoded = data.as_str().expect("Chromium should send a picture");

        let path = Path::new(&folder).join(format!("{name}.png"));
        if let Err(error) = save_decoded(encoded, &path) {
            panic!("{}: {error}", path.display());
        }
    }

    /// Replaces the text of a form's field.
    pub fn fill(&mut self, name: &str, text: &str) {
        let field = format!("document.querySelector('[name={name}]')");
        self.until(&field);
        self.evaluate(&format!("{field}.focus(); {field}.select()"));
        self.call("Input.insertText", json!({ "text": text }));
    }

    /// Presses a key for each character.
    pub fn press(&mut self, text: &str) {
        for character in text.chars() {
            let key = match character {
                '\r' => "Enter".into(),
                '\x08' => "Backspace".into(),
                other => other.to_string(),
            };
            let event = json!({ "type": "keyDown", "key": key, "text": character });
            self.call("Input.dispatchKeyEvent", event);
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // This closes the pipe, upon which Chromium exits.
        let _ = self.child.wait();
    }
}

/// Writes the bytes that the Base64 text `encoded` stands for.
fn save_decoded(encoded: &str, path: &Path) -> Outcome {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    let mut decoder = Command::new("base64")
        .arg("--decode")
        .stdin(Stdio::piped())
        .stdout(File::create(path)?)
        .spawn()?;
    let input = decoder.stdin.as_mut().ok_or("base64 has no input")?;
    let written = input.write_all(encoded.as_bytes());
    if !decoder.wait()?.success() {
        return Err("base64 has failed".into());
    }
    Ok(written?)
}
