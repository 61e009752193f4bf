//! Checks the table of routes, and writes the manual's tables from it.

use std::collections::BTreeSet;

use litefs_rpc::limits::RULES;
use litefs_rpc::routes::*;

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs");

/// Returns all routes of a node.
fn all() -> Vec<Route> {
    super::table(None).routes
}

fn row(route: &Route) -> String {
    let parameters = route.parameters.iter().map(|parameter| {
        let Parameter { name, meaning, .. } = parameter;
        match parameter.is_required {
            true => format!("**`{name}`**: {meaning}"),
            false => format!("`{name}`: {meaning}"),
        }
    });
    let parameters = Vec::from_iter(parameters).join("<br>");
    let need = match route.need {
        Need::Role(role) => format!("`{role}`"),
        need => need.to_string(),
    };
    let does = match route.page {
        Some(page) => {
            let link = format!("../{page}").replace("../reference/", "");
            format!("[{}]({})", route.summary, link.replace("http-api.md#", "#"))
        }
        None => route.summary.to_owned(),
    };
    let mark = if route.is_relayed { " \\*" } else { "" };
    let Route { method, path, .. } = route;
    format!("| `{method} {path}` | {need} | {does}{mark} | {parameters} |\n").replace("|  |", "| |")
}

fn table_of_routes(is_for_nodes: bool) -> String {
    let mut routes = all();
    routes.retain(|route| matches!(route.need, Need::Node | Need::NodeOrRemoved) == is_for_nodes);
    let rows: String = routes.iter().map(row).collect();
    format!("| route | needs | does | parameters |\n|---|---|---|---|\n{rows}")
}

fn table_of_limits() -> String {
    let mut table =
        "| kind | routes | at a time | a second | body |\n|---|---|---|---|---|\n".to_owned();
    for rule in &RULES {
        let routes = all().into_iter().filter(|route| route.kind == rule.kind);
        let paths: BTreeSet<_> = routes.map(|route| format!("`{}`", route.path)).collect();
        let paths = Vec::from_iter(paths).join(", ");
        let len = match rule.max_body_len {
            len if len < 1 << 20 => format!("{} KiB", len >> 10),
            len => format!("{} MiB", len >> 20),
        };
        table += &format!(
            "| {} | {paths} | {} | {} | {len} |\n",
            rule.name, rule.at_a_time, rule.per_second
        );
    }
    table
}

#[test]
fn the_manual_has_the_table_of_routes() {
    let (api, internal) = ("reference/http-api.md", "internals/routes.md");
    for (file, name, table) in [
        (api, "routes for programs", table_of_routes(false)),
        (internal, "routes between nodes", table_of_routes(true)),
        (internal, "limits", table_of_limits()),
    ] {
        let path = format!("{DOCS}/{file}");
        let page = std::fs::read_to_string(&path).unwrap();
        let mark = format!("<!-- generated from the code: {name} -->\n\n");
        let (before, rest) = page.split_once(&mark).expect(&mark);
        let after = rest.find("\n\n").map_or("", |end| &rest[end + 1..]);
        let wanted = format!("{before}{mark}{table}{after}");
        assert_is_written(&path, &wanted);
    }
}

/// The tests of access and of limits try every route of this list.
#[test]
fn the_tests_of_rpc_have_the_table_of_routes() {
    let line = |route: Route| {
        let Route {
            method,
            path,
            need,
            kind,
            ..
        } = &route;
        let takes_database = matches!(route.request, Some(Content::Database));
        format!("{method} {path} {need:?} {kind:?} {takes_database}\n")
    };
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/routes.txt");
    assert_is_written(path, &String::from_iter(all().into_iter().map(line)));
}

fn assert_is_written(path: &str, wanted: &str) {
    if std::env::var_os("LITEFS_BLESS").is_some() {
        std::fs::write(path, wanted).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == wanted,
        "{path} differs from the routes in the code. Write it again with\n    \
         LITEFS_BLESS=1 cargo test -p litefs-node routes"
    );
}

#[test]
fn every_route_is_declared_once_and_described() {
    let routes = all();
    let document = litefs_api::openapi::document(&routes);
    let mut seen = BTreeSet::new();
    for route in &routes {
        let Route { method, path, .. } = route;
        assert!(seen.insert(format!("{method} {path}")), "{path} twice");
        let operation = &document["paths"][path][method.as_str().to_lowercase()];
        assert_ne!(operation["summary"].as_str().unwrap(), "", "{path}");
        let parameters = operation["parameters"].as_array().unwrap().iter();
        let in_path = parameters.filter(|it| it["in"] == "path" && it["required"] == true);
        assert_eq!(in_path.count(), path.matches('{').count(), "{path}");
    }
}
