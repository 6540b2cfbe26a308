//! Drives headless Chromium through ChromeDriver, whose protocol is JSON over HTTP on loopback.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub struct Browser {
    driver: Child,
    port: u16,
    /// The path of the session.
    session: String,
}

impl Browser {
    pub fn start() -> Browser {
        let driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let driver =
            driver.expect("this test needs a browser: apt install chromium chromium-driver");
        let mut browser = Browser {
            driver,
            port: 0,
            session: "/session".to_string(),
        };
        let lines = BufReader::new(browser.driver.stdout.as_mut().unwrap()).lines();
        let port = lines.map_while(Result::ok).find_map(|line| {
            line.split_once("successfully on port ")?
                .1
                .trim_end_matches('.')
                .parse()
                .ok()
        });
        browser.port = port.expect("ChromeDriver prints its port");
        let mut args = vec![
            "--headless",
            "--hide-scrollbars",
            "--disable-gpu",
            "--disable-quic",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ];
        // Chromium does not start as root otherwise.
        if Command::new("id").arg("-u").output().unwrap().stdout == b"0\n" {
            args.push("--no-sandbox");
        }
        let options = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"performance": "ALL"}});
        let created = browser.post("", json!({"capabilities": {"alwaysMatch": options}}));
        browser.session = format!("/session/{}", created["sessionId"].as_str().unwrap());
        browser
    }

    /// Opens a page, and returns the URLs that were requested for it.
    pub fn open(&self, url: &str) -> Vec<String> {
        self.post("/url", json!({"url": url}));
        let log = self.post("/se/log", json!({"type": "performance"}));
        let requested = |entry: &Value| {
            let event: Value = serde_json::from_str(entry["message"].as_str()?).ok()?;
            let url = event["message"]["params"]["request"]["url"].as_str()?;
            (!url.starts_with("data:") && !url.starts_with("chrome")).then(|| url.to_string())
        };
        log.as_array()
            .unwrap()
            .iter()
            .filter_map(requested)
            .collect()
    }

    pub fn emulate(&self, width: u32, height: u32, scheme: &str, vision_deficiency: &str) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", size);
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.devtools("Emulation.setEmulatedMedia", media);
        self.devtools(
            "Emulation.setEmulatedVisionDeficiency",
            json!({"type": vision_deficiency}),
        );
    }

    pub fn execute(&self, script: &str, args: Value) -> Value {
        self.post("/execute/sync", json!({"script": script, "args": args}))
    }

    pub fn screenshot(&self) -> Vec<u8> {
        let png = self.devtools("Page.captureScreenshot", json!({}));
        STANDARD.decode(png["data"].as_str().unwrap()).unwrap()
    }

    fn devtools(&self, command: &str, params: Value) -> Value {
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": command, "params": params}),
        )
    }

    fn post(&self, path: &str, body: Value) -> Value {
        let value = self.send("POST", path, &body.to_string()).unwrap()["value"].take();
        assert!(value.get("error").is_none(), "{path}: {value}");
        value
    }

    fn send(&self, method: &str, path: &str, body: &str) -> anyhow::Result<Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        let request = format!(
            "{method} {}{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{body}",
            self.session,
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut reader = BufReader::new(stream);
        let mut length = 0;
        for line in reader.by_ref().lines() {
            match line?.to_lowercase() {
                line if line.is_empty() => break,
                line => {
                    length = line
                        .strip_prefix("content-length:")
                        .map_or(Ok(length), |text| text.trim().parse())?
                }
            }
        }
        Ok(serde_json::from_reader(reader.take(length))?)
    }
}

/// Deleting the session ends the browser, which would otherwise outlive its driver.
impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.send("DELETE", "", "");
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
