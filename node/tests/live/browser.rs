//! Drives headless Chromium like a user: opens pages, types, clicks, and reads the content.
//!
//! Uses ChromeDriver's protocol (WebDriver), which is JSON over HTTP on loopback. With `UNDERSTUDY_SCREENSHOTS=DIR` it
//! saves screenshots.

use crate::polling::{Polling, pause};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use understudy_devcluster::http::{self, JSON};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The key under which WebDriver returns an element reference.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
    _profile: TempDir,
}

/// Deleting the session ends the browser, which would otherwise outlive its driver.
impl Drop for Browser {
    fn drop(&mut self) {
        let head = format!("DELETE /session/{} HTTP/1.1", self.session);
        if let Ok(mut stream) = http::open_blocking(self.port, &head, "") {
            let _ = stream.read(&mut [0; 64]);
        }
        let _ = kill_process(Pid::from_child(&self.driver), Signal::TERM);
        let _ = self.driver.wait();
    }
}

impl Browser {
    pub async fn start() -> Browser {
        let profile = tempfile::tempdir().unwrap();
        let driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let mut driver =
            driver.expect("this test needs a browser: apt install chromium chromium-driver");
        let lines = BufReader::new(driver.stdout.take().unwrap()).lines();
        let port = lines.map_while(Result::ok).find_map(|line| {
            let (_, port) = line.split_once("successfully on port ")?;
            port.trim_end_matches('.').parse().ok()
        });
        let mut browser = Browser {
            driver,
            port: port.expect("it tells its port"),
            session: String::new(),
            _profile: profile,
        };
        let dir = browser._profile.path().display();
        let mut args = vec![
            "--headless".to_string(),
            "--disable-gpu".to_string(),
            "--disable-quic".to_string(),
            "--disable-dev-shm-usage".to_string(),
            "--no-first-run".to_string(),
            "--disable-background-networking".to_string(),
            "--disable-component-update".to_string(),
            "--disable-sync".to_string(),
            "--window-size=1280,900".to_string(),
            format!("--user-data-dir={dir}"),
        ];
        // Chromium does not start as root otherwise.
        if geteuid().is_root() {
            args.push("--no-sandbox".to_string());
        }
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            // Accepts the certificates of the test's own cluster, whose CA the browser does not know.
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        }}});
        let made = browser.send("POST", "/session", &capabilities).await;
        browser.session = made["sessionId"].as_str().unwrap().to_string();
        browser
    }

    /// Sends a WebDriver request and returns the response's value. Panics on an error.
    async fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        let body = match method {
            "GET" => String::new(),
            _ => body.to_string(),
        };
        let head = format!("{method} {path} HTTP/1.1\r\n{JSON}");
        let response = http::send(("127.0.0.1", self.port), &head, &body)
            .await
            .unwrap();
        assert!(response.json().is_object(), "{path}: {response:?}");
        let value = response.json()["value"].take();
        assert!(value.get("error").is_none(), "{path} {body}: {value}");
        value
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let path = format!("/session/{}/{path}", self.session);
        self.send("POST", &path, &body).await
    }

    pub async fn open(&self, address: &str) {
        self.post("url", json!({ "url": address })).await;
    }

    /// Evaluates a JavaScript expression in the page.
    pub async fn eval(&self, expression: &str) -> Value {
        let script = format!("return ({expression});");
        self.post("execute/sync", json!({ "script": script, "args": [] }))
            .await
    }

    pub async fn text(&self) -> String {
        let text = self.eval("document.body.innerText").await;
        text.as_str().unwrap().to_string()
    }

    /// Waits until the expression is true.
    pub async fn until(&self, expression: &str) {
        let polling = Polling::every_ms(50, TIMEOUT);
        while self.eval(expression).await != json!(true) {
            pause!(polling, "not true: {expression}\n{}", self.text().await);
        }
    }

    async fn find(&self, selector: &str) -> String {
        let query = json!({ "using": "css selector", "value": selector });
        let found = self.post("element", query).await;
        found[ELEMENT].as_str().unwrap().to_string()
    }

    pub async fn click(&self, selector: &str) {
        let element = self.find(selector).await;
        self.post(&format!("element/{element}/click"), json!({}))
            .await;
    }

    pub async fn write(&self, selector: &str, text: &str) {
        let element = self.find(selector).await;
        self.post(&format!("element/{element}/value"), json!({ "text": text }))
            .await;
    }

    async fn command(&self, name: &str, params: Value) {
        self.post("goog/cdp/execute", json!({ "cmd": name, "params": params }))
            .await;
    }

    pub async fn set_dark(&self, dark: bool) {
        let value = if dark { "dark" } else { "light" };
        let feature = json!([{ "name": "prefers-color-scheme", "value": value }]);
        self.command("Emulation.setEmulatedMedia", json!({ "features": feature }))
            .await;
    }

    /// Sets the viewport width. Below 600 pixels, a phone is emulated.
    pub async fn set_width(&self, width: u32) {
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.command("Emulation.setDeviceMetricsOverride", size)
            .await;
    }

    /// Returns the page's errors since the last call: failed scripts and content security policy violations.
    pub async fn errors(&self) -> Vec<String> {
        let entries = self.post("se/log", json!({ "type": "browser" })).await;
        let entries = entries.as_array().cloned().unwrap_or_default();
        let severe = entries.iter().filter(|entry| entry["level"] == "SEVERE");
        severe.map(|entry| entry["message"].to_string()).collect()
    }

    /// Saves a screenshot if `UNDERSTUDY_SCREENSHOTS` is set.
    pub async fn screenshot(&self, name: &str) {
        let Some(dir) = std::env::var_os("UNDERSTUDY_SCREENSHOTS") else {
            return;
        };
        let path = format!("/session/{}/screenshot", self.session);
        let png = self.send("GET", &path, &Value::Null).await;
        let png = STANDARD.decode(png.as_str().unwrap()).unwrap();
        std::fs::write(PathBuf::from(dir).join(format!("{name}.png")), png).unwrap();
    }
}
