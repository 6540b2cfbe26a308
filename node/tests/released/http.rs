//! Checks the HTTP routes that a real node serves: the public API, etcd's API and the admin port.

#[expect(dead_code, reason = "only the table of methods is needed")]
#[path = "../../server/src/data_node/etcd/methods.rs"]
mod etcd;

use crate::facts::{self, Facts};
use crate::script::{Script, settle};
use crate::{cluster, json, openapi};
use std::collections::BTreeSet;
use std::path::Path;
use understudy_devcluster::http::{self, Response};

/// Routes whose paths are computed, and parameters of routes that `openapi.json` does not describe.
const PROBES: [&str; 7] = [
    "/health?serializable=true&exclude=NOSPACE",
    "/livez/serializable_read",
    "/livez?verbose",
    "/readyz/data_corruption",
    "/readyz/linearizable_read",
    "/readyz/serializable_read",
    "/readyz?verbose&exclude=data_corruption",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn routes_are_those_that_were_released() {
    let (cluster, dir) = cluster::cluster(1, 1, &[]).await;
    let ports = &cluster.member("node-1").unwrap().ports;
    let (public, admin) = (ports.public, ports.admin);
    let mut script = Script::new(cluster, dir.path());
    script.run("etcd").await;
    let mut paths = BTreeSet::from(PROBES.map(String::from));
    for package in ["cli", "managers", "runtime", "server"] {
        find_routes(&Path::new(package).join("src"), &mut paths);
    }
    let facts = settle(&facts::recorded("http.txt"), async || {
        let mut facts = api_facts(public);
        for path in &paths {
            route_facts("public", public, path, &mut facts);
            route_facts("admin", admin, path, &mut facts);
        }
        facts
    })
    .await;
    script.stop().await;
    facts::assert_recorded("http.txt", &facts);
}

/// Finds the literal paths in calls of `route`, because a router cannot list its routes.
fn find_routes(source: &Path, paths: &mut BTreeSet<String>) {
    if source.is_dir() {
        for entry in source.read_dir().unwrap() {
            find_routes(&entry.unwrap().path(), paths);
        }
    } else if source.extension().is_some_and(|it| it == "rs") {
        let text = std::fs::read_to_string(source).unwrap();
        let calls = text.split(".route(").skip(1);
        let literals =
            calls.filter_map(|call| call.trim_start().strip_prefix('"')?.split('"').next());
        let literals = literals.filter(|path| !path.starts_with("/understudy."));
        paths.extend(literals.map(String::from));
    }
}

fn route_facts(port_name: &str, port: u16, path: &str, facts: &mut Facts) {
    for method in ["GET", "POST", "PUT", "DELETE"] {
        let (status, body) = request(port, method, path, "");
        if matches!(status, 404 | 405) {
            continue;
        }
        let name = format!("{port_name} {method} {path}: ");
        facts.insert(format!("{name}status {status}"));
        let checks = body.lines().filter(|line| line.starts_with("[+]"));
        facts.extend(checks.map(|line| format!("{name}{line}")));
        // The fields of `/status` are documented as unstable.
        if path != "/status"
            && let Ok(document) = serde_json::from_str(&body)
        {
            json::fields(&name, &document, &[], facts);
        }
    }
}

/// Sends invalid requests, which reach the handlers but change nothing.
fn api_facts(port: u16) -> Facts {
    let mut facts = Facts::new();
    for (method, path, _) in openapi::operations() {
        let (status, body) = request(port, &method, &format!("{path}?unknown=1"), "");
        let name = format!("public {method} {path}");
        facts.insert(format!("{name}: status {status} for an unknown parameter"));
        if status == 400 {
            facts.extend(json::expected_fields(&body).map(|field| format!("{name} takes {field}")));
        }
    }
    for method in etcd::METHODS {
        for route in method.routes {
            facts.insert(format!("public POST /v3/{route} calls {}", method.path));
            for version in ["v3", "v3beta"] {
                let path = format!("/{version}/{route}");
                let (status, _) = request(port, "POST", &path, "nonsense");
                facts.insert(format!(
                    "public POST {path}: status {status} for invalid JSON"
                ));
            }
        }
    }
    facts
}

/// Returns the status and the body. A placeholder such as `{key}` is sent as `key`.
fn request(port: u16, method: &str, path: &str, body: &str) -> (u16, String) {
    let head = format!("{method} {} HTTP/1.0", path.replace(['{', '*', '}'], ""));
    let response = http::open_blocking(port, &head, body).and_then(Response::read_blocking);
    let response = response.expect(&head);
    (response.status, response.body)
}
